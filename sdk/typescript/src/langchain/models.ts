/** The metering of the model calls of LangChain agents and LangGraph graphs. */

import { AsyncLocalStorage } from "node:async_hooks";

import type { BaseCallbackHandler } from "@langchain/core/callbacks/base";
import { AIMessage, type BaseMessage } from "@langchain/core/messages";
import type { ChatGeneration, LLMResult } from "@langchain/core/outputs";
import { isLangChainTool } from "@langchain/core/tools";
import { convertToOpenAITool } from "@langchain/core/utils/function_calling";
import type { ModelRequest } from "langchain";

import { Meter, checkRun } from "../adapter-metering.js";
import { type Authorizer } from "../adapter.js";
import { meteredSession } from "../local/metering.js";
import type { Usage } from "../models/usage.js";
import { shared } from "../shared.js";
import { followStreams, observeOutput, OutputObserver, streamRequests } from "./streams.js";

// Chat models have no common interface for their settings.
type Model = Record<string, any>;

// The providers whose integrations send their requests with the global `fetch`.
const FETCH_PROVIDERS = ["openai", "azure", "anthropic"];

// Whether the middleware is metering the model call that runs in this context.
const isMetered = shared("langchain.isMetered", () => new AsyncLocalStorage<true>());

/** Authorizes a request of an agent, sends it with `handler`, and reports its usage. */
export async function meterModelCall<Request extends ModelRequest<any, any>, Response>(
  authorizer: Authorizer,
  request: Request,
  handler: (request: Request) => Response | Promise<Response>,
): Promise<Response> {
  const { configurable, signal } = request.runtime;
  // The result of `initChatModel` creates the actual model when it is used.
  const given = request.model as Model;
  const model: Model = (await given["_getModelInstance"]?.({ configurable })) ?? given;
  const chatModel: Model = model["bound"] ?? model;
  const params = chatModel["getLsParams"]?.({ ...request.modelSettings }) ?? {};
  const limit = chatModel["maxTokens"] ?? chatModel["maxOutputTokens"] ?? params.ls_max_tokens;
  const tools = request.tools.map((tool) =>
    isLangChainTool(tool) ? convertToOpenAITool(tool) : tool,
  );
  const meter = await Meter.begin(authorizer, {
    model: params.ls_model_name ?? chatModel["model"],
    prompt: [contents([request.systemMessage, ...request.messages]), tools],
    limit: limit > 0 ? limit : undefined,
    canLimit: canLimit(model),
    thinkingTokens: chatModel["thinking"]?.budget_tokens,
    provider: params.ls_provider,
    url: chatModel["clientConfig"]?.baseURL ?? chatModel["apiUrl"],
    fetch: FETCH_PROVIDERS.includes(params.ls_provider) && fetchOf(chatModel),
    signal,
  });
  const response = await meter.send(() => {
    const limited = meter.limit ? { ...request, model: withLimit(model, meter.limit) } : request;
    const send = () => isMetered.run(true, async () => handler(limited));
    const sent = meter.isCounting ? observeOutput(meter, send) : send();
    // LangGraph cancels the request when this error ends the run.
    return unlessAborted(sent, meter.signal);
  });
  // A structured response comes with several messages, of which the first is the model's.
  const messages: unknown[] = Object(response).messages ?? [response];
  await report(meter, messages.find(AIMessage.isInstance));
  return response;
}

/** Returns the `fetch` function of a model, whose client is created at its first request. */
function fetchOf(model: Model): unknown {
  const client = model["client"] ?? model["completions"]?.client ?? model["batchClient"];
  return (client ?? model["clientConfig"] ?? model["clientOptions"])?.fetch ?? globalThis.fetch;
}

/** Returns whether `withLimit` works. A view of an object cannot use its private fields. */
function canLimit(model: Model): boolean {
  for (let type = model.constructor; type; type = Object.getPrototypeOf(type)) {
    if (typeof type === "function" && `${type}`.includes("this.#")) return false;
  }
  return "maxTokens" in model;
}

