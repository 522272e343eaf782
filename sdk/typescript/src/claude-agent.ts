/**
 * The adapter for the Claude Agent SDK.
 *
 * Usage: `for await (const message of guard(query)({ prompt, options })) { ... }`.
 *
 * It wraps `query` instead of its options, because only the message stream contains token counts.
 *
 * @module
 */

import { EventEmitter, on } from "node:events";

import type { Options, Query, SDKMessage, query } from "@anthropic-ai/claude-agent-sdk";

import { type AdapterOptions, Authorizer } from "./adapter.js";
import { NO_FALLBACK } from "./claude-agent/estimates.js";
import { Hooks } from "./claude-agent/hooks.js";
import { TRUE, Turn } from "./claude-agent/turn.js";
import { warnOnce } from "./models/call.js";
import { isProxied } from "./models/run-proxy.js";
import { type Tags, setTagsHeader } from "./tags.js";
import { resolvesWithin } from "./transport.js";

// This variable turns on bare mode, in which Claude Code runs no hooks.
const NO_BARE_MODE = { CLAUDE_CODE_SIMPLE: "0" };
const CLOUD_VARIABLE = /^CLAUDE_CODE_USE_(BEDROCK|MANTLE|VERTEX|FOUNDRY|ANTHROPIC_)/;
// A query is closed after this time even if Claude Code has not confirmed an interrupt.
const INTERRUPT_TIMEOUT_MS = 2000;

/**
 * Returns a version of the SDK's `query` function that authorizes each built-in and MCP tool call.
 *
 * A call that Haltgate allows must still pass Claude Code's own permission rules. The function also
 * checks the run before each model call of the agent loop, and reports the usage that the SDK sees.
 * If the run is stopped, its iterator throws `RunStopped` in place of the turn's result.
 *
 * The returned function throws `TypeError` if its options select bare mode, which disables hooks,
 * have a permission prompt tool, which could change a call's arguments, or name a settings file.
 */
export function guard(start: typeof query, adapterOptions: AdapterOptions = {}): typeof query {
  return ({ options = {}, ...parameters }) => {
    checkOptions(options);
    // The SDK calls hooks in its own context, so the session is that of the caller of `query`.
    const { session } = new Authorizer(adapterOptions);
    const authorizer = new Authorizer({ ...adapterOptions, session });
    const env = { ...(options.env ?? process.env), ...NO_BARE_MODE } as Record<string, string>;
    env[NO_FALLBACK] ??= "1";
    if (session.tags && process.env.HALTGATE_PROXY_URL) addTags(env, session.tags);
    // The turn or the process may already have ended.
    const interrupt = () => void running.interrupt().catch(() => {});
    const requestTotals = async () => {
      const usage = await running.usage_EXPERIMENTAL_MAY_CHANGE_DO_NOT_RELY_ON_THIS_API_YET({
        skipBehaviors: true,
      });
      return usage.session.model_usage;
    };
    const mayResume = options.resume || options.continue || options.extraArgs;
    const turn = new Turn(
      authorizer,
      env,
      interrupt,
      options.systemPrompt,
      mayResume ? requestTotals : undefined,
    );
    const hooks = new Hooks(authorizer, turn, options);
    const running: Query = start({
      ...parameters,
      options: {
        ...options,
        ...hooks.options(),
        env,
        settings: settings(options),
        // Only stream events have the final usage of a response. `observed` removes them again.
        includePartialMessages: true,
        // The same goes for the last response of a subagent, which has only text.
        forwardSubagentText: true,
      },
    });
    return observed(running, turn, hooks, options);
  };
}

function checkOptions({ extraArgs = {}, permissionPromptToolName, settings }: Options): void {
  if ("bare" in extraArgs) {
    throw new TypeError("Claude Code runs no hooks in bare mode; remove `bare` from extraArgs");
  }
  if (permissionPromptToolName || "permission-prompt-tool" in extraArgs) {
    throw new TypeError(
      "a permission prompt tool can change the arguments that Haltgate checked; " +
        "use canUseTool instead",
    );
  }
  if (typeof settings === "string" || "settings" in extraArgs) {
    throw new TypeError(
      "Haltgate must add to Claude Code's settings; pass them as an object in the option settings",
    );
  }
}

