/**
 * The metering of model calls that all framework adapters share.
 *
 * An adapter calls `Meter.begin` for each request that its framework is about to send to a model.
 * It sends the request with `Meter.send`, and ends the meter with `done` or `failed`.
 *
 * A request can also pass through `haltgate proxy` or a metered `fetch`, and must still be counted
 * only once. A request to the proxy is only checked with a dry run, and a metered `fetch` passes on
 * the requests that `Meter.send` makes.
 */

import { setTimeout } from "node:timers/promises";

import type { Authorizer, Origin } from "./adapter.js";
import { current } from "./local/current.js";
import { Denied, RunStopped, stopsRun } from "./errors.js";
import { DEFAULT_OUTPUT_TOKENS, FALLBACK_OUTPUT_TOKENS, LIMIT_ERROR } from "./models/call.js";
import type { ModelCall, ModelCallOptions } from "./models/call.js";
import { alreadyMetered, anySignal, isProxied, isUnsent } from "./models/fetch.js";
import { type Json, object } from "./models/json.js";
import { type Usage, estimateInputTokens, estimateTextTokens } from "./models/usage.js";
import type { Session } from "./session.js";

// The name of a model that the framework does not name. It has the fallback price.
const UNKNOWN_MODEL = "unknown";
// A response that is shorter than this is unlikely to be useful.
const MIN_OUTPUT_TOKENS = 256;
// An adapter sees a request before it is put into the provider's format, which adds IDs and markup
// to each message and tool. Providers also add their own instructions on how to use tools.
const TOKENS_PER_ITEM = 32;
const TOKENS_PER_REQUEST = 512;
// A request waits this long for a rate limit, as a provider's SDK would.
const MAX_RATE_LIMIT_WAIT_MS = 60_000;
// The prefixes with which gateways and Google's SDK qualify the name of a model.
const MODEL_PREFIX = /^(openai|anthropic|google|gemini|models)\//;
// A chain of causes can contain a cycle.
const MAX_CAUSES = 8;

/** The description of a request to a model. */
export interface MeterOptions extends Pick<Origin, "subagent" | "signal"> {
  /** The model's name, if it is known. */
  model: string | undefined;
  /** Everything that the model will read, such as `[messages, tools]`. */
  prompt: unknown;
  /** The input tokens that `prompt` does not contain. */
  inputTokens?: number | undefined;
  /** The output limit that the application has set, if any. */
  limit?: number | undefined;
  /** Whether the adapter can write a limit into the request. The default is true. */
  canLimit?: boolean | undefined;
  /** The budget for extended thinking, which the output limit must exceed. */
  thinkingTokens?: number | undefined;
  /** The provider's ID in the price table. */
  provider?: string | undefined;
  /** The model's base URL. Without it, the model is assumed to use the proxy of `haltgate run`. */
  url?: string | undefined;
}

/** One allowed request to a model. Only its first report has an effect. */
export class Meter {
  /** The output limit to write into the request, or `undefined` to leave the request unchanged. */
  limit: number | undefined;
  /** The signal for the request. It is aborted by a halt and by `MeterOptions.signal`. */
  readonly signal: AbortSignal;
  private readonly release: () => void;
  /** Whether the budget made `limit` lower than the request would otherwise have had. */
  isLimitLowered = false;
  // An estimate of the output that has arrived, or `undefined` if none has.
  private outputTokens: number | undefined;

  private constructor(
    private readonly session: Session,
    private readonly options: MeterOptions,
    private readonly inputTokens: number,
    // A request to the proxy has no call.
    private readonly call?: ModelCall,
  ) {
    ({ signal: this.signal, release: this.release } = anySignal([options.signal, call?.signal]));
    if (call && options.canLimit !== false && call.maxOutputTokens !== options.limit) {
      this.limit = call.maxOutputTokens;
      this.isLimitLowered = this.limit < wantedLimit(options);
    }
  }

  /**
   * Authorizes a request.
   *
   * @throws RunStopped if the run must end, and `Denied` if only this request is denied.
   */
  static async begin(authorizer: Authorizer, options: MeterOptions): Promise<Meter> {
    const { session } = authorizer;
    const { prompt, url, signal } = options;
    const model = options.model?.replace(MODEL_PREFIX, "") || UNKNOWN_MODEL;
    if (process.env["HALTGATE_PROXY_URL"] && (!url || isProxied(url))) {
      await checkRun(authorizer, model);
      return new Meter(session, options, 0);
    }
    current.hasPrices = true;
    const inputTokens = (options.inputTokens ?? 0) + estimateInputTokens(prompt);
    const items = Array.isArray(prompt) ? prompt.filter(Array.isArray).flat().length : 0;
    const maxOutputTokens = wantedLimit(options);
    const call = await authorize(session, model, {
      inputTokens: inputTokens + TOKENS_PER_REQUEST + items * TOKENS_PER_ITEM,
      maxOutputTokens,
      minOutputTokens: Math.min(maxOutputTokens, (options.thinkingTokens ?? 0) + MIN_OUTPUT_TOKENS),
      provider: options.provider,
      subagent: authorizer.subagentField(options),
      // Frameworks enable Anthropic's prompt cache in many ways, so the hold assumes it.
      cacheWrite: model.includes("claude") ? "default" : "none",
      wait: authorizer.options.wait,
      signal,
    });
    return new Meter(session, options, inputTokens, call);
  }

