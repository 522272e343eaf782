/**
 * A `fetch` function that meters each request to a model as a model call.
 *
 * Every method of the providers' SDKs and of the frameworks, and every retry, ends in `fetch`, so
 * metering there covers them all.
 */

import { Denied, stoppedError } from "../errors.js";
import { current } from "../local/current.js";
import { shared } from "../shared.js";
import { finishInBackground } from "./background.js";
import { type ModelCall, warnOnce } from "./call.js";
import { TIMEOUT_STATUSES } from "./constants.js";
import { type Fetch, HttpRequest } from "./http-request.js";
import { asList, object, parseObject, text } from "./json.js";
import { type AdapterRequest, announced, currentOwner, type MeteringSession } from "./owner.js";
import { withOwner } from "./owner.js";
import type { ProviderData } from "./provider-data.js";
import { ModelRequest, notMetered } from "./request.js";
import { ResponseMeter } from "./response.js";
import { type Endpoint, namedProvider, providerOfHost, route } from "./routes.js";
import { isChargedByRun, isIntercepted, isProxied, proxiedProvider } from "./run-proxy.js";
import { meteredStream } from "./stream.js";

export interface MeteredFetchOptions {
  /** The name of the subagent that makes the requests. */
  subagent?: string | undefined;
  /** The provider of all requests, if their host does not show it. */
  provider?: ProviderData | undefined;
  /**
   * Whether the function also sends the program's other requests, as the global `fetch` does. It
   * passes those on unchanged.
   */
  isShared?: boolean | undefined;
  /** Whether the requests come from Node's HTTP modules. See `local/node-http.ts`. */
  isDiverted?: boolean | undefined;
}

// The providers' SDKs identify themselves with these headers.
export const SDK_HEADERS = ["x-stainless-lang", "x-goog-api-client"];
const SDK_USER_AGENT = /(OpenAI|Anthropic)\w*\/JS |google-genai-sdk\/|api\/bedrock-runtime/;
// On an unknown host, only a model API has the first paths, and many other APIs have the second.
const DISTINCTIVE_PATH = /\/openai\/deployments\/|:\w+Contents?$|\/converse(-stream)?$/;
const COMMON_PATH = /(?<!\/v1|\/chat)\/completions$|(?<!\/v1)\/messages$/;
// After these errors, the provider has not received the request.
const UNSENT_SYSCALLS = ["connect", "getaddrinfo"];
const UNSENT_CODES =
  /^(UND_ERR_CONNECT_TIMEOUT|UND_ERR_INVALID_ARG|ERR_HTTP2_(INVALID|GOAWAY)_SESSION|UNABLE_TO_.*|.*CERT.*)$/;
// This is how often a request is repeated with a lower output limit.
const MAX_LOWERED_LIMITS = 3;

const denials = shared("deniedResponses", () => new WeakMap<object, Denied>());

/** The replacements of the global `fetch`, which meter the requests of adapters too. */
export const globalFetches = shared("globalFetches", () => new WeakSet<object>());

/**
 * Returns a `fetch` function that meters model requests and sends them through `inner`.
 *
 * @param getSession Returns the session of a request, or `undefined` if it is not to be metered.
 */
export function meteredFetch(
  inner: Fetch,
  getSession: () => MeteringSession | undefined,
  options: MeteredFetchOptions = {},
): Fetch {
  return (...args) => {
    const [session, owner] = [getSession(), currentOwner()];
    if (owner ? !owner.adapter : !session && announced.size === 0) return inner(...args);
    return new MeteredRequest(inner, args, session, owner?.adapter, options).send();
  };
}

/** Throws the denial that a response of `meteredFetch` carries, if there is one. */
export function throwIfDenied(response: object): void {
  const denial = denials.get(response);
  if (denial) throw denial;
}

/** One call of a metered `fetch`. */
class MeteredRequest {
  #http!: HttpRequest;

