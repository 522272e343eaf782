/**
 * The adapter for the Vercel AI SDK: `generateText`, `streamText` and agents.
 *
 * `guardTools` wraps each tool's `execute` function, which is the last step before the tool's own
 * code, and `guardModel` adds a middleware to the model.
 *
 * The AI SDK turns every error from `execute` into a message for the model and continues. To end
 * the run, a guarded tool therefore returns its `RunStopped` as a result, and throws it from
 * `toModelOutput`, whose errors the AI SDK passes to the application.
 *
 * A stop cannot wait for the next model call, which may be unguarded or never happen. The
 * middleware fails the stream of a denied request, because `streamText` would only log a thrown
 * error.
 */

import type { UnderlyingDefaultSource } from "node:stream/web";
import { isDeepStrictEqual } from "node:util";

import type { LanguageModel, LanguageModelMiddleware, Tool, ToolSet } from "ai";
import { asSchema, gateway, jsonSchema, wrapLanguageModel } from "ai";

import { copy } from "./adapter-arguments.js";
import type { AdapterOptions, Arguments, Execution, Values } from "./adapter.js";
import { Step } from "./adapter-step.js";
import { Authorizer, applySchema, toolName } from "./adapter.js";
import { guardedTools } from "./guard.js";
import { Denied, RunStopped, warn } from "./errors.js";
import { isRecord } from "./json.js";
import type { Usage } from "./models/usage.js";
import { shared } from "./shared.js";

type Model = ReturnType<typeof wrapLanguageModel>;
type ModelParams = Parameters<Model["doGenerate"]>[0];
type ModelUsage = Awaited<ReturnType<Model["doGenerate"]>>["usage"];
type ModelStream = Awaited<ReturnType<Model["doStream"]>>["stream"];
type StreamPart = ModelStream extends ReadableStream<infer Part> ? Part : never;
type Execute = NonNullable<Tool["execute"]>;
type ExecuteOptions = Parameters<Execute>[1];
type ToolResult = Parameters<NonNullable<Tool["toModelOutput"]>>[0];
type ModelOutput = Awaited<ReturnType<NonNullable<Tool["toModelOutput"]>>>;
/** Marks a tool that calls other tools, as in code mode. The AI SDK runs what `bind` returns. */
type ToolCaller = { bind?: (tools: ToolSet) => Tool };
/** The calls that such a tool makes. A stop of one of them also ends the run. */
type NestedCalls = { stop?: RunStopped };

/** The options of `guardModel` and `haltgateMiddleware`. */
export interface GuardModelOptions extends Pick<AdapterOptions, "session" | "wait"> {
  /** The name of the agent, if a session has several. Loop detection counts each separately. */
  subagent?: string | undefined;
}

/** The options of `guardTools`. */
export interface GuardToolsOptions extends AdapterOptions, GuardModelOptions {
  /** The MCP server that provides the tools. They are evaluated as `mcp.SERVER.NAME`. */
  mcpServer?: string | undefined;
  /** The name of this set of tools. They are evaluated as `NAMESPACE.NAME`. */
  namespace?: string | undefined;
}

// This property of a tool is not enumerable, so a spread does not copy it.
const CALLER = "experimental_toolCaller";
const OTHER_OPTIONS = ["subagent", "mcpServer", "namespace"];
// The options of each guarded `execute` function.
const guarded = shared("vercelAi.guardedTools", () => new WeakMap<Execute, GuardToolsOptions>());

/**
 * Returns copies of `tools` that request a verdict before each execution.
 *
 * The denial of one call reaches the model as a tool error. A halt, an open circuit breaker or an
 * exhausted budget ends the run with `RunStopped`. A tool without `execute` is returned unchanged,
 * because the AI SDK does not run it, and a tool that is already guarded keeps its options.
 *
 * @throws TypeError if a tool is already guarded in another session.
 */
export function guardTools<T extends ToolSet>(tools: T, options: GuardToolsOptions = {}): T {
  guardedTools.exist = true;
  return mapTools(tools, (tool, name) => {
    const result = guardOnce(name, tool, options);
    const caller: ToolCaller | undefined = Reflect.get(tool, CALLER);
    if (!caller) return result;
    if (!caller.bind) return Object.defineProperty(result, CALLER, { value: caller });
    const bind = (nested: ToolSet) => {
      const calls: NestedCalls = {};
      const bound = caller.bind!(mapTools(nested, (each) => throwingStops(each, calls)));
      return guardOnce(name, bound, options, calls);
    };
    // The AI SDK converts the result with the unbound tool, which may have no `execute`.
    const unbound = { ...result, toModelOutput: (call: ToolResult) => modelOutput(result, call) };
    return Object.defineProperty(unbound as Tool, CALLER, { value: { ...caller, bind } });
  });
}

/**
 * Returns a model whose requests are authorized and charged in the session.
 *
 * @param model A model, or the ID of one at the default provider, such as `openai/gpt-4o`.
 * @throws TypeError if the model is from a provider for AI SDK 5.
 */
