/**
 * The adapter for the OpenAI Agents SDK.
 *
 * Usage: `await run(guard(agent), "...")`.
 *
 * @module
 */

import type { Agent, Handoff, Tool } from "@openai/agents";

import { type AdapterOptions, Authorizer } from "./adapter.js";
import { interceptRuns, meteredModel, setActiveAgent } from "./openai-agents/runs.js";
import { type Sdk, cloneWith, sdkOf } from "./openai-agents/sdk.js";
import { ToolGuard } from "./openai-agents/tools.js";
import { shared } from "./shared.js";

type AnyAgent = Agent<any, any>;

/** The options of `guard`. */
export interface GuardOptions extends AdapterOptions {
  /**
   * The names of tools that Haltgate cannot intercept and that may run anyway, such as
   * `web_search`, `hosted_mcp` or `shell`.
   */
  unguarded?: readonly string[] | undefined;
}

/**
 * Returns a copy of `agent` that meters its model calls and authorizes its tool calls.
 *
 * Agents that it hands off to are guarded in the same way. The original agent is not changed and
 * remains unguarded. A run fails with `UserError` if the agent has a tool that cannot be guarded
 * and is not listed in `unguarded`, or if it uses an unguarded agent as a tool.
 *
 * @throws TypeError if `agent` is not an `Agent`, is a realtime agent, or is already guarded in
 *   another session.
 */
export function guard<T extends AnyAgent>(agent: T, options: GuardOptions = {}): T {
  const sdk = sdkOf(agent);
  if (sessions.has(agent) && sessions.get(agent) !== options.session) {
    throw new TypeError(
      `${agent.name} is already guarded in another session; pass the original agent`,
    );
  }
  interceptRuns(sdk);
  return new AgentGuard(sdk, options).agent(agent) as T;
}

// The option `session` of each guarded agent and handoff.
const sessions = shared(
  "openAiAgents.sessions",
  () => new WeakMap<AnyAgent | Handoff<any, any>, GuardOptions["session"]>(),
);
// Marks a tool that runs a guarded agent. Unlike a `WeakSet`, it also marks the copies of the tool.
const RUNS_GUARDED_AGENT = Symbol.for("haltgate.runsGuardedAgent");

/** Creates guarded copies of agents and handoffs. */
class AgentGuard {
  private readonly authorizer: Authorizer;
  // Handoffs can form a cycle, so each agent is copied only once.
  private readonly copies = new WeakMap<AnyAgent, AnyAgent>();

  constructor(
    private readonly sdk: Sdk,
    private readonly options: GuardOptions,
  ) {
    this.authorizer = new Authorizer(options, ["unguarded"]);
  }

  agent(original: AnyAgent): AnyAgent {
    if (sessions.has(original)) return original;
    if (!this.copies.has(original)) this.copies.set(original, this.copy(original));
    return this.copies.get(original)!;
  }

  private copy(original: AnyAgent): AnyAgent {
    // A realtime session does not use the runner, so its model calls could not be stopped.
    if (sdkOf(original) !== this.sdk || "voice" in original) {
      throw new TypeError(`Haltgate cannot guard the agent ${original.name}; use a plain Agent`);
    }
    const agent = cloneWith(original, {});
    sessions.set(agent, this.options.session);
    const tools = new ToolGuard(this.sdk, this.authorizer, agent);
    let { handoffs, model } = original;
    const methods: Partial<AnyAgent> = {
      // The runner calls this on every turn, so it covers tools that were added later.
      getAllTools: async (...args) => {
        const all = await original.getAllTools.apply(agent, args);
        return all.map((tool) => (this.mustGuard(tool) ? tools.functionTool(tool) : tool));
      },
      getMcpTools: (...args) => tools.mcpTools(original.getMcpTools, args),
      // This is the runner's last call to the agent before each request to the model.
      getSystemPrompt: (context) => {
        setActiveAgent(this.authorizer, agent.name);
        return original.getSystemPrompt.call(agent, context);
      },
      clone: (config) => this.agent(original.clone.call(agent, config)),
      asTool: (options: object) =>
        Object.assign(original.asTool.call(agent, options as never), {
          [RUNS_GUARDED_AGENT]: true,
        }),
    };
    for (const [name, value] of Object.entries(methods)) {
      Object.defineProperty(agent, name, { value });
    }
    return Object.defineProperties(agent, {
      // Handoffs can be appended later, as in a cycle, so they are guarded on every access. The
      // original list belongs to the caller, and is not modified.
      handoffs: {
        get: () => {
          const isGuarded = handoffs !== original.handoffs && handoffs.every(isGuardedHandoff);
          return isGuarded ? handoffs : (handoffs = handoffs.map((each) => this.handoff(each)));
        },
        set: (value) => (handoffs = value),
      },
      model: {
        get: () => (typeof model === "string" ? model : meteredModel(model)),
        set: (value) => (model = value),
      },
    });
  }

  /** Returns a handoff that guards the agent to which it passes control. */
  private handoff(handoff: AnyAgent["handoffs"][number]): AnyAgent["handoffs"][number] {
    if (isGuardedHandoff(handoff)) return handoff;
    if (!("onInvokeHandoff" in handoff)) return this.agent(handoff);
    const guarded = cloneWith(handoff, {
      // A run that is restored from its serialized state finds its current agent in this field.
      agent: this.agent(handoff.agent),
      onInvokeHandoff: async (...args) => this.agent(await handoff.onInvokeHandoff(...args)),
    });
    sessions.set(guarded, this.options.session);
    return guarded;
  }

  /** Returns whether `tool` is a function tool, and throws if it may not run at all. */
  private mustGuard(tool: Tool<any>): tool is Extract<Tool<any>, { type: "function" }> {
    if (tool.type !== "function") {
      if (this.options.unguarded?.includes(tool.name)) return false;
      throw new this.sdk.UserError(
        `Haltgate cannot guard the tool ${tool.name}; remove it, or list it in the option ` +
          "unguarded of guard",
      );
    }
    // The method `on` is the only visible sign that a tool runs an agent.
    if ("on" in tool && !(RUNS_GUARDED_AGENT in tool)) {
      throw new this.sdk.UserError(
        `the tool ${tool.name} runs an agent that is not guarded; create the tool with ` +
          "guard(agent).asTool(...)",
      );
    }
    return true;
  }
}

function isGuardedHandoff(handoff: AnyAgent | Handoff<any, any>): boolean {
  return sessions.has(handoff);
}
