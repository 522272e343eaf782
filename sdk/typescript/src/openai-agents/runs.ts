/**
 * The metering of model calls in the OpenAI Agents SDK, and the errors that end a run.
 *
 * The SDK's hooks cannot change a request, and see neither retries nor failures. An agent also
 * cannot see the model that a runner selects for it. The adapter therefore wraps `Runner.run` and
 * the runner's models. A wrapped model meters only the requests of guarded agents.
 */

import { AsyncLocalStorage } from "node:async_hooks";

import type {
  Model,
  ModelProvider,
  ModelRequest,
  ModelResponse,
  Runner,
  StreamEvent,
} from "@openai/agents";

import { Meter } from "../adapter-metering.js";
import { type Authorizer } from "../adapter.js";
import { RunStopped } from "../errors.js";
import { object } from "../models/json.js";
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

// The names under which `providerData` can contain an output limit.
const LIMIT_FIELDS = ["max_tokens", "max_completion_tokens", "max_output_tokens"];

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
      const meter = await begin(model, name, request);
      if (!meter) return model.getResponse(request);
      const report = (response: ModelResponse) => {
        meter.received(response.output);
        return meter.done(usageOf(response));
      };
      return meter
        .sendUnstreamed(
          (signal) => model.getResponse({ ...withLimit(request, meter), signal }),
          report,
        )
        .catch((error: unknown) => Promise.reject(stopIfTruncated(meter, error)));
    },

    async *getStreamedResponse(request) {
      const meter = await begin(model, name, request);
      yield* meter ? meteredStream(model, request, meter) : model.getStreamedResponse(request);
    },
  });
}

async function* meteredStream(model: Model, request: ModelRequest, meter: Meter) {
  let events!: AsyncIterator<StreamEvent>;
  let next = await meter.send(() => {
    events = model.getStreamedResponse(withLimit(request, meter))[Symbol.asyncIterator]();
    return events.next();
  });
  let isReported = false;
  try {
    for (; !next.done; next = await events.next()) {
      const event = next.value;
      if (event.type === "response_done") {
        isReported = true;
        meter.received(event.response.output);
        await meter.done(usageOf(event.response));
      } else if (event.type === "model") {
        const { delta, choices } = object(event.event);
        meter.received(delta ?? object(object(choices)[0])["delta"]);
      }
      if (!isReported) meter.signal.throwIfAborted();
      yield event;
    }
  } catch (error) {
    if (isReported) throw error;
    isReported = true;
    throw stopIfTruncated(meter, await meter.failed(error));
  } finally {
    if (!isReported) await meter.done();
    await events.return?.();
  }
}

function begin(model: Model, name: string | undefined, request: ModelRequest) {
  const agent = scopes.getStore()?.agent;
  if (!agent) return undefined;
  const { providerData = {}, maxTokens } = request.modelSettings;
  const otherLimit = LIMIT_FIELDS.map((field) => providerData[field]).find(Boolean);
  const fields = object(model);
  const names = [fields["_model"], name, fields["model"]];
  return Meter.begin(agent.authorizer, {
    model: names.find((each): each is string => typeof each === "string" && each !== ""),
    prompt: [
      request.systemInstructions,
      request.input,
      request.tools,
      request.handoffs,
      request.outputType,
    ],
    limit: otherLimit ?? maxTokens,
    canLimit: !otherLimit,
    thinkingTokens: providerData["thinking"]?.budget_tokens,
    url: object(fields["_client"])["baseURL"] as string | undefined,
    fetch: object(fields["_client"])["fetch"],
    subagent: agent.name,
    signal: request.signal,
  });
}

function withLimit(request: ModelRequest, { limit, signal }: Meter): ModelRequest {
  const modelSettings = { ...request.modelSettings, ...(limit && { maxTokens: limit }) };
  return { ...request, modelSettings, signal };
}

/** The Responses API's model throws an error if a response reaches its output limit. */
function stopIfTruncated(meter: Meter, error: unknown): unknown {
  if (!meter.loweredLimit || !/terminal state "(response\.)?incomplete"/.test(`${error}`)) {
    return error;
  }
  const message =
    `Haltgate stopped the run, because its budget paid for only ${meter.loweredLimit} tokens of the ` +
    "response (budget_exhausted)";
  return new RunStopped(message, { reason: "budget_exhausted", modelMessage: message });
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
