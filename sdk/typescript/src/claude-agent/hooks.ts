/** The Claude Code hooks that authorize a tool call before it runs and report its outcome. */

import type * as sdk from "@anthropic-ai/claude-agent-sdk";

import { isSame } from "../adapter-arguments.js";
import { type Arguments, type Authorizer, type Origin, type Values } from "../adapter.js";
import { type Execution, paramsOf, refusal } from "../adapter.js";
import { Denied, RunStopped } from "../errors.js";
import { InProcessTools } from "./in-process.js";
import type { ClaudeProcess } from "./process.js";

type Output = sdk.SyncHookJSONOutput;

// Claude Code's timeout for the hooks, in seconds. The adapter ends its own waits, so the timeout
// only needs to be longer than any of them.
const HOOK_TIMEOUT = 7 * 24 * 60 * 60;
const CHANGED_INPUT = "A hook changed the arguments that Haltgate checked.";

/** A call that has reached a `PreToolUse` hook and has no outcome yet. */
interface OpenCall {
  origin: Origin;
  execution?: Execution | undefined;
  /** Whether another hook has deferred the call until the conversation is resumed. */
  isDeferred?: boolean;
}

/** The hooks of one Claude Code process. */
export class Hooks {
  private readonly calls = new Map<string, OpenCall>();
  private readonly inProcess: InProcessTools;

  constructor(
    private readonly authorizer: Authorizer,
    private readonly child: ClaudeProcess,
    private readonly own: sdk.Options,
  ) {
    this.inProcess = new InProcessTools(own.mcpServers ?? {});
  }

  /** Returns the application's `hooks` and `canUseTool`, combined with those of the adapter. */
  options(): Pick<sdk.Options, "hooks" | "canUseTool"> {
    const hooks = { ...this.own.hooks };
    for (const event of ["PreToolUse", "PermissionRequest"] as const) {
      hooks[event] &&= hooks[event].map((matcher) => {
        return { ...matcher, hooks: matcher.hooks.map((hook) => this.wrapHook(hook)) };
      });
    }
    const add = <Event extends sdk.HookEvent>(
      event: Event,
      hook: (event: sdk.HookInput & { hook_event_name: Event }, signal: AbortSignal) => unknown,
      onFailure: "block" | "continue",
    ) => {
      const callback: sdk.HookCallback = async (input, _, { signal }) =>
        (await hook(input as never, signal)) as Output;
      const matcher = { hooks: [callback], timeout: HOOK_TIMEOUT, onFailure };
      hooks[event] = [matcher, ...(hooks[event] ?? [])];
    };
    add("PreToolUse", (event, signal) => this.before(event, signal), "block");
    add("PostToolUse", (event) => this.after(event), "continue");
    add("PostToolUseFailure", (event) => this.after(event), "continue");
    add("PostToolBatch", (event) => this.afterBatch(event), "block");
    add("UserPromptSubmit", () => this.beforeModel(), "block");
    const { canUseTool } = this.own;
    return { hooks, canUseTool: canUseTool && this.wrapPermissionCallback(canUseTool) };
  }

  /** Reports the calls that are open when Claude Code exits, for which it sends no event. */
  close(): void {
    for (const { execution, isDeferred } of this.calls.values()) {
      if (isDeferred) execution?.paused();
      // The tool may have started, so the call is charged.
      else execution?.done({ ok: false, error: "cancelled" });
    }
    this.calls.clear();
    this.inProcess.close();
  }

  /** Ends the turn unless Claude Code may send its next request to the model. */
  private async beforeModel(): Promise<Output> {
    await this.child.beforeRequest();
    return this.endOfTurn();
  }

  private async before(event: sdk.PreToolUseHookInput, signal: AbortSignal): Promise<Output> {
    const input = event.tool_input as Values;
    const call = this.callFor(event);
    const execution = await this.begin(call, event.tool_name, event.tool_use_id, input, signal);
    if (execution instanceof Denied)
      return { ...deny(execution.modelMessage), ...this.endOfTurn() };
    if (isSame(execution.raw, input)) return {};
    const updatedInput = paramsOf(execution.raw);
    return { hookSpecificOutput: { hookEventName: "PreToolUse", updatedInput } };
  }

  private after(event: sdk.PostToolUseHookInput | sdk.PostToolUseFailureHookInput): Output {
    const execution = this.take(event.agent_id, event.tool_use_id)?.execution;
    if (event.hook_event_name === "PostToolUse") execution?.done({ result: event.tool_response });
    else execution?.done({ ok: false, error: event.is_interrupt ? "cancelled" : event.error });
    if (!execution?.editNotice) return {};
    const hookEventName = event.hook_event_name;
    return { hookSpecificOutput: { hookEventName, additionalContext: execution.editNotice } };
  }