/** Returns a view of `model` with an output limit, which is not an option of a single call. */
function withLimit(model: Model, maxTokens: number): Model {
  const limited = Object.assign(Object.create(model), { maxTokens });
  // `ChatOpenAI` creates a new model from its `fields` when tools are bound to it.
  if ("fields" in model) {
    limited.fields = { ...model["fields"], maxTokens, maxCompletionTokens: undefined };
  }
  return limited;
}

function unlessAborted<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    signal.addEventListener("abort", abort);
    promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

/** Meters the model calls of a custom graph, a tool or other middleware. */
export class ModelCallback extends OutputObserver {
  override name = "HaltgateCallback";
  // By default, the error of a callback does not stop the call.
  override raiseError = true;
  private readonly meters = new Map<string, Meter>();

  constructor(private readonly authorizer: Authorizer) {
    super((runId) => this.meters.get(runId));
    followStreams();
  }

  override handleChatModelStart(
    ...[, messages, runId, , extra, , metadata]: Parameters<
      NonNullable<BaseCallbackHandler["handleChatModelStart"]>
    >
  ) {
    return this.begin(runId, contents(messages.flat()), extra, metadata);
  }

  override handleLLMStart(
    ...[, prompts, runId, , extra, , metadata]: Parameters<
      NonNullable<BaseCallbackHandler["handleLLMStart"]>
    >
  ) {
    return this.begin(runId, prompts, extra, metadata);
  }

  override async handleLLMEnd({ generations }: LLMResult, runId: string) {
    const meter = this.take(runId);
    // Each candidate of a response has the usage of the whole response.
    const [first] = generations.flat() as Partial<ChatGeneration>[];
    if (meter)
      await report(meter, (first?.message as AIMessage) ?? new AIMessage(first?.text ?? ""));
  }

  override async handleLLMError(error: unknown, runId: string) {
    await this.take(runId)?.failed(error);
  }

  private async begin(runId: string, input: unknown[], extra: Model = {}, metadata: Model = {}) {
    if (isMetered.getStore()) return;
    // The global `fetch` of `init` meters this request in the same session anyway.
    const usesFetch = FETCH_PROVIDERS.includes(metadata["ls_provider"]);
    if (usesFetch && meteredSession() === this.authorizer.session) return checkRun(this.authorizer);
    const meter = await Meter.begin(this.authorizer, {
      model: metadata["ls_model_name"] ?? extra["invocation_params"]?.model,
      prompt: [input, extra["invocation_params"]?.tools],
      limit: metadata["ls_max_tokens"],
      canLimit: false,
      provider: metadata["ls_provider"],
    });
    const last = input.at(-1);
    const content = Object(last).content ?? last;
    meter.announce(typeof content === "string" ? content : (content?.[0]?.text ?? ""));
    this.meters.set(runId, meter);
    streamRequests.getStore()?.push({ meter, end: () => this.handleLLMError(undefined, runId) });
  }

  private take(runId: string): Meter | undefined {
    const meter = this.meters.get(runId);
    this.meters.delete(runId);
    return meter;
  }
}

/** Returns the parts of messages that a model reads or writes, without their metadata. */
function contents(messages: BaseMessage[]): object[] {
  return messages.map((message) => {
    return { content: message.content, tool_calls: (message as AIMessage).tool_calls };
  });
}

function report(meter: Meter, reply: AIMessage | undefined): Promise<void> {
  if (reply) meter.received(contents([reply]), { isWhole: true });
  return meter.done(reply && usageOf(reply));
}

function usageOf(reply: AIMessage): Usage {
  const usage: Model = reply.usage_metadata ?? {};
  const metadata: Model = reply.response_metadata;
  const tier = metadata["service_tier"];
  const longWrites = metadata["usage"]?.cache_creation?.ephemeral_1h_input_tokens;
  return {
    inputTokens: usage["input_tokens"] ?? 0,
    outputTokens: usage["output_tokens"] ?? 0,
    cacheReadTokens: usage["input_token_details"]?.cache_read,
    cacheWriteTokens: usage["input_token_details"]?.cache_creation,
    details: longWrites ? { cache_write_1h_tokens: longWrites } : undefined,
    priceContext: tier ? { service_tier: tier } : undefined,
  };
}
