/** The metering of the model calls of LangChain agents and LangGraph graphs. */

import { AsyncLocalStorage } from "node:async_hooks";
import { Readable } from "node:stream";

import { BaseCallbackHandler } from "@langchain/core/callbacks/base";
import { registerConfigureHook, setContextVariable } from "@langchain/core/context";
import { BaseChatModel } from "@langchain/core/language_models/chat_models";
import { BaseLLM } from "@langchain/core/language_models/llms";
import { AIMessage, type BaseMessage } from "@langchain/core/messages";
import type { ChatGeneration, LLMResult } from "@langchain/core/outputs";
import type { ModelRequest } from "langchain";

import { Step } from "../adapter-step.js";
import type { Authorizer } from "../adapter.js";
import { Denied } from "../errors.js";
import { currentStep, type ModelStep } from "../models/step.js";
import type { Usage } from "../models/usage.js";
import { shared } from "../shared.js";

// Chat models have no common interface for their settings.
type Model = Record<string, any>;
type StartArguments = Parameters<NonNullable<BaseCallbackHandler["handleChatModelStart"]>>;

const CALLBACK = "HaltgateCallback";
// The middleware's step in this context.
const runningStep = shared("langchain.runningStep", () => new AsyncLocalStorage<Step>());
// The callback's steps by run ID. A stream keeps its own, so that an abandoned one is freed.
const streamSteps = new AsyncLocalStorage<Map<string, Step>>();
const otherSteps = new Map<string, Step>();
const steps = () => streamSteps.getStore() ?? otherSteps;
// A batch starts all of its runs in one context, so they share their requests.
const batches = new WeakMap<object, ModelStep>();

/** Sends a request of an agent with `handler`, as one step. */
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
  const step = await new Step(authorizer, {
    model: params.ls_model_name ?? chatModel["model"],
    prompt: contents([request.systemMessage, ...request.messages]),
    provider: params.ls_provider,
    signal,
  }).begin();
  // Only a callback sees the parts of a stream.
  setContextVariable(CALLBACK, new ModelCallback(authorizer));
  registerConfigureHook({ contextVar: CALLBACK, inheritable: false });
  const response = await step.send(() => runningStep.run(step, () => handler(request)));
  // A structured response comes with several messages, of which the first is the model's.
  const messages: unknown[] = Object(response).messages ?? [response];
  await report(step, messages.find(AIMessage.isInstance));
  return response;
}

/** Meters the model calls of a custom graph, a tool or other middleware. */
export class ModelCallback extends BaseCallbackHandler {
  name = CALLBACK;
  // By default, LangChain neither waits for a callback nor stops the call after its error.
  override awaitHandlers = true;
  override raiseError = true;

  constructor(private readonly authorizer: Authorizer) {
    super();
  }

  override copy(): this {
    return this;
  }

  override async handleChatModelStart(...args: StartArguments) {
    const [, messages, runId, , extra = {}, , metadata] = args;
    if (runningStep.getStore()) return;
    const step = new Step(this.authorizer, {
      model: metadata?.["ls_model_name"] ?? Object(extra["invocation_params"]).model,
      prompt: contents(messages.flat()),
      provider: metadata?.["ls_provider"] as string | undefined,
      signal: Object(extra["options"]).signal,
    });
    batches.set(extra, (step.requests = batches.get(extra) ?? step.requests));
    // Until its first `await`, this method shares its context with the code that sends the request.
    currentStep.enterWith(step.requests);
    steps().set(runId, await step.begin());
  }

  override handleLLMStart(model: StartArguments[0], prompts: string[], runId: string, ...rest: []) {
    const messages = prompts.map((prompt) => new AIMessage(prompt));
    return this.handleChatModelStart(model, [messages], runId, ...rest);
  }

  override handleLLMNewToken(token: string, _index: unknown, runId: string) {
    const step = steps().get(runId);
    (step ?? runningStep.getStore())?.received(token);
    if (step?.signal.reason instanceof Denied) throw step.signal.reason;
  }

  override handleChatModelStreamEvent(event: Model, runId: string) {
    this.handleLLMNewToken(event["delta"]?.text ?? "", undefined, runId);
  }

  override async handleLLMEnd({ generations }: LLMResult, runId: string, ...rest: any[]) {
    // Each candidate of a response has the usage of the whole response.
    const [first] = generations.flat() as Partial<ChatGeneration>[];
    const reply = (first?.message as AIMessage) ?? new AIMessage(first?.text ?? "");
    const step = steps().get(runId);
    steps().delete(runId);
    const owner = step ?? runningStep.getStore();
    if (owner) owner.isFree = Boolean(rest[2]?.cached);
    if (step) await report(step, reply);
  }

  override async handleLLMError(error: unknown, runId: string) {
    const step = steps().get(runId);
    steps().delete(runId);
    // LangChain logs each error of a callback.
    await step?.end(error).catch((denial) => denial === error || Promise.reject(denial));
  }
}

for (const prototype of [BaseChatModel.prototype, BaseLLM.prototype] as Model[]) {
  const { _generateUncached: generate, _streamIterator: stream } = prototype;
  // A model with a cache starts its runs in another context, and passes them as the last argument.
  prototype["_generateUncached"] = function (...args: any[]) {
    const requests = steps().get(args[3]?.[0]?.runId)?.requests;
    const send = () => generate.apply(this, args);
    return requests ? currentStep.run(requests, send) : send();
  };
  // No callback runs when the consumer of a stream stops reading.
  prototype["_streamIterator"] = async function* (...args: unknown[]) {
    const [source, own] = [stream.apply(this, args), new Map<string, Step>()];
    const next = () => streamSteps.run(own, () => source.next());
    let rest: AsyncIterable<unknown> = { [Symbol.asyncIterator]: () => ({ next }) };
    try {
      const first = await next();
      if (first.done) return;
      // Reading ahead also charges a stream that the application drops without canceling it.
      if ([...own.values()].some(({ requests }) => !requests.reachedProxy)) {
        rest = Readable.from(rest, { highWaterMark: 2 ** 30 });
      }
      yield first.value;
      yield* rest;
    } finally {
      // A generator that is being read closes only after its next part, which may never arrive.
      source.return().catch(() => {});
      await Promise.allSettled([...own.values()].map((step) => step.end()));
    }
  };
}

/** Returns the parts of messages that a model reads or writes, without their metadata. */
function contents(messages: BaseMessage[]): object[] {
  return messages.map((message) => {
    return { content: message.content, tool_calls: (message as AIMessage).tool_calls };
  });
}

function report(step: Step, reply: AIMessage | undefined): Promise<void> {
  step.usage = reply && usageOf(reply);
  if (reply && !step.receivedTokens) step.received(contents([reply]));
  return step.end();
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