/** Makes Claude Code send tags to the proxy of `haltgate run`. */
function addTags(env: Record<string, string>, tags: Tags): void {
  // Tags must not reach a provider, or become part of a signed request.
  const usesCloud = Object.entries(env).some(
    ([name, value]) => CLOUD_VARIABLE.test(name) && TRUE.test(value),
  );
  if (usesCloud || !isProxied(env.ANTHROPIC_BASE_URL ?? "")) {
    return warnOnce(
      "the proxy of haltgate run does not get the session's tags, because Claude Code does " +
        "not use its ANTHROPIC_BASE_URL; budgets for these tags may miss its model calls",
    );
  }
  const headers = new Headers();
  for (const [, name, value] of (env.ANTHROPIC_CUSTOM_HEADERS ?? "").matchAll(/^(.+?):(.*)$/gm)) {
    headers.set(name!.trim(), value!);
  }
  setTagsHeader(headers, tags);
  env.ANTHROPIC_CUSTOM_HEADERS = [...headers].map((header) => header.join(": ")).join("\n");
}

/** Returns the application's settings, with additions that settings files cannot override. */
function settings(options: Options): Options["settings"] {
  const own = options.settings as Exclude<Options["settings"], string>;
  return {
    ...own,
    // Claude Code runs the shell commands in a skill or a slash command without `PreToolUse`.
    disableSkillShellExecution: own?.disableSkillShellExecution ?? true,
    // A settings file, which the agent may be able to write, can also set environment variables.
    env: { ...own?.env, ...NO_BARE_MODE },
  };
}

/** Returns whether the application's own options ask for a message. */
function isWanted(message: SDKMessage, options: Options): boolean | undefined {
  if (message.type === "assistant" && message.parent_tool_use_id) {
    const hasTool = message.message.content.some(({ type }) => type === "tool_use");
    return hasTool || options.forwardSubagentText;
  }
  return message.type !== "stream_event" || options.includePartialMessages;
}

/**
 * Returns a view of `running` whose messages have passed through `turn`.
 *
 * Claude Code does not wait for the application to read its messages, so they are metered as they
 * arrive. They wait for the application here, as they otherwise would in the SDK's own queue.
 */
function observed(running: Query, turn: Turn, hooks: Hooks, options: Options): Query {
  const emitter = new EventEmitter();
  const queue = on(emitter, "message", { close: ["end"] });
  const emit = (item: { message: SDKMessage } | { error: unknown }) =>
    emitter.emit("message", item);

  async function read(): Promise<void> {
    const stopWatching = turn.watchHalts();
    try {
      for await (const message of running) {
        await turn.observe(message);
        if (message.type === "result" && turn.denial) throw turn.denial;
        if (isWanted(message, options)) emit({ message });
      }
    } finally {
      stopWatching();
      hooks.close();
      await turn.close();
    }
  }

  const reading = read()
    .catch((error: unknown) => emit({ error: turn.denial ?? error }))
    .finally(() => emitter.emit("end"));

  async function close(): Promise<void> {
    // A closed process gets some time to exit, in which the model would continue unobserved.
    if (turn.isResponding)
      await resolvesWithin(
        running.interrupt().then(
          () => {},
          () => {},
        ),
        INTERRUPT_TIMEOUT_MS,
      );
    running.close();
    await reading;
  }

  async function* messages(): AsyncGenerator<SDKMessage, void> {
    try {
      for await (const [item] of queue) {
        if ("error" in item) throw item.error;
        yield item.message;
      }
    } finally {
      await close();
    }
  }

  const iterator = messages();
  const methods: Record<string | symbol, unknown> = {
    next: () => iterator.next(),
    return: () => close().then(() => iterator.return()),
    throw: (error: unknown) => close().then(() => iterator.throw(error)),
    close() {
      emitter.emit("end");
      void close();
    },
    [Symbol.asyncIterator]: () => iterator,
    [Symbol.asyncDispose]: close,
  };
  return new Proxy(running, {
    get(_, name) {
      const value: unknown = Reflect.get(Object.hasOwn(methods, name) ? methods : running, name);
      return typeof value === "function" ? value.bind(running) : value;
    },
  });
}