export function guardModel(model: LanguageModel, options: GuardModelOptions = {}): Model {
  const provider = globalThis.AI_SDK_DEFAULT_PROVIDER ?? gateway;
  const resolved = typeof model === "string" ? provider.languageModel(model) : model;
  if (resolved.specificationVersion === "v2") {
    throw new TypeError(`the provider of ${resolved.modelId} is for AI SDK 5; upgrade its package`);
  }
  return wrapLanguageModel({ model: resolved, middleware: haltgateMiddleware(options) });
}

/**
 * Returns the middleware of `guardModel`, for `wrapLanguageModel` or a provider registry.
 *
 * Put it last in a list of middleware, so that it meters exactly the requests that are sent.
 */
export function haltgateMiddleware(options: GuardModelOptions = {}): LanguageModelMiddleware {
  const authorizer = new Authorizer(options, OTHER_OPTIONS);
  let hasWarned = false;

  function begin(model: Model, params: ModelParams) {
    const hasTools = params.tools?.some((tool) => tool.type === "function");
    if (hasTools && !guardedTools.exist && !hasWarned) {
      hasWarned = true;
      warn("guardModel does not check the calls of tools; pass the tools to guardTools");
    }
    const [prompt, signal] = [[params.prompt, params.tools], params.abortSignal];
    const { subagent } = options;
    return new Step(authorizer, { model: model.modelId, prompt, subagent, signal }).begin();
  }

  return {
    specificationVersion: "v3",
    async wrapGenerate({ model, params }) {
      const step = await begin(model, params);
      const abortSignal = step.signal;
      const result = await step.send(() => model.doGenerate({ ...params, abortSignal }));
      step.received(result.content);
      step.usage = toUsage(result.usage);
      await step.end();
      return result;
    },
    async wrapStream({ model, params }) {
      try {
        const step = await begin(model, params);
        const abortSignal = step.signal;
        const result = await step.send(() => model.doStream({ ...params, abortSignal }));
        return { ...result, stream: followedStream(result.stream, step) };
      } catch (error) {
        if (!(error instanceof Denied)) throw error;
        // `streamText` only logs a thrown error, so `textStream` would end as if it were complete.
        return { stream: new ReadableStream({ start: (stream) => stream.error(error) }) };
      }
    },
  };
}

function mapTools<T extends ToolSet>(tools: T, map: (tool: Tool, name: string) => Tool): T {
  const entries = Object.entries(tools).map(([name, tool]) => [name, map(tool, name)]);
  return Object.fromEntries(entries);
}

function guardOnce(name: string, tool: Tool, options: GuardToolsOptions, calls: NestedCalls = {}) {
  if (!tool.execute) return tool;
  const earlier = guarded.get(tool.execute);
  if (!earlier) return guardTool(toolName(name, options), tool, options, calls);
  if (earlier.session === options.session) return tool;
  throw new TypeError(`${name} is already guarded in another session; pass the original tool`);
}

/** Returns a copy of a tool for another tool to call, which must not mistake a stop for a result. */
function throwingStops(tool: Tool, calls: NestedCalls): Tool {
  if (!tool.execute || !guarded.has(tool.execute)) return tool;
  const execute: Execute = async (input, context) => {
    let result = await tool.execute!(input, context);
    if (Object(result)[Symbol.asyncIterator]) for await (const part of result) result = part;
    if (result instanceof RunStopped) throw (calls.stop = result);
    return result;
  };
  return { ...tool, execute } as Tool;
}

