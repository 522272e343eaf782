/**
 * The metering of model calls that all framework adapters share.
 *
 * An adapter calls `Meter.begin` for each request that its framework is about to send to a model.
 * It sends the request with `Meter.send`, and ends the meter with `done` or `failed`.
 *
 * Most models send their requests with the global `fetch`, which then meters them in the adapter's
 * session. An adapter counts only the requests that `fetch` does not see. Unless it knows that its
 * model uses `fetch`, it therefore gets a hold first, which it releases if `fetch` takes over.
 */

import { setTimeout } from "node:timers/promises";

import type { Authorizer, Origin } from "./adapter.js";
import { current } from "./local/current.js";
import { Denied, RunStopped, stopsRun, warn } from "./errors.js";
import { interceptFetch } from "./local/metering.js";
import { finishInBackground } from "./models/background.js";
import { DEFAULT_OUTPUT_TOKENS, LIMIT_ERROR, warnOnce } from "./models/call.js";
import type { ModelCall, ModelCallOptions } from "./models/call.js";
import {
  BYTES_PER_ESTIMATED_TOKEN,
  ESTIMATE_WARNING,
  TIMEOUT_STATUSES,
  USEFUL_OUTPUT,
} from "./models/constants.js";
import { lostOutput, textTokens } from "./models/estimate.js";
import { anySignal, globalFetches, isUnsent } from "./models/fetch.js";
import { adoptDenial } from "./models/holds.js";
import { type Json, object } from "./models/json.js";
import { type AdapterRequest, announced, withOwner } from "./models/owner.js";
import { isProxied } from "./models/run-proxy.js";
import { type Usage, estimateInputTokens } from "./models/usage.js";
import type { Session } from "./session.js";

// The name of a model that the framework does not name. It has the fallback price.
const UNKNOWN_MODEL = "unknown";
// The output limit to try if a model rejects the default one.
const FALLBACK_OUTPUT_TOKENS = 4096;
// An adapter sees a request before it is put into the provider's format, which adds IDs and markup
// to each message and tool. Providers also add their own instructions on how to use tools.
const TOKENS_PER_ITEM = 32;
const TOKENS_PER_REQUEST = 512;
// A request waits this long for a rate limit, as a provider's SDK would.
const MAX_RATE_LIMIT_WAIT_MS = 60_000;
// The prefixes with which gateways and Google's SDK qualify the name of a model.
const MODEL_PREFIX = /^(openai|anthropic|google|gemini|models)\//;
// The frameworks' names for hosted providers whose models may have no URL that an adapter can find.
const HOSTED_PROVIDER = /google|vertex|bedrock|cohere|xai/;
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
  /** The `fetch` function that the model is known to use. */
  fetch?: unknown;
  /** Whether the adapter also charges the retries of the provider's client. */
  seesRetries?: boolean | undefined;
}

// An application can use an adapter without importing the main module.
if (!current.root) interceptFetch({ isPermanent: false });

/** One allowed request to a model. Only its first report has an effect. */
export class Meter implements AdapterRequest {
  /** The output limit to write into the request, or `undefined` to leave the request unchanged. */
  limit: number | undefined;
  /** The output limit that the budget has lowered the request to, if it has. */
  loweredLimit: number | undefined;
  /** The signal for the request. It is aborted by a denial, a halt and `MeterOptions.signal`. */
  readonly signal: AbortSignal;
  readonly session: Session;
  private readonly model: string;
  private readonly stop = new AbortController();
  /** Passes an abort on to `fetch` after `handOver`, because `fetch` then finishes the request. */
  private readonly afterHandOver = new AbortController();
  private readonly releaseSignal: () => void;
  private call: ModelCall | undefined;
  /** Who counts the request. It is `expected` while `fetch` has yet to see it. */
  private counter: "adapter" | "expected" | "fetch" | "proxy" = "adapter";
  private inputTokens = 0;
  private isComplete = false;
  // An estimate of the output that has arrived, or `undefined` if none has.
  private outputTokens: number | undefined;

  private constructor(
    private readonly authorizer: Authorizer,
    private readonly options: MeterOptions,
  ) {
    this.session = authorizer.session;
    this.model = options.model?.replace(MODEL_PREFIX, "") || UNKNOWN_MODEL;
    const signals = [options.signal, this.stop.signal];
    ({ signal: this.signal, release: this.releaseSignal } = anySignal(signals));
  }

  /**
   * Authorizes a request.
   *
   * @throws RunStopped if the run must end, and `Denied` if only this request is denied.
   */
  static async begin(authorizer: Authorizer, options: MeterOptions): Promise<Meter> {
    const meter = new Meter(authorizer, options);
    if (isCountedByProxy(meter.session, options.url)) meter.counter = "proxy";
    else if (globalFetches.has(Object(options.fetch))) meter.counter = "expected";
    try {
      await (meter.counter === "adapter" ? meter.hold() : checkRun(authorizer, meter.model));
    } catch (error) {
      meter.release();
      throw error;
    }
    return meter;
  }

