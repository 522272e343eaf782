/**
 * The metering of model calls in the OpenAI Agents SDK, and the errors that end a run.
 *
 * The SDK's hooks cannot change a request, and see neither retries nor failures. An agent also
 * cannot see the model that a runner selects for it. The adapter therefore wraps `Runner.run` and
 * the runner's models. A wrapped model meters only the requests of guarded agents.
 */

import { AsyncLocalStorage } from "node:async_hooks";

import type { Model, ModelProvider, ModelRequest, Runner } from "@openai/agents";

import { Step } from "../adapter-step.js";
import { type Authorizer } from "../adapter.js";
import { RunStopped } from "../errors.js";
import { object } from "../json.js";
import type { Usage } from "../models/usage.js";
import { shared } from "../shared.js";
import { type Sdk, withMethods } from "./sdk.js";

/** The state of the run or the tool that is executing in this context. */
interface Scope {
  /** The guarded agent that is about to call its model. */
  agent?: { authorizer: Authorizer; name: string };
  /** The results of the runs that a tool has started. */
  results?: { interruptions?: unknown[] }[];
}

const scopes = shared("openAiAgents.scopes", () => new AsyncLocalStorage<Scope>());
// Maps each runner class, provider and model to its wrapper, and each wrapper to itself.
const wrappers = shared("openAiAgents.wrappers", () => new WeakMap<object, object>());

/** Prepares a build of the SDK for guarded agents. Later calls do nothing. */
export function interceptRuns({ Runner, StreamedRunResult }: Sdk): void {
  if (wrappers.has(Runner)) return;
  wrappers.set(Runner, Runner);
  const run = Runner.prototype.run as (...args: unknown[]) => Promise<object>;
  Runner.prototype.run = async function (this: Runner, ...args: unknown[]) {
    const { config } = this;
    config.modelProvider = meteredProvider(config.modelProvider);
    if (typeof config.model === "object") config.model = meteredModel(config.model);
    try {
      const result = await scopes.run({}, () => run.apply(this, args));
      scopes.getStore()?.results?.push(result);
      return result;
    } catch (error) {
      throw unwrapStop(error);
    }
  } as typeof Runner.prototype.run;

  const streamed = object(StreamedRunResult.prototype);
  const raiseError = streamed["_raiseError"] as (...args: unknown[]) => void;
  streamed["_raiseError"] = function (error: unknown, ...rest: unknown[]) {
    raiseError.call(this, unwrapStop(error), ...rest);
  };
}

/** Records the guarded agent that makes the next request of the current run. */
export function setActiveAgent(authorizer: Authorizer, name: string): void {
  const scope = scopes.getStore();
  if (scope) scope.agent = { authorizer, name };
}

/** Runs a tool, and also returns whether a run that it started is waiting for the application. */
export async function watchNestedRuns<T>(tool: () => Promise<T>) {
  const results: NonNullable<Scope["results"]> = [];
  const result = await scopes.run({ results }, tool);
  return { result, isInterrupted: results.some((each) => each.interruptions?.length) };
}

/** The runner wraps each error of a tool in a `ToolCallError`. */
function unwrapStop(error: unknown): unknown {
  const cause = object(error)["error"];
  return cause instanceof RunStopped ? cause : error;
}

function meteredProvider(provider: ModelProvider): ModelProvider {
  // A provider can return one object for several names, so these wrappers are not cached.
  const getModel = async (name?: string) => wrapModel(await provider.getModel(name), name);
  return cached(provider, () => withMethods(provider, { getModel }));
}

/** Returns a model that meters the requests of guarded agents. */
export function meteredModel(model: Model): Model {
  return cached(model, () => wrapModel(model, undefined));
}

function cached<T extends object>(original: T, create: () => T): T {
  if (!wrappers.has(original)) {
    const wrapper = create();
    wrappers.set(original, wrapper).set(wrapper, wrapper);
  }
  return wrappers.get(original) as T;
}

function wrapModel(model: Model, name: string | undefined): Model {
  if (wrappers.get(model) === model) return model;
  return withMethods(model, {
    async getResponse(request) {
      const step = await begin(model, name, request);
      if (!step) return model.getResponse(request);
      const response = await send(step, () =>
        model.getResponse({ ...request, signal: step.signal }),
      );
      step.received(response.output);
      step.usage = usageOf(response);
      await step.end();
      return response;
    },

    async *getStreamedResponse(request) {
      const step = await begin(model, name, request);
      if (!step) return yield* model.getStreamedResponse(request);
      const start = () => model.getStreamedResponse({ ...request, signal: step.signal });
      const events = (await step.send(start))[Symbol.asyncIterator]();
      try {
        while (true) {
          const { done, value: event } = await send(step, () => events.next());
          if (done) return;
          if (event.type === "output_text_delta") step.received(event.delta);
          if (event.type === "response_started") step.received("");
          if (event.type === "response_done") {
            step.usage = usageOf(event.response);
            await step.end();
          }
          yield event;
        }
      } finally {
        // A halted model may still be busy, so its cleanup is not awaited.
        events.return?.().catch(() => {});
        await step.end();
      }
    },
  });
}

function begin(model: Model, name: string | undefined, request: ModelRequest) {
  const agent = scopes.getStore()?.agent;
  if (!agent) return undefined;
  const names = [object(model)["_model"], name, object(model)["model"]];
  return new Step(agent.authorizer, {
    model: names.find((each): each is string => typeof each === "string" && each !== ""),
    prompt: [request.systemInstructions, request.input, request.tools],
    subagent: agent.name,
    signal: request.signal,
  }).begin();
}

/** The Responses API's model throws an error if a response reaches its output limit. */
function send<T>(step: Step, request: () => Promise<T>): Promise<T> {
  return step.send(async () => {
    try {
      return await request();
    } catch (error) {
      if (!/terminal state "(response\.)?incomplete"/.test(`${error}`)) throw error;
      step.usage = { inputTokens: 0, outputTokens: step.requests.loweredLimit ?? 0 };
      throw error;
    }
  });
}

function usageOf({ usage, providerData }: { usage: object; providerData?: object }): Usage {
  const { inputTokens, outputTokens, inputTokensDetails } = usage as Record<string, any>;
  const { model, service_tier: tier } = object(providerData);
  const details: Record<string, number>[] = [inputTokensDetails ?? []].flat();
  const sum = (name: string) => details.reduce((total, each) => total + (each[name] ?? 0), 0);
  return {
    inputTokens,
    outputTokens,
    cacheReadTokens: sum("cached_tokens"),
    cacheWriteTokens: sum("cache_write_tokens"),
    model: typeof model === "string" ? model : undefined,
    priceContext: typeof tier === "string" ? { service_tier: tier } : undefined,
  };
}