  constructor(
    private readonly inner: Fetch,
    private readonly args: Parameters<Fetch>,
    private readonly session: MeteringSession | undefined,
    private adapter: AdapterRequest | undefined,
    private readonly options: MeteredFetchOptions,
  ) {
    if (!this.#accepts(adapter)) this.adapter = undefined;
  }

  async send(): Promise<Response> {
    const http = (this.#http = new HttpRequest(...this.args));
    try {
      const found = await this.#classify();
      // Another metered `fetch` further down may know more about this request.
      if (found === "free") return await this.inner.call(undefined, http.input, http.init);
      return await this.#meter(found);
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      this.adapter?.onDenied(error);
      // LangChain repeats every request whose error lacks this mark.
      const retryable = { value: false, configurable: true };
      Object.defineProperty(error, Symbol.for("langchain.errors.retryable"), retryable);
      if (SDK_HEADERS.some((name) => http.headers.has(name))) return deniedResponse(error);
      throw error;
    }
  }

  /** A client that was wrapped for another session than the adapter's keeps that session's limits. */
  #accepts(adapter: AdapterRequest | undefined): boolean {
    return this.options.isShared || adapter?.session === this.session;
  }

  /** Returns the route of the request. Every request that is not for a model counts as free. */
  async #classify() {
    const { method, url, headers, hasStream } = this.#http;
    const named =
      this.options.provider ??
      proxiedProvider(url.href) ??
      namedProvider(current.root?.runtime.providers ?? {}, url);
    // Google's SDK sends the contents of a file to a URL that the provider chooses.
    if (named === null || headers.has("x-goog-upload-command")) return "free";
    const found = route(method, url, named);
    if (found === "free" || !this.options.isShared || named) return found;
    const agent = `${headers.get("user-agent")} ${headers.get("x-amz-user-agent")}`;
    const provider = providerOfHost(url.hostname);
    // `local/metering.ts` warns about this request.
    if (found === "unsupported" && provider?.has_shared_hosts) return "free";
    if (SDK_USER_AGENT.test(agent) || (provider && !provider.has_shared_hosts)) return found;
    if (found === "unsupported" || COMMON_PATH.test(url.pathname)) return "free";
    if (DISTINCTIVE_PATH.test(url.pathname)) return found;
    // On an unknown host, a stream may be an upload that never ends.
    if (hasStream && !provider && !this.options.isDiverted) return "free";
    const body = await this.#http.read().catch(() => undefined);
    const fields = body?.form?.fields ?? parseObject(body?.text ?? "");
    return text(fields.model) || fields.anthropic_version ? found : "free";
  }

  async #meter(found: Endpoint | "unsupported"): Promise<Response> {
    const http = this.#http;
    const { method, url } = http;
    const body = found === "unsupported" ? undefined : await http.read();
    const model = found === "unsupported" ? "" : (found.model ?? parseObject(body!.text).model);
    for (const [adapter, isOwn] of this.adapter ? [] : announced) {
      if (!this.#accepts(adapter) || !isOwn(text(model), body?.text ?? "")) continue;
      announced.delete((this.adapter = adapter));
      break;
    }
    const session = this.adapter?.session ?? this.session;
    if (!session) return this.inner.call(undefined, http.input, http.init);
    current.hasPrices = true;
    await this.adapter?.handOver(text(model));

    const { isShared, isDiverted, subagent } = this.options;
    const isGlobal = (isShared && !isDiverted) || globalFetches.has(this.inner);
    const reachesProxy = isProxied(url.href) || (isGlobal && isIntercepted(url, http.init));
    if (reachesProxy && session.tags) http.addTags(session.tags);
    // A private node has other budgets than the proxy's, so there both must count the request.
    if (reachesProxy && (!session.isPrivate || found === "unsupported")) {
      if (session.halted) throw stoppedError(session.halted);
      return this.#forward(http.init);
    }
    if (found === "unsupported") throw notMetered(`the request ${method} ${url.pathname}`);
    const request = new ModelRequest(found, url.searchParams, body!, http.isSigned);
    request.readCloudOptions(url.pathname, http.headers);
    const options = { ...request.modelCallOptions(), subagent, signal: http.signal };
    for (const other of request.otherModels) await session.checkOtherModel(other, options);
    const call = await (this.adapter ?? session).modelCall(request.model, options);
    for (const warning of request.warnings) warnOnce(warning);
    const send = (abortSignal?: AbortSignal) =>
      this.#exchange(call, request, abortSignal, call.maxOutputTokens, MAX_LOWERED_LIMITS);
    // These two kinds of response are passed on while they arrive.
    if (!http.signal || request.isStreamed || request.api === "speech") return send(http.signal);
    return finishInBackground(send, http.signal, call, session);
  }

