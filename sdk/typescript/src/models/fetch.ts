/**
 * A `fetch` function that sends each request to a model through the proxy.
 *
 * Every method of the providers' SDKs and of the frameworks, and every retry, ends in `fetch`.
 */

import { Denied, notMetered } from "../errors.js";
import { tryParse } from "../local/executable.js";
import { divertNodeHttp } from "../local/node-http.js";
import { IS_NODE, shared } from "../shared.js";
import { LOOPBACK, patchDispatchers } from "./dispatcher.js";
import { connectionError, copyResponse, Exchange, EXCHANGE_HEADER } from "./exchange.js";
import { findExchange } from "./exchange.js";
import { defaultCas } from "./proxy.js";
import { providerOfHost } from "./routes.js";
import { findTarget, type Payer, type Target } from "./target.js";

export type Fetch = typeof globalThis.fetch;
type Input = Parameters<Fetch>[0];

// The providers' SDKs identify themselves with these headers.
const SDK_HEADERS = ["x-stainless-lang", "x-goog-api-client"];
// This is the limit of the Fetch standard.
const MAX_REDIRECTS = 20;

const denials = shared("deniedResponses", () => new WeakMap<object, Denied>());
const lowestFetch = shared("lowestFetch", () => globalThis.fetch);
const isLowestMocked = Symbol.for("fetch-interceptor") in globalThis;
const denoClients = new Map<string, unknown>();

/** Returns a `fetch` function that calls `inner`. `wrapped` is set for a wrapped client. */
export function meteredFetch(inner: Fetch, wrapped?: Payer): Fetch {
  return (...args) => {
    const [input, init] = args;
    const request: Request | undefined = Object(input).url ? (input as Request) : undefined;
    const url = request?.url ?? String(input);
    const method = (init?.method ?? request?.method ?? "GET").toUpperCase();
    const given: any = init?.headers ?? request?.headers ?? {};
    const exchange = findExchange(
      method,
      url,
      given.get?.(EXCHANGE_HEADER) ?? given[EXCHANGE_HEADER],
    );
    if (exchange) return passDown(exchange, inner, input, init);
    const list = () => String(given[Symbol.iterator] ? [...given] : Object.entries(given));
    const target = findTarget(method, url, list, wrapped);
    return target ? meter(target, inner, input, init) : inner(...args);
  };
}

/** Throws the denial that a response of `meteredFetch` carries, if there is one. */
export function throwIfDenied(response: object): void {
  const denial = denials.get(response);
  if (denial) throw denial;
}

async function meter(target: Target, inner: Fetch, input: Input, given?: RequestInit) {
  const request: Partial<Request> = Object(input);
  // The options can be a `Request`, whose members a spread leaves out.
  let { body, redirect, headers = request.headers, signal = request.signal } = given ?? {};
  const isStream = Symbol.asyncIterator in Object(body);
  // On an unknown host, a stream may be an upload that never ends.
  if (isStream && target.isGuess && !providerOfHost(target.url.hostname))
    return inner(input, given);
  // The request may have to be repeated, and a stream can be read only once.
  if (isStream) body = await new Response(body).blob();
  else if (body == null && request.body) body = await request.clone!().blob();
  const content =
    typeof body === "string" || body instanceof FormData ? body : await new Response(body).text();
  target.model = () => modelOf(content);
  const init = { ...given, method: target.method, headers, body, signal, redirect };
  if (target.isGuess && !target.model()) return inner(input, isStream ? init : given);

  const exchange = new Exchange(target, signal ?? undefined);
  // A wrapper may rely on the type of the headers.
  if (Symbol.iterator in Object(headers))
    (init.headers = new Headers(headers)).set(EXCHANGE_HEADER, exchange.id);
  else init.headers = { ...(headers as object), [EXCHANGE_HEADER]: exchange.id };
  try {
    return await exchange.run(() => passDown(exchange, inner, input, init));
  } catch (error) {
    if (!(error instanceof Denied)) throw error;
    // LangChain repeats every request whose error lacks this mark.
    const retryable = { value: false, configurable: true };
    Object.defineProperty(error, Symbol.for("langchain.errors.retryable"), retryable);
    if (!SDK_HEADERS.some((name) => new Headers(headers).has(name))) throw error;
    // If `fetch` itself failed, an SDK would retry the request and then report a connection error.
    const failing = new ReadableStream({ start: (controller) => controller.error(error) });
    const response = new Response(failing, { headers: { "content-type": "application/json" } });
    denials.set(response, error);
    return response;
  }
}