  /** Whether the adapter has a hold of its own, because `fetch` has not seen the request. */
  get isCounting(): boolean {
    return this.call !== undefined;
  }

  /** Lets `fetch` recognize the request by a part of its prompt, if it is not sent with `send`. */
  announce(text: string): void {
    const escaped = JSON.stringify(text).slice(1, -1);
    announced.set(this, (model, body) => this.isModel(model) && body.includes(escaped));
  }

  async handOver(model: string): Promise<void> {
    // Other middleware can send a request of its own while this one is being prepared.
    if (this.counter === "adapter" && this.model !== UNKNOWN_MODEL && !this.isModel(model)) return;
    const { call } = this;
    [this.counter, this.call] = ["fetch", undefined];
    const abort = () => this.afterHandOver.abort(this.signal.reason);
    if (this.signal.aborted) abort();
    else if (call) this.signal.addEventListener("abort", abort);
    await call?.notStarted();
  }

  async modelCall(model: string, options: ModelCallOptions): Promise<ModelCall> {
    const { authorizer, session } = this;
    const subagent = options.subagent ?? authorizer.subagentField(this.options);
    const call = await authorize(session, model, {
      ...options,
      subagent,
      wait: authorizer.options.wait,
    });
    const isLowered = call.maxOutputTokens < (options.maxOutputTokens ?? 0);
    if (isLowered) this.loweredLimit = call.maxOutputTokens;
    call.signal.addEventListener("abort", () => this.stop.abort(call.signal.reason));
    if (call.signal.aborted) this.stop.abort(call.signal.reason);
    return call;
  }

