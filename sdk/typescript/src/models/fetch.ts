/**
 * A `fetch` function that meters each request to a model as a model call.
 *
 * Every method of the providers' SDKs, and every retry, ends in `fetch`, so metering there covers
 * them all.
 */

import { AsyncLocalStorage } from "node:async_hooks";

import { Denied, stoppedError } from "../errors.js";
import { shared } from "../shared.js";
import {
  DEFAULT_OUTPUT_TOKENS,
  FALLBACK_OUTPUT_TOKENS,
  LIMIT_ERROR,
  type ModelCall,
  type ModelCallOptions,
} from "./call.js";
import { asList, object, parseObject, text } from "./json.js";
import { AZURE_DEPLOYMENT, findApi, isFree, ModelRequest, notMetered } from "./request.js";
import { ResponseMeter } from "./response.js";
import { meteredStream } from "./stream.js";

export type Fetch = typeof globalThis.fetch;

/** The members of `Session` that metering uses. */
export interface MeteringSession {
  readonly halted: string | undefined;
  modelCall(model: string, options: ModelCallOptions): Promise<ModelCall>;
}

export interface MeteredFetchOptions {
  /** The name of the subagent that makes the requests. */
  subagent?: string | undefined;
  /**
   * Whether the function also sends the program's other requests, as the global `fetch` does. It
   * then handles only requests to the five model APIs and those of the providers' SDKs, and passes
   * on all others unchanged.
   */
  isShared?: boolean | undefined;
}

// The providers' SDKs identify themselves with these headers.
export const SDK_HEADERS = ["x-stainless-lang", "x-goog-api-client"];
const SDK_USER_AGENT = /(OpenAI|Anthropic)\w*\/JS |google-genai-sdk\//;
// After these errors, the provider has not received the request.
const UNSENT_SYSCALLS = ["connect", "getaddrinfo"];
const UNSENT_CODES = /^(UND_ERR_CONNECT_TIMEOUT|UND_ERR_INVALID_ARG|UNABLE_TO_.*|.*CERT.*)$/;

/** Marks the requests that an adapter or an outer `meteredFetch` has a model call for. */
const enclosing = shared(
  "enclosingModelCall",
  () =>
    new AsyncLocalStorage<{
      session: MeteringSession | undefined;
      isActive: boolean;
    }>(),
);
const denials = shared("deniedResponses", () => new WeakMap<object, Denied>());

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
  return async (input, init) => {
    const session = getSession();
    const outer = enclosing.getStore();
    // A client that was wrapped for another session than the adapter's keeps that session's limits.
    const isCovered =
      outer?.isActive && (options.isShared || !outer.session || outer.session === session);
    if (!session || isCovered) return inner(input, init);
    const request = new HttpRequest(inner, input, init);
    if (options.isShared && !(await request.isForModel())) return inner(input, init);
    try {
      return await meter(session, request, options.subagent);
    } catch (error) {
      const isFromSdk = SDK_HEADERS.some((name) => request.headers.has(name));
      if (error instanceof Denied && isFromSdk) return deniedResponse(error);
      throw error;
    }
  };
}

/**
 * Calls `send`, whose requests `meteredFetch` then does not count against `session` again. Without
 * a session, it does not count them against any.
 */
export async function alreadyMetered<T>(
  session: MeteringSession | undefined,
  send: () => T | PromiseLike<T>,
): Promise<T> {
  const marker = { session, isActive: true };
  try {
    return await enclosing.run(marker, send);
  } finally {
    // The callbacks of a stream inherit this context, and can run tools that call a model.
    marker.isActive = false;
  }
}

/** Returns whether a request that is sent now already has a model call. */
export function isBeingMetered(): boolean {
  return enclosing.getStore()?.isActive ?? false;
}

/** Throws the denial that a response of `meteredFetch` carries, if there is one. */
export function throwIfDenied(response: object): void {
  const denial = denials.get(response);
  if (denial) throw denial;
}

/** Returns whether a URL belongs to the proxy of `haltgate run`, which meters its own requests. */
export function isProxied(url: string): boolean {
  const proxy = process.env.HALTGATE_PROXY_URL?.replace(/\/+$/, "");
  return Boolean(proxy) && `${url}/`.startsWith(`${proxy}/`);
}

/**
 * Returns whether `haltgate run` has intercepted a request, which only the response shows, and has
 * charged it in the same cluster, and therefore to the same agent and organization.
 */