  /**
   * Returns the result of `request`, or reports its failure and throws.
   *
   * If the model rejects the default output limit, this lowers `limit` and calls `request` again,
   * so `request` must read `limit` each time. A rejected request is free, so one hold covers both.
   */
  async send<T>(request: () => T | PromiseLike<T>): Promise<T> {
    if (this.signal.aborted) {
      await this.notStarted();
      throw this.signal.reason;
    }
    try {
      return await (this.call ? alreadyMetered(this.session, request) : request());
    } catch (error) {
      const fallback = (this.options.thinkingTokens ?? 0) + FALLBACK_OUTPUT_TOKENS;
      const canLower = !this.options.limit && (this.limit ?? 0) > fallback;
      if (!canLower || this.outputTokens !== undefined || !causes(error).some(isLimitError)) {
        throw await this.failed(error);
      }
      [this.limit, this.isLimitLowered] = [fallback, false];
      return this.send(request);
    }
  }

  /** Records a response or a part of one. Its size is charged if no usage arrives. */
  received(output: unknown): void {
    const text = typeof output === "string" ? output : (JSON.stringify(output) ?? "");
    this.outputTokens = (this.outputTokens ?? 0) + estimateTextTokens(text);
  }

  /**
   * Reports the request. Frameworks fill missing usage with zeros, which are therefore ignored.
   *
   * @throws RunStopped if the response reached a limit that the budget had lowered, because the
   *   framework would otherwise take the incomplete response for the final answer.
   */
  async done(usage?: Usage): Promise<void> {
    if (!usage?.inputTokens && !usage?.outputTokens) return void (await this.failed(undefined));
    this.release();
    await this.call?.done(usage);
    if (!this.isLimitLowered || usage.outputTokens < (this.limit ?? Infinity)) return;
    const message =
      `Haltgate stopped the run, because its budget paid for only ${this.limit} tokens of the ` +
      `response from ${this.call?.model} (budget_exhausted)`;
    throw new RunStopped(message, { reason: "budget_exhausted", modelMessage: message });
  }

  /** Reports a request that ended without usage, and returns the error to throw for it. */
  async failed(error: unknown): Promise<unknown> {
    const { call, inputTokens, outputTokens } = this;
    const chain = causes(error);
    this.release();
    if (outputTokens !== undefined) {
      await call?.done({ inputTokens, outputTokens, estimated: true });
    } else if (chain.some((cause) => status(cause) >= 400 || isUnsent(cause))) {
      await call?.notStarted();
    } else {
      await call?.interrupted(error);
    }
    const refused = chain.find((cause) => status(cause) === 402 && /haltgate/i.test(`${cause}`));
    if (refused && !call) {
      return new RunStopped(`${refused}`, { reason: "proxy_refused", modelMessage: `${refused}` });
    }
    return [this.signal.reason, ...chain].find((cause) => cause instanceof RunStopped) ?? error;
  }

  /** Reports that the request was not sent. */
  async notStarted(): Promise<void> {
    this.release();
    await this.call?.notStarted();
  }
}

/** Throws `RunStopped` if the run is stopped. The check is a dry run, which counts nothing. */
export async function checkRun(authorizer: Authorizer, model = UNKNOWN_MODEL): Promise<void> {
  const { channel } = authorizer.session;
  const attempt = channel.newAttempt({ model, model_call: { input_tokens: 1 }, dry_run: true });
  const verdict = await channel.request(attempt, 0).catch((error: unknown) => {
    // The cluster returns this error only if the run is not stopped.
    if (!(error instanceof Denied && error.reason === "BUDGET_HELD")) throw error;
  });
  if (!verdict || !stopsRun(verdict)) return;
  const reason = verdict.reason.replace(/^dry_run:/, "");
  const message = `Haltgate stopped this run (${reason})`;
  throw new RunStopped(message, { reason, modelMessage: `${message}.`, verdict });
}

async function authorize(session: Session, model: string, options: ModelCallOptions) {
  const deadline = performance.now() + MAX_RATE_LIMIT_WAIT_MS;
  while (true) {
    try {
      return await session.modelCall(model, options);
    } catch (error) {
      const isRateLimit = error instanceof Denied && error.reason === "rate_exceeded";
      const delay = isRateLimit ? error.verdict?.retryAfterMs : 0;
      if (!delay || performance.now() + delay > deadline) throw error;
      await setTimeout(delay, undefined, { signal: options.signal });
    }
  }
}

function wantedLimit({ limit, thinkingTokens = 0 }: MeterOptions): number {
  return limit || thinkingTokens + DEFAULT_OUTPUT_TOKENS;
}

/** Returns `error` and the errors that it wraps. */
function causes(error: unknown): Json[] {
  const chain: Json[] = [];
  for (let cause = error; cause && chain.length < MAX_CAUSES; cause = object(cause)["cause"]) {
    chain.push(object(cause));
  }
  return chain;
}

function status(error: Json): number {
  return Number(error["statusCode"] ?? error["status"]);
}

function isLimitError(error: Json): boolean {
  return status(error) === 400 && LIMIT_ERROR.test(`${error["message"]}`);
}