function guardTool(name: string, tool: Tool, options: GuardToolsOptions, calls: NestedCalls): Tool {
  const original = tool.execute!;
  const authorizer = new Authorizer(options, OTHER_OPTIONS);
  const schema = asSchema(tool.inputSchema);
  // The AI SDK identifies one call by the same input object in all of a tool's functions.
  const validations = new WeakMap<object, { raw: Values; output: Values }>();
  const editNotices = new WeakMap<object, string>();

  async function validate(value: unknown) {
    const raw = copy(value);
    const result = (await schema.validate?.(value)) ?? { success: true as const, value };
    if (result.success && isRecord(result.value) && isRecord(raw)) {
      validations.set(result.value, { raw, output: copy(result.value) });
    }
    return result;
  }

  async function parse(raw: unknown): Promise<unknown> {
    if (!schema.validate && isRecord(raw)) return applySchema(raw, await schema.jsonSchema);
    const result = await validate(raw);
    if (!result.success) throw result.error;
    return result.value;
  }

  /** Returns the allowed execution and a function that starts the tool, or throws `Denied`. */
  async function begin(input: unknown, context: ExecuteOptions) {
    const value = schema.validate ? input : await parse(input);
    const { raw, output } = validations.get(value as object) ?? {};
    // A callback can modify the input after its validation.
    const unchanged = isDeepStrictEqual(copy(value), output) ? raw : undefined;
    const givenParams = schema.validate ? unchanged : (input as Values);
    // An input that is not a plain object is evaluated as the parameter `input`.
    const args: Arguments = isRecord(value)
      ? { values: value, raw, givenParams, validate: parse }
      : { values: { input }, validate: async (raw) => ({ input: await parse(raw["input"]) }) };
    const origin = { subagent: options.subagent, signal: context?.abortSignal };
    const execution = await authorizer.begin(name, args, origin);
    if (execution instanceof Denied) {
      // The model receives the message of the error.
      execution.message = execution.modelMessage;
      throw execution;
    }
    editNotices.set(Object(input), execution.editNotice);
    const allowed = isRecord(value) ? execution.values : execution.values["input"];
    const start = () => original.call(tool, allowed, { ...context, abortSignal: execution.signal });
    return { execution, start };
  }

  /** Yields each result of the tool. The last one is final, and the others are preliminary. */
  async function* executeStreaming(input: unknown, context: ExecuteOptions) {
    try {
      const { execution, start } = await begin(input, context);
      for await (const result of run(execution, start)) yield execution.withEditNotice(result);
      if (calls.stop) yield calls.stop;
    } catch (error) {
      const cause = calls.stop ?? error;
      if (!(cause instanceof RunStopped)) throw cause;
      yield cause;
    }
  }

  async function executeOnce(input: unknown, context: ExecuteOptions) {
    let result: unknown;
    for await (result of executeStreaming(input, context));
    return result;
  }

  // The AI SDK must know whether a tool streams before the verdict arrives.
  const isGenerator = original.constructor.name === "AsyncGeneratorFunction";
  const execute = isGenerator ? executeStreaming : executeOnce;
  guarded.set(execute, options);
  return {
    ...tool,
    inputSchema: jsonSchema(() => schema.jsonSchema, { validate }),
    execute,
    async toModelOutput(call) {
      const { input, output } = call;
      const converted = await modelOutput(tool, call);
      // A text result already contains the notice.
      const notice = typeof output === "string" ? "" : editNotices.get(input);
      return notice ? withNotice(converted, notice) : converted;
    },
  } as Tool;
}

/** Yields the results of an allowed tool, and reports its outcome. */
async function* run(execution: Execution, start: () => unknown): AsyncGenerator<unknown> {
  let result: unknown;
  let iterator: AsyncIterator<unknown> | undefined;
  try {
    result = await execution.step(start);
    const parts = (iterator = Object(result)[Symbol.asyncIterator]?.() as typeof iterator);
    if (!parts) yield result;
    while (parts) {
      const part = await execution.step(() => parts.next());
      if (part.done) break;
      yield (result = part.value);
    }
  } catch (error) {
    execution.failed(error);
    throw error;
  } finally {
    execution.done({ result });
    // A halted generator may still be busy, so its cleanup is not awaited.
    iterator?.return?.().catch(() => {});
  }
}

/** Converts a result as the AI SDK does, but throws a result that is a stop. */
async function modelOutput(tool: Tool, call: ToolResult): Promise<ModelOutput> {
  const { output } = call;
  if (output instanceof RunStopped) throw output;
  if (tool.toModelOutput) return tool.toModelOutput(call);
  if (typeof output === "string") return { type: "text", value: output };
  return { type: "json", value: JSON.parse(JSON.stringify(output) ?? "null") };
}

function withNotice(output: ModelOutput, text: string): ModelOutput {
  if (output.type === "execution-denied") return output;
  if (output.type === "content") {
    return { ...output, value: [...output.value, { type: "text", text }] };
  }
  const value = output.type.endsWith("json") ? JSON.stringify(output.value) : output.value;
  const type = output.type.startsWith("error") ? "error-text" : "text";
  return { ...output, type, value: `${value}\n\n${text}` };
}

/** Returns a copy of a model's stream that ends `step`, and fails if the session is halted. */
function followedStream(source: ModelStream, step: Step): ModelStream {
  const reader = source.getReader();
  const cancel = async () => void (await Promise.allSettled([reader.cancel(), step.end()]));
  step.signal.addEventListener("abort", cancel);
  const parts: UnderlyingDefaultSource<StreamPart> = {
    async pull(stream) {
      const { done, value: part } = await step.send(() => reader.read());
      if (done) return step.end().then(() => stream.close());
      if ("delta" in part) step.received(part.delta);
      if (part.type === "finish") {
        step.usage = toUsage(part.usage);
        await step.end();
      }
      stream.enqueue(part);
    },
    cancel,
  };
  // Reading ahead also charges a stream that the application drops without canceling it.
  return new ReadableStream(parts, { highWaterMark: step.requests.reachedProxy ? 1 : Infinity });
}

function toUsage({ inputTokens, outputTokens }: ModelUsage): Usage {
  return {
    inputTokens: inputTokens.total ?? 0,
    outputTokens: outputTokens.total ?? 0,
    cacheReadTokens: inputTokens.cacheRead,
    cacheWriteTokens: inputTokens.cacheWrite,
  };
}