function isChargedByRun(response: Response): boolean {
  const { HALTGATE_PROXY_URL, HALTGATE_URL } = process.env;
  return Boolean(HALTGATE_PROXY_URL && HALTGATE_URL) && response.headers.has("x-haltgate-hold");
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

async function meter(
  session: MeteringSession,
  http: HttpRequest,
  subagent?: string,
): Promise<Response> {
  const { method, url } = http;
  // Google's SDK sends the contents of a file to a URL that the provider chooses.
  if (isFree(method, url.pathname) || http.headers.has("x-goog-upload-command")) return http.send();
  if (isProxied(url.href)) {
    // The proxy meters this request, but it does not know this session.
    if (session.halted) throw stoppedError(session.halted);
    return http.send();
  }
  const api = findApi(method, url.pathname);
  if (!api) throw notMetered(`the request ${method} ${url.pathname}`);
  const request = new ModelRequest(api, url, await http.text());
  const attempt = async (defaultLimit: number) => {
    const options = { ...request.modelCallOptions(defaultLimit), subagent, signal: http.signal };
    return exchange(await session.modelCall(request.model, options), request, http);
  };
  const response = await attempt(DEFAULT_OUTPUT_TOKENS);
  const hasRejectedDefaultLimit =
    response.status === 400 &&
    request.maxOutputTokens === undefined &&
    LIMIT_ERROR.test(await response.clone().text());
  return hasRejectedDefaultLimit ? attempt(FALLBACK_OUTPUT_TOKENS) : response;
}

/** Sends a request that `call` has authorized, and reports the call when the response ends. */
async function exchange(call: ModelCall, request: ModelRequest, http: HttpRequest) {
  const meter = new ResponseMeter(request, call.maxOutputTokens);
  call.currentUsage = () => meter.usage();
  // A provider finishes and bills a request that is not streamed even if its connection closes, so
  // a halt lets such a request return its exact usage.
  const { signal, release } = anySignal([
    http.signal,
    request.isStreamed ? call.signal : undefined,
  ]);
  let [isSent, isStreaming] = [false, false];
  try {
    call.signal.throwIfAborted();
    signal.throwIfAborted();
    const body = request.content(call.maxOutputTokens);
    isSent = true;
    const response = await http.send({ body, signal });
    if (!response.ok || isChargedByRun(response)) {
      await call.notStarted();
      return response;
    }
    const isJson = response.headers.get("content-type")?.includes("/json");
    if (request.isStreamed && !isJson && response.body) {
      const stream = meteredStream(response.body, call, meter, signal, release);
      isStreaming = true;
      return withBody(response, stream);
    }
    const content = await response.arrayBuffer();
    meter.readBody(new TextDecoder().decode(content));
    await call.done(meter.usage());
    return withBody(response, content.byteLength > 0 ? content : null);
  } catch (error) {
    await (!isSent || isUnsent(error) ? call.notStarted() : call.interrupted(error));
    throw signal.reason instanceof Denied ? signal.reason : error;
  } finally {
    if (!isStreaming) release();
  }
}

/** The arguments of one call of `fetch`. */
class HttpRequest {
  readonly url: URL;
  readonly method: string;
  readonly headers: Headers;
  readonly signal: AbortSignal | undefined;
  readonly #fetch: Fetch;
  readonly #input: Parameters<Fetch>[0];
  readonly #init: RequestInit | undefined;
  readonly #request: Request | undefined;

  constructor(fetch: Fetch, input: Parameters<Fetch>[0], init: RequestInit | undefined) {
    this.#fetch = fetch;
    this.#input = input;
    this.#init = init;
    const request = typeof input === "object" && "url" in input ? input : undefined;
    this.#request = request;
    // Some implementations of `fetch` accept a relative URL.
    this.url = new URL(request?.url ?? String(input), "http://localhost");
    this.method = (init?.method ?? request?.method ?? "GET").toUpperCase();
    this.headers = new Headers(init?.headers ?? request?.headers);
    this.signal = init?.signal ?? request?.signal;
  }

  /** Returns whether this is a request to a model, and not to another API with a similar path. */
  async isForModel(): Promise<boolean> {
    if (SDK_USER_AGENT.test(this.headers.get("user-agent") ?? "")) return true;
    const api = findApi(this.method, this.url.pathname);
    if (!api) return false;
    if (api === "gemini" || AZURE_DEPLOYMENT.test(this.url.pathname)) return true;
    // A stream can be read only once, so it could not be passed on unchanged.
    if (Symbol.asyncIterator in object(this.#init?.body)) return false;
    return Boolean(text(parseObject(await this.text()).model));
  }

  async text(): Promise<string> {
    const body = this.#init?.body;
    if (typeof body === "string") return body;
    return (body == null && this.#request ? this.#request.clone() : new Response(body)).text();
  }

  /** Sends the request, either unchanged or with another body and signal. */
  send(changes?: { body: string; signal: AbortSignal }): Promise<Response> {
    let init = this.#init;
    if (changes) {
      const headers = new Headers(this.headers);
      // A field mask could remove the usage from Gemini's response.
      for (const name of ["content-length", "x-goog-fieldmask"]) headers.delete(name);
      init = { ...init, ...changes, headers };
    }
    const fetch = this.#fetch;
    return alreadyMetered(undefined, () => fetch(this.#input, init));
  }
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
