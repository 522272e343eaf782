/**
 * Redirects the requests of Node's `fetch` inside `undici`, below its interceptors and mocks.
 *
 * A program can have several copies of `undici`, so this module patches the classes of the
 * dispatchers that it sees. A request that gets past all of them fails before it is written.
 */

import "../before-undici.js";

import { subscribe } from "node:diagnostics_channel";
import undici, { Agent, type Dispatcher, EnvHttpProxyAgent, ProxyAgent } from "undici";

import { withoutMocks } from "../connections.js";
import { notMetered } from "../errors.js";
import { shared } from "../shared.js";
import { type ClientSettings, type Exchange, EXCHANGE_HEADER } from "./exchange.js";
import { findExchange, openExchanges } from "./exchange.js";
import { defaultCas, SDK_HEADER } from "./proxy.js";
import { guardSocketMock } from "./socket-mocks.js";

export const LOOPBACK = /^(localhost|127[.\d]+|\[::1\])$/;

const patched = shared("patchedDispatchers", () => new WeakSet<object>());
const agents = new Map<string, Dispatcher>();
// The `Agent` inside the `MockAgent` that a request has passed.
const mockAgents = shared("mockAgents", () => new WeakMap<Exchange, object>());

/** Prepares for a request with this option `dispatcher`. */
export function patchDispatchers(own: unknown): void {
  const globals = [1, 2].map((v) =>
    Reflect.get(globalThis, Symbol.for(`undici.globalDispatcher.${v}`)),
  );
  for (const each of [own, ...globals, Agent.prototype, ProxyAgent.prototype]) patch(each);
  shared("refusesUnknownDispatchers", () => subscribe("undici:request:create", refuse) ?? true);
}

/** Returns the dispatcher for a proxy. A central one can have a certificate of the cluster's CA. */
export function proxyDispatcher({ target }: Exchange, url: URL): Dispatcher {
  const ca = url.protocol === "https:" && target.session.channel.transport.connections.pem.ca;
  const isLocal = LOOPBACK.test(url.hostname);
  const key = `${isLocal} ${ca}`;
  if (!agents.has(key)) {
    const connect = ca ? { ca: [defaultCas(), ca] } : {};
    const common = { connect, allowH2: false };
    const remote = { ...common, requestTls: connect, httpProxy: "" };
    agents.set(key, isLocal ? new Agent(common) : new EnvHttpProxyAgent(remote));
  }
  return agents.get(key)!;
}

function patch(owner: any): void {
  if (typeof owner?.dispatch !== "function" || patched.has(owner)) return;
  patched.add(owner);
  patch(Object.getPrototypeOf(owner));
  for (const key of Reflect.ownKeys(owner)) {
    const { value } = Object.getOwnPropertyDescriptor(owner, key)!;
    patch(value);
    // `compose` keeps an earlier `dispatch`, which calls the method that has the symbol.
    const isDispatch = key === "dispatch" || String(key) === "Symbol(dispatch)";
    if (!isDispatch || !value || !Object.hasOwn(owner, "constructor")) continue;
    owner[key] = function (options: any, handler: any) {
      return divert(this, options, handler) || value.call(this, options, handler);
    };
  }
}

/** Returns whether the request goes to the proxy instead of `dispatcher`. */
function divert(dispatcher: object, options: any, handler: any): boolean {
  const { exchange, headers } = identify(options) ?? {};
  if (!exchange || !headers) return false;
  const client = field(dispatcher, "clients")?.get?.(String(options.origin));
  if ((client?.dispatcher ?? client)?.intercept) return !mockAgents.set(exchange, dispatcher);
  const settings = settingsOf(mockAgents.get(exchange) ?? dispatcher);
  if (!settings) return false;
  if (exchange.mock !== "declined" && headers.has(EXCHANGE_HEADER) && guardSocketMock()) {
    exchange.mock = "asked";
    return false;
  }
  // The interceptor `dns` puts an address into the origin, and moves the name to this header.
  const { protocol, host } = new URL(options.origin);
  const upstream = `${protocol}//${headers.get("host") ?? host}${options.path}`;
  // The `fetch` of undici 6 repeats a length that it was given.
  const length = headers.get("content-length");
  if (length) headers.set("content-length", length.split(",")[0]!);
  const send = (url: URL) => {
    const { headersTimeout, bodyTimeout } = { ...settings, ...options };
    const { method, body } = options;
    const address = { origin: url.origin, path: url.pathname + url.search };
    const request = {
      ...address,
      method,
      body,
      headers: Object.fromEntries(headers),
      headersTimeout,
      bodyTimeout,
    };
    // The wrapper converts the handlers of undici 6 and 7. It is read from the default export,
    // because Bun lacks the named export.
    const wrapper = new undici.Dispatcher1Wrapper(proxyDispatcher(exchange, url));
    withoutMocks(() => wrapper.dispatch(request, handler));
  };
  const fail = (error: unknown) =>
    handler.onResponseError ? handler.onResponseError(null, error) : handler.onError(error);
  exchange.redirect(upstream, headers, settings).then(send).catch(fail);
  return true;
}

/** Returns the settings of a `ProxyAgent` or an `Agent`. Other dispatchers only delegate. */
function settingsOf(dispatcher: object): ClientSettings | undefined {
  const proxy = field(dispatcher, "proxy agent options")?.uri;
  const agent = proxy ? field(dispatcher, "proxy agent") : dispatcher;
  if (!field(agent, "clients")?.get || !field(agent, "factory") || "disableNetConnect" in agent)
    return undefined;
  const { connect, tls, factory: _, ...options } = field(agent, "options");
  const proxyHeaders = field(dispatcher, "proxy headers");
  if (proxy)
    return { ...options, ...field(dispatcher, "request tls settings"), proxy, proxyHeaders };
  // A bundler can rename the default factory.
  const factory = !/connections\s*===\s*1|1\s*===\s*\S+connections/.test(field(agent, "factory"));
  return {
    ...options,
    ...tls,
    ...connect,
    connect: typeof connect === "function",
    factory,
    proxy: "",
  };
}

function refuse(event: unknown): void {
  const { request } = Object(event);
  const exchange = identify(request)?.exchange;
  if (!exchange || exchange.mock === "asked") return;
  exchange.failure = notMetered(
    "a request whose dispatcher is not an Agent or a ProxyAgent in the client's fetchOptions",
  );
  request.onConnect = request.onRequestStart = () => {
    throw exchange.failure;
  };
}

function identify({ method, origin, path, headers: given }: any = {}) {
  if (openExchanges.size === 0) return undefined;
  const list = (given?.[Symbol.iterator] ? [...given] : Object.entries(given ?? {})).flat();
  if (list.includes(SDK_HEADER)) return undefined;
  const id = list.find((_, index) => list[index - 1] === EXCHANGE_HEADER);
  const exchange = findExchange(method, String(origin).replace(/\/$/, "") + path, id);
  if (!exchange) return undefined;
  const headers = new Headers();
  for (let index = 0; index < list.length; index += 2) headers.append(list[index], list[index + 1]);
  return { exchange, headers };
}

/** Returns a private field. Each copy of `undici` has its own symbols. */
export function field(owner: any, name: string): any {
  return owner[Object.getOwnPropertySymbols(owner).find((key) => key.description === name)!];
}