function modelOf(body: string | FormData): unknown {
  if (typeof body !== "string") return body.get("model");
  const { model, anthropic_version } = Object(tryParse(body));
  return typeof model === "string"
    ? model
    : (anthropic_version ?? /name="model"\r\n\r\n(.+)/.exec(body)?.[1]);
}

function passDown(exchange: Exchange, inner: Fetch, input: Input, init?: RequestInit) {
  if (!IS_NODE)
    return inner === lowestFetch ? sendToProxy(exchange, input, init) : inner(input, init);
  patchDispatchers(init?.dispatcher);
  divertNodeHttp();
  if (inner !== lowestFetch || inner instanceof Function) return inner(input, init);
  // Under Jest, `fetch` and its default dispatcher belong to a global object that is out of reach.
  const dispatcher = Reflect.get(globalThis, Symbol.for("undici.globalDispatcher.2"));
  return (inner as Fetch)(input, { dispatcher, ...init });
}

/** Redirects a request on Bun, Deno or workerd, which have no layer below `fetch`. */
async function sendToProxy(exchange: Exchange, input: Input, init?: RequestInit) {
  if (isLowestMocked) throw notMetered("a request if msw or nock starts before it is imported");
  const request = new Request(input, init);
  const { proxy, tls, unix, client, timeout } = Object(init);
  const settings = {
    ...tls,
    unix,
    client,
    proxy: proxy === false ? "" : (proxy?.url ?? proxy),
    proxyHeaders: proxy?.headers,
  };
  const [{ method, signal }, headers] = [request, new Headers(request.headers)];
  const body = request.body && (await request.arrayBuffer());
  for (let upstream = request.url, count = 0; ; count++) {
    const url = await exchange.redirect(upstream, headers, settings);
    // `fetch` must not follow a redirect itself, because it would reveal the header with the key.
    const options = { method, headers, body, signal, timeout, redirect: "manual" } as const;
    const response = await lowestFetch(url.href, {
      ...options,
      ...proxyOptions(exchange, url),
    }).catch((error) => {
      signal.throwIfAborted();
      throw connectionError(`${error.cause ?? error}`.replaceAll(url.href, url.origin));
    });
    const location = [307, 308].includes(response.status) && response.headers.get("location");
    const next = location && new URL(location, upstream);
    const isFollowed =
      next && next.origin === new URL(upstream).origin && request.redirect === "follow";
    if (!isFollowed || count === MAX_REDIRECTS)
      return copyResponse(response, response.body, upstream);
    await response.body?.cancel();
    upstream = next.href;
  }
}

/** Makes Bun or Deno trust the cluster's CA, and ignore `HTTP_PROXY` for a local proxy. */
function proxyOptions({ target }: Exchange, url: URL): object {
  const ca = url.protocol === "https:" && target.session.channel.transport.connections.pem.ca;
  const isLocal = LOOPBACK.test(url.hostname) && url.protocol === "http:";
  if (process.versions.bun)
    return isLocal ? { proxy: false } : ca ? { tls: { ca: [defaultCas(), ca] } } : {};
  if (!process.versions.deno) return {};
  const proxy = { transport: "tcp", hostname: url.hostname, port: Number(url.port || 80) };
  const [key, options] = [url.origin + ca, isLocal ? { proxy } : { caCerts: ca ? [ca] : [] }];
  if (!denoClients.has(key))
    denoClients.set(key, Reflect.get(globalThis, "Deno").createHttpClient(options));
  return { client: denoClients.get(key) };
}
