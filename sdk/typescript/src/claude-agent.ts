/**
 * The adapter for the Claude Agent SDK.
 *
 * Usage: `for await (const message of guard(query)({ prompt, options })) { ... }`.
 *
 * It wraps `query` instead of its options, because only a running query can be redirected.
 *
 * @module
 */

import { EventEmitter, on } from "node:events";
import { setImmediate } from "node:timers/promises";

import type {
  Options,
  Query,
  SDKMessage,
  SDKUserMessage,
  query,
} from "@anthropic-ai/claude-agent-sdk";

import { stopReason } from "./adapter-step.js";
import { type AdapterOptions, Authorizer } from "./adapter.js";
import { Hooks } from "./claude-agent/hooks.js";
import { ClaudeProcess } from "./claude-agent/process.js";
import { stoppedError } from "./errors.js";
import { current } from "./local/current.js";
import { resolvesWithin } from "./transport.js";

// This variable turns on bare mode, in which Claude Code runs no hooks.
const NO_BARE_MODE = { CLAUDE_CODE_SIMPLE: "0" };
// A failed stream is retried as a stream, because a failed unstreamed request is charged in full.
const NO_FALLBACK = { CLAUDE_CODE_DISABLE_NONSTREAMING_FALLBACK: "1" };
// A query is closed after this time even if Claude Code has not confirmed an interrupt.
const INTERRUPT_TIMEOUT_MS = 2000;

/**
 * Returns a version of the SDK's `query` function that authorizes each built-in and MCP tool call.
 *
 * A call that Haltgate allows must still pass Claude Code's own permission rules. Claude Code also
 * sends its model requests to the session's proxy. If the run is stopped, the iterator throws
 * `RunStopped` in place of the turn's result.
 *
 * The returned function throws `TypeError` if its options select bare mode, which disables hooks,
 * have a permission prompt tool, which could change a call's arguments, or name a settings file.
 */
export function guard(start: typeof query, adapterOptions: AdapterOptions = {}): typeof query {
  return ({ options = {}, prompt }) => {
    checkOptions(options);
    // The SDK calls hooks in its own context, so the session is that of the caller of `query`.
    const { session } = new Authorizer(adapterOptions);
    const authorizer = new Authorizer({ ...adapterOptions, session });
    const env = { ...NO_FALLBACK, ...(options.env ?? process.env), ...NO_BARE_MODE };
    const child = new ClaudeProcess(session, authorizer.subagentField({}), env);
    const hooks = new Hooks(authorizer, child, options);
    const guarded = { ...options, ...hooks.options(), env, settings: settings(options) };
    current.hasPrices = true;
    return observed((prompt) => start({ prompt, options: guarded }), prompt, child, hooks);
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

type Prompts = AsyncIterable<SDKUserMessage>;

/**
 * Starts a query, and returns a wrapper that shows each message to `child` first.
 *
 * Claude Code does not wait for the application to read its messages, so they are observed as they
 * arrive. They wait for the application here, as they otherwise would in the SDK's own queue.
 */
function observed(
  start: (prompt: Prompts) => Query,
  prompt: string | Prompts,
  child: ClaudeProcess,
  hooks: Hooks,
): Query {
  const emitter = new EventEmitter();
  const queue = on(emitter, "message", { close: ["end"] });
  const emit = (item: { message: SDKMessage } | { error: unknown }) =>
    emitter.emit("message", item);

  const running = (child.query = start(afterRedirect(prompt)));
  // The turn or the process may already have ended.
  const interrupt = () =>
    running.interrupt().then(
      () => {},
      () => {},
    );
  const startError = running
    .initializationResult()
    .then(() => child.beforeRequest())
    .then(
      () => child.denial,
      (error: unknown) => error,
    );

  /** Delays the first prompt until the process uses the proxy, as a slash command runs no hook. */
  async function* afterRedirect(input: string | Prompts): Prompts {
    // The SDK can start this generator before `startError` is assigned.
    await setImmediate();
    if (await startError) return;
    if (typeof input !== "string") return yield* input;
    const content = [{ type: "text" as const, text: input }];
    yield { type: "user", message: { role: "user", content }, parent_tool_use_id: null };
  }

  async function read(): Promise<void> {
    const stopWatching = child.session.onHalt(async () => {
      const reason = await stopReason(child.session).catch(() => child.session.halted);
      if (!reason) return;
      child.denial ??= stoppedError(reason);
      await interrupt();
    });
    try {
      for await (const message of running) {
        child.observe(message);
        if (message.type === "result" && child.denial) throw child.denial;
        emit({ message });
      }
      if (await startError) throw await startError;
    } finally {
      stopWatching();
      hooks.close();
    }
  }

  const reading = read()
    .catch((error: unknown) => emit({ error: child.denial ?? error }))
    .finally(() => emitter.emit("end"));

  async function close(): Promise<void> {
    // A closed process gets some time to exit, in which the model would continue.
    if (child.isBusy) await resolvesWithin(interrupt(), INTERRUPT_TIMEOUT_MS);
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
    streamInput: (input: Prompts) => running.streamInput(afterRedirect(input)),
    async interrupt(...args: []) {
      // An interrupt must not overtake the first prompt.
      await startError.then(() => setImmediate());
      return running.interrupt(...args);
    },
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