  onDenied(denial: Denied): void {
    if (denial instanceof RunStopped) this.stop.abort(denial);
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
      return await withOwner(this, request);
    } catch (error) {
      const fallback = (this.options.thinkingTokens ?? 0) + FALLBACK_OUTPUT_TOKENS;
      const canLower = !this.options.limit && (this.limit ?? 0) > fallback;
      if (!canLower || this.outputTokens !== undefined || !causes(error).some(isLimitError)) {
        throw await this.failed(error);
      }
      [this.limit, this.loweredLimit] = [fallback, undefined];
      return this.send(request);
    }
  }

  /**
   * Works like `send` for a request that is not streamed, and passes its result to `report`.
   *
   * An aborted request finishes in the background if its model has a URL. Any other model may run
   * local code, such as a coding agent, which an abort must stop.
   */
  sendUnstreamed<T>(
    request: (signal: AbortSignal) => PromiseLike<T>,
    report: (result: T) => Promise<void>,
  ): Promise<T> {
    const send = async (cut: AbortSignal) => {
      const { signal, release } = anySignal([cut, this.afterHandOver.signal]);
      const result = await this.send(() => request(signal)).finally(release);
      await report(result);
      return result;
    };
    if (!this.call || !this.options.url) return send(this.signal);
    return finishInBackground(send, this.signal, this.call, this.session);
  }

  /** Records a response or a part of one. Its size is charged if no usage arrives. */
  received(output: unknown, { isWhole = false } = {}): void {
    const text = typeof output === "string" ? output : (JSON.stringify(output) ?? "");
    this.outputTokens = (isWhole ? 0 : (this.outputTokens ?? 0)) + textTokens(text);
  }

  /**
   * Reports the request. Frameworks fill missing usage with zeros, which are therefore ignored.
   *
   * @throws RunStopped if the response reached a limit that the budget had lowered, because the
   *   framework would otherwise take the incomplete response for the final answer.
   */
  async done(usage?: Usage): Promise<void> {
    this.isComplete = true;
    if (!usage?.inputTokens && !usage?.outputTokens) return void (await this.failed(undefined));
    this.release();
    const denial = await this.holdIfUnseen();
    this.warnIfUnseen();
    await this.call?.done(usage);
    if (denial) throw denial;
    if (usage.outputTokens < (this.loweredLimit ?? Infinity)) return;
    const message =
      `Haltgate stopped the run, because its budget paid for only ${this.loweredLimit} tokens of the ` +
      `response from ${this.model} (budget_exhausted)`;
    throw new RunStopped(message, { reason: "budget_exhausted", modelMessage: message });
  }

  /** Reports a request that ended without usage, and returns the error to throw for it. */
  async failed(error: unknown): Promise<unknown> {
    const chain = causes(error);
    this.release();
    if (this.outputTokens !== undefined) {
      const seen = this.outputTokens;
      const lost = this.isComplete ? 0 : lostOutput(undefined, seen);
      const denial = await this.holdIfUnseen();
      // Only a limit that the request carried has restricted the provider.
      const limit = this.limit || this.options.limit || Infinity;
      const outputTokens = Math.max(seen, Math.min(seen + lost, limit));
      if (this.call && !this.call.isReported) warnOnce(ESTIMATE_WARNING);
      this.warnIfUnseen();
      await this.call?.done({ inputTokens: this.inputTokens, outputTokens, estimated: true });
      if (denial) throw denial;
    } else if (chain.some((cause) => isRejection(cause) || isUnsent(cause))) {
      await this.call?.notStarted();
    } else {
      await this.call?.interrupted(error);
    }
    const refused = chain.find((cause) => status(cause) === 402 && /haltgate/i.test(`${cause}`));
    if (refused) {
      return new RunStopped(`${refused}`, { reason: "proxy_refused", modelMessage: `${refused}` });
    }
    return [this.signal.reason, ...chain].find((cause) => cause instanceof Denied) ?? error;
  }

  /** Reports that the request was not sent. */
  async notStarted(): Promise<void> {
    this.release();
    await this.call?.notStarted();
  }

  private async hold(): Promise<void> {
    const { model, options } = this;
    const { prompt } = options;
    current.hasPrices = true;
    const estimate = estimateInputTokens(prompt);
    this.inputTokens = (options.inputTokens ?? 0) + estimate;
    const items = Array.isArray(prompt) ? prompt.filter(Array.isArray).flat().length : 0;
    const otherTokens = (options.inputTokens ?? 0) + TOKENS_PER_REQUEST + items * TOKENS_PER_ITEM;
    const maxOutputTokens = wantedLimit(options);
    this.call = await this.modelCall(model, {
      inputTokens: otherTokens + estimate,
      maxInputTokens: otherTokens + estimate * BYTES_PER_ESTIMATED_TOKEN,
      maxOutputTokens,
      minOutputTokens: Math.min(maxOutputTokens, (options.thinkingTokens ?? 0) + USEFUL_OUTPUT),
      provider: options.provider,
      // Frameworks enable Anthropic's prompt cache in many ways, so the hold assumes it.
      cacheWrite: model.includes("claude") ? "default" : "none",
      signal: options.signal,
    });
    if (this.call.verdict.forwardUnchanged) return;
    if (options.canLimit === false) this.loweredLimit = undefined;
    else if (this.call.maxOutputTokens !== options.limit) this.limit = this.call.maxOutputTokens;
  }

  /**
   * Counts a response afterward if `fetch` was expected to see its request, and did not. Returns
   * the denial to throw after the report, if there is one.
   */
  private async holdIfUnseen(): Promise<Denied | undefined> {
    if (this.counter !== "expected") return undefined;
    this.counter = "adapter";
    try {
      await this.hold();
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      this.call = await afterDenial(this.session, this.model, this.options, error);
      return error;
    }
    this.loweredLimit = undefined;
    return undefined;
  }

  /** Warns if a server has answered a request that `fetch` did not meter. */
  private warnIfUnseen(): void {
    const { url, provider, seesRetries } = this.options;
    if (!this.call || this.call.isReported || seesRetries) return;
    if (!url && !HOSTED_PROVIDER.test(provider ?? "")) return;
    warnOnce(
      "Haltgate cannot meter the HTTP requests of a model, so if its client retries one, only the " +
        "last attempt is charged; turn off the client's retries (maxRetries: 0), or use a " +
        "supported API through the global fetch and import Haltgate before you create the client",
    );
  }

  private isModel(name: string): boolean {
    return name !== "" && (name.includes(this.model) || this.model.includes(name));
  }

  private release(): void {
    this.releaseSignal();
    announced.delete(this);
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

/** Returns the call that charges a request that had been sent before it was denied. */
export async function afterDenial(
  session: Session,
  model: string,
  { url, provider }: Pick<MeterOptions, "url" | "provider">,
  denial: Denied,
): Promise<ModelCall | undefined> {
  if (isCountedByProxy(session, url)) return undefined;
  try {
    return await adoptDenial(session.channel, model, provider, denial);
  } catch (error) {
    if (!(error instanceof Denied)) throw error;
    warn(`a request to ${model} was sent, but was NOT charged: ${error.message}`);
    return undefined;
  }
}

function isCountedByProxy(session: Session, url: string | undefined): boolean {
  const hasProxy = Boolean(process.env["HALTGATE_PROXY_URL"]) && !session.isPrivate;
  return hasProxy && (!url || isProxied(url));
}

async function authorize(session: Session, model: string, options: ModelCallOptions) {
  const deadline = performance.now() + MAX_RATE_LIMIT_WAIT_MS;
  while (true) {
    try {
      return await session.modelCall(model, options);
    } catch (error) {
      const delay = error instanceof Denied && isRateLimit(error) ? error.verdict?.retryAfterMs : 0;
      if (!delay || performance.now() + delay > deadline) throw error;
      await setTimeout(delay, undefined, { signal: options.signal });
    }
  }
}

function isRateLimit({ reason, verdict }: Denied): boolean {
  const isTemporary = verdict?.reasonClass === "temporary";
  return reason === "rate_exceeded" || (reason === "budget_exceeded" && isTemporary);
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

function isRejection(error: Json): boolean {
  return status(error) >= 400 && !TIMEOUT_STATUSES.includes(status(error));
}

function isLimitError(error: Json): boolean {
  return status(error) === 400 && LIMIT_ERROR.test(`${error["message"]}`);
}