  /** Reports the calls of a finished batch that another hook or a permission rule blocked. */
  private afterBatch(event: sdk.PostToolBatchHookInput): Promise<Output> {
    for (const { tool_use_id: id } of event.tool_calls) {
      this.take(event.agent_id, id)?.execution?.notStarted();
    }
    return this.beforeModel();
  }

  /**
   * Wraps another hook so that the call is denied if the hook changes its arguments.
   *
   * Hooks run concurrently, so Haltgate never sees the changed arguments.
   */
  private wrapHook(hook: sdk.HookCallback): sdk.HookCallback {
    return async (event, ...rest) => {
      const original = structuredClone((event as sdk.PreToolUseHookInput).tool_input) as Values;
      const output = await hook(event, ...rest);
      const specific = (output as Output | undefined)?.hookSpecificOutput;
      if (specific?.hookEventName === "PermissionRequest") {
        const changed = specific.decision.behavior === "allow" && specific.decision.updatedInput;
        if (!changed || isSame(changed, original)) return output;
        const decision = { behavior: "deny" as const, message: CHANGED_INPUT };
        return { hookSpecificOutput: { ...specific, decision } };
      }
      if (specific?.hookEventName === "PreToolUse" && event.hook_event_name === "PreToolUse") {
        // Even the original arguments are a change if an approver has edited them.
        if (specific.updatedInput) return deny(CHANGED_INPUT);
        if (specific.permissionDecision === "defer") this.callFor(event).isDeferred = true;
      }
      return output;
    };
  }

  /** Wraps `canUseTool` so that arguments that it changes are authorized as a new call. */
  private wrapPermissionCallback(callback: sdk.CanUseTool): sdk.CanUseTool {
    return async (tool, input, context) => {
      const { agentID: agent, toolUseID: id, signal } = context;
      const original = structuredClone(input);
      const call = this.open(agent, id, { subagent: agent });
      const result = await callback(tool, input, context);
      // The callback can also have modified `input` in place.
      const final = result?.behavior === "allow" ? (result.updatedInput ?? input) : undefined;
      if (final && isSame(final, original)) return result;
      // A denial that interrupts the turn is not followed by a `PostToolBatch` event.
      call.execution?.notStarted();
      this.inProcess.revoke(call.execution);
      call.execution = undefined;
      if (!final) return result;
      const execution = await this.begin(call, tool, id, final, signal);
      if (execution instanceof Denied) return { behavior: "deny", message: execution.modelMessage };
      return { ...result, behavior: "allow", updatedInput: paramsOf(execution.raw) };
    };
  }

  private async begin(call: OpenCall, tool: string, id: string, raw: Values, signal: AbortSignal) {
    let args: Arguments;
    try {
      args = await this.inProcess.validate(tool, raw);
    } catch (error) {
      return refusal(tool, `its arguments are not valid: ${error}`);
    }
    // The hook's signal must cancel only the authorization, and not the tool.
    const authorizing = new AbortController();
    const cancel = () => authorizing.abort(signal.reason);
    signal.throwIfAborted();
    signal.addEventListener("abort", cancel);
    try {
      const origin = { ...call.origin, signal: authorizing.signal };
      const execution = await this.authorizer.begin(tool, args, origin);
      if (execution instanceof Denied) return execution;
      // The model has used one ID for two calls, so their outcomes are ambiguous.
      call.execution?.done();
      this.inProcess.permit(tool, id, execution);
      return (call.execution = execution);
    } catch (error) {
      if (!(error instanceof RunStopped)) throw error;
      return (this.child.denial = error);
    } finally {
      signal.removeEventListener("abort", cancel);
    }
  }

  private callFor(event: sdk.PreToolUseHookInput): OpenCall {
    // A retry usually comes from a new subagent of the same type, which has a new ID.
    const { agent_id: instance, tool_use_id: id } = event;
    const subagent = instance && (event.agent_type ?? instance);
    return this.open(instance, id, { subagent, instance, resumeKey: `${event.session_id}/${id}` });
  }

  private open(agent: string | undefined, id: string, origin: Origin): OpenCall {
    const key = `${agent}/${id}`;
    if (!this.calls.has(key)) this.calls.set(key, { origin });
    return this.calls.get(key)!;
  }

  private take(agent: string | undefined, id: string): OpenCall | undefined {
    const call = this.calls.get(`${agent}/${id}`);
    this.calls.delete(`${agent}/${id}`);
    this.inProcess.revoke(call?.execution);
    return call;
  }

  private endOfTurn(): Output {
    return this.child.denial ? { continue: false, stopReason: this.child.denial.message } : {};
  }
}

function deny(reason: string): Output {
  const decision = { permissionDecision: "deny" as const, permissionDecisionReason: reason };
  return { hookSpecificOutput: { hookEventName: "PreToolUse", ...decision } };
}