  /**
   * Sends a request that `call` has authorized, and reports the call when the response ends. If the
   * provider rejects the output limit, this tries up to `retries` lower ones under the same hold.
   */
  async #exchange(
    call: ModelCall,
    request: ModelRequest,
    abortSignal: AbortSignal | undefined,
    limit: number,
    retries: number,
  ): Promise<Response> {
    const [http, start] = [this.#http, performance.now()];
    const meter = new ResponseMeter(request, limit);
    const usage = (call.currentUsage = () => meter.usage(performance.now() - start));
    // A provider finishes and bills a request that is not streamed even if its connection closes, so
    // a halt lets such a request return its exact usage.
    const { signal, release } = anySignal([
      abortSignal,
      request.isStreamed ? call.signal : undefined,
    ]);
    let isSent = false;
    try {
      call.signal.throwIfAborted();
      http.signal?.throwIfAborted();
      const { forwardUnchanged, coveredInputTokens } = call.verdict;
      const body = request.limitedBody(forwardUnchanged ? undefined : limit, coveredInputTokens);
      isSent = true;
      const response = await this.#forward(http.changed(signal, body));
      if ([400, 422].includes(response.status) && retries > 0 && !forwardUnchanged) {
        isSent = false;
        const lower = request.limitAfterError(limit, await response.clone().text());
        if (lower) return await this.#exchange(call, request, abortSignal, lower, retries - 1);
      }
      if (TIMEOUT_STATUSES.includes(response.status) && !isChargedByRun(response)) {
        meter.isStream = request.isStreamed;
        await call.interrupted();
        release();
        return response;
      }
      if (!response.ok || isChargedByRun(response)) {
        await call.notStarted();
        return response;
      }
      const type = response.headers.get("content-type") ?? "";
      const isEvents = /event-?stream/.test(type) || (request.isStreamed && !type.includes("json"));
      if (isEvents && response.body) {
        meter.isStream = true;
        const format = request.endpoint.family === "bedrock" ? "aws" : "sse";
        // The application can abort a stream even if the request did not seem to ask for one.
        const stream = anySignal([signal, http.signal]);
        const events = meteredStream(response.body, format, call, meter, stream.signal, () => {
          stream.release();
          release();
        });
        return withBody(response, events);
      }
      // Audio has no usage, and the application may play it while it arrives.
      const content = request.api === "speech" ? undefined : await response.arrayBuffer();
      meter.readBody(new TextDecoder().decode(content));
      await call.done(usage());
      return content ? withBody(response, content.byteLength > 0 ? content : null) : response;
    } catch (error) {
      meter.isCanceled = signal.aborted;
      meter.isStream = request.isStreamed;
      await (!isSent || isUnsent(error) ? call.notStarted() : call.interrupted(error));
      release();
      throw signal.reason instanceof Denied ? signal.reason : error;
    } finally {
      if (!meter.isStream && request.api !== "speech") release();
    }
  }

  #forward(init: RequestInit | undefined): Promise<Response> {
    return withOwner(undefined, () => this.inner.call(undefined, this.#http.input, init));
  }
}

/**
 * Returns a response whose body fails with the denial.
 *
 * If `fetch` itself failed, an SDK would retry the request and then report a connection error.
 */
function deniedResponse(denial: Denied): Response {
  const body = new ReadableStream({ start: (controller) => controller.error(denial) });
  const response = new Response(body, { headers: { "content-type": "application/json" } });
  denials.set(response, denial);
  return response;
}

/** Returns a copy of a response with another body, which has already been decompressed. */
function withBody(response: Response, body: ReadableStream | ArrayBuffer | null): Response {
  const headers = new Headers(response.headers);
  for (const name of ["content-length", "content-encoding"]) headers.delete(name);
  const { status, statusText, url } = response;
  const copy = new Response(body, { status, statusText, headers });
  return Object.defineProperty(copy, "url", { value: url });
}

/** Works like `AbortSignal.any`, whose result Node 20 can garbage collect while it is in use. */
export function anySignal(signals: (AbortSignal | undefined)[]): {
  signal: AbortSignal;
  release: () => void;
} {
  const controller = new AbortController();
  const abort = () => controller.abort(signals.find((signal) => signal?.aborted)?.reason);
  for (const signal of signals) signal?.addEventListener("abort", abort);
  if (signals.some((signal) => signal?.aborted)) abort();
  const release = () => signals.forEach((signal) => signal?.removeEventListener("abort", abort));
  return { signal: controller.signal, release };
}

/** Returns whether an error of `fetch` shows that the provider has not received the request. */
export function isUnsent(error: unknown): boolean {
  const cause = object(object(error).cause ?? error);
  // A host with several addresses has an error for each one.
  const errors = asList(cause.errors ?? cause).map(object);
  return (
    errors.length > 0 &&
    errors.every(
      (each) => UNSENT_SYSCALLS.includes(text(each.syscall)) || UNSENT_CODES.test(text(each.code)),
    )
  );
}
