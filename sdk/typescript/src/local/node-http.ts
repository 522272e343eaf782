/**
 * Sends the model requests of Node's HTTP modules, which the AWS SDK and axios use, to the proxy.
 *
 * A *diverted* request is connected to a server in memory, so the application keeps Node's own
 * request and response objects, with the original URL. That server relays the request.
 */

import { AsyncResource } from "node:async_hooks";
import type { EventEmitter } from "node:events";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import { syncBuiltinESMExports } from "node:module";
import type { Socket } from "node:net";
import stream, { type Duplex } from "node:stream";
import { buffer } from "node:stream/consumers";

import { withoutMocks } from "../connections.js";
import { notMetered } from "../errors.js";
import { field, proxyDispatcher } from "../models/dispatcher.js";
import {
  type ClientSettings,
  Exchange,
  EXCHANGE_HEADER,
  findExchange,
  openExchanges,
} from "../models/exchange.js";
import { configuredUrl, SDK_HEADER } from "../models/proxy.js";
import { isUnder, providerOfHost } from "../models/routes.js";
import { guardSocketMock, PASSED_BY_MOCK } from "../models/socket-mocks.js";
import { findTarget, type Target } from "../models/target.js";
import { IS_NODE, shared } from "../shared.js";
import { current } from "./current.js";

/** A request to divert. It already has an exchange if it comes from a package like node-fetch. */
type Selection = { url: string; target: Target; exchange: Exchange | undefined };

const MODEL_CLIENT = /x-stainless-lang|x-goog-api-client|ai-sdk\//i;
const CONNECTION_HEADER = /^(:.*|connection|keep-alive|transfer-encoding|expect)$/;
const STATUSES_WITHOUT_BODY = [204, 205, 304];

/** The HTTP/1 requests that cannot reach a provider directly. */
export const diverted = shared("divertedRequests", () => new WeakSet<http.ClientRequest>());

/** Diverts the model requests of every `http.Agent`, and of the HTTP/2 sessions that open later. */
export function divertNodeHttp(): void {
  shared("divertsNodeHttp", () => [divertHttp1(), divertHttp2()]);
}

/** Warns if a request that is being sent directly is for a model. */
export function warnIfUnmetered(method: string, address: string, headers: string): void {
  const { target, exchange } =
    (!headers.includes(SDK_HEADER) && recognize(method, address, headers)) || {};
  if (!target || exchange || target.step || target.isFree) return;
  if (isUnder(address, configuredUrl()) && !target.session.isPrivate) return;
  const advice = headers.includes("aws-sdk-js")
    ? "Give the client the option requestHandler: new FetchHttpHandler()."
    : "Its client has its own fetch or proxy agent, or was created before haltgate was imported. " +
      "Import haltgate first, or use haltgate.currentSession().wrap(client).";
  current.root?.runtime.warnOnce(
    `a request to ${target.url.origin} was NOT metered, so the budget and the kill switch do not ` +
      `apply to it. ${advice}`,
  );
}

function select(method: string, url: string, headers: object): Selection | undefined {
  // Other runtimes implement these modules differently.
  return IS_NODE
    ? recognize(method, url, headers)
    : void warnIfUnmetered(method, url, JSON.stringify(headers));
}

/** Recognizes a model request without its body. */
function recognize(method: string, url: string, headers: any): Selection | undefined {
  const exchange = findExchange(method, url, headers[EXCHANGE_HEADER]?.toString());
  const text = () => JSON.stringify(headers);
  const target = exchange?.target ?? findTarget(method, url, text);
  const isCertain =
    target &&
    (exchange ||
      !target.isGuess ||
      providerOfHost(target.url.hostname) ||
      MODEL_CLIENT.test(text()));
  return isCertain ? { url, target, exchange } : undefined;
}

/** Returns the URL of a request. The path of a request to a proxy is already a whole URL. */
export function urlOf(request: http.ClientRequest): string {
  const { protocol, host, path } = request;
  return path.startsWith("/") ? `${protocol}//${request.getHeader("host") ?? host}${path}` : path;
}

function divertHttp1(): void {
  const prototype = http.Agent.prototype as http.Agent & { addRequest: Function };
  prototype.addRequest = new Proxy(prototype.addRequest, {
    apply(addRequest, agent, args: [http.ClientRequest, http.RequestOptions]) {
      const [request, options] = args;
      const selection = select(request.method, urlOf(request), request.getHeaders());
      if (selection) diverted.add(request);
      if (!selection || leaveToMock(request, agent, selection))
        return Reflect.apply(addRequest, agent, args);
      const fail = (error: Error) => (Reflect.get(request, "res") ?? request).destroy(error);
      const settings = () => agentSettings(agent, request, options);
      const socket = serve(http.createServer(), selection, settings, fail);
      request.on("close", () => socket.destroy());
      request.onSocket(asSocket(socket).setTimeout(options.timeout ?? 0));
    },
  });
  // A client's own `fetch` can use an agent that does not inherit from `http.Agent`.
  const { onSocket } = http.ClientRequest.prototype;
  http.ClientRequest.prototype.onSocket = function (...args) {
    const exchange =
      !diverted.has(this) && openExchanges.get(String(this.getHeader(EXCHANGE_HEADER)));
    if (exchange) this.destroy((exchange.failure = notMetered("a request with a custom agent")));
    onSocket.apply(this, args);
  };
}

function divertHttp2(): void {
  http2.connect = new Proxy(http2.connect, {
    apply(connect, owner, args) {
      const session: http2.ClientHttp2Session = Reflect.apply(connect, owner, args);
      const request = session.request.bind(session);
      const origin = URL.canParse(args[0]) ? new URL(args[0]).origin : "";
      session.request = (given, options) => {
        // `undici` gives its sessions this field. Its requests are handled in `dispatcher.ts`.
        if (field(session, "client")) return request(given, options);
        const { ":method": method = "GET", ":path": path = "" } = Object(given);
        const selection = select(String(method), origin + path, { ...given });
        if (!selection) return request(given, options);
        const settings = async () => ({ ...args[1], proxy: "" });
        const socket = serve(http2.createServer(), selection, settings, (error) =>
          local.destroy(error),
        );
        // The request receives the errors of its session too.
        const connection = connect(origin, { createConnection: () => socket }).on(
          "error",
          () => {},
        );
        const local: http2.ClientHttp2Stream = connection.request(given, options);
        return local.on("close", () => connection.destroy());
      };
      return session;
    },
  });
  syncBuiltinESMExports();
}

/** Returns whether msw or nock will see the request, and makes it fail if they pass it on. */
function leaveToMock(request: http.ClientRequest, agent: any, { exchange, target }: Selection) {
  if ("customAgent" in agent && agent.onRequest) {
    // msw 2 and nock 14 give each request an agent whose socket has this method.
    const passthrough = () => request.destroy(notMetered(PASSED_BY_MOCK));
    request.prependListener("socket", (socket) => Object.assign(socket, { passthrough }));
  } else if (exchange?.mock === "declined" || !guardSocketMock()) return false;
  else request.setHeader(EXCHANGE_HEADER, exchange?.id ?? "none");
  if (target.step) target.step.isMocked = true;
  return true;
}

async function agentSettings(
  agent: any,
  request: http.ClientRequest,
  options: http.RequestOptions,
) {
  const settings = { ...options, ...agent.options, proxy: "" };
  // Node.js derives this field from the agent's option `proxyEnv`.
  const config = field(agent, "kProxyConfig");
  if (config?.shouldUseProxy(options.host, options.port)) {
    const proxyHeaders = config.auth && { "proxy-authorization": config.auth };
    return { ...settings, proxy: config.href, proxyHeaders };
  }
  if (!request.path.startsWith("/")) {
    const value = request.getHeader("proxy-authorization");
    const proxy = `${request.protocol}//${options.host}:${options.port}`;
    return { ...settings, proxy, proxyHeaders: value && { "proxy-authorization": value } };
  }
  // These are the members of the packages proxy-agent, https-proxy-agent and hpagent.
  const proxy = (await agent.getProxyForUrl?.(urlOf(request), request)) ?? agent.proxy?.href;
  if (proxy !== undefined) return { ...settings, proxy, proxyHeaders: agent.proxyHeaders };
  // The package agentkeepalive replaces the method only to count sockets.
  const isPlain = [http, https].some(
    ({ Agent }) => Object(Agent.prototype).createConnection === agent.createConnection,
  );
  return { ...settings, createConnection: !isPlain && !("createSocketCount" in agent) };
}

function asSocket(socket: Duplex): Socket {
  let timer: NodeJS.Timeout | undefined;
  for (const name of ["setKeepAlive", "setNoDelay", "ref", "unref"]) {
    Reflect.set(socket, name, () => socket);
  }
  Reflect.set(socket, "setTimeout", (timeout: number, listener?: () => void) => {
    clearTimeout(timer);
    timer = timeout ? setTimeout(() => socket.emit("timeout"), timeout).unref() : undefined;
    return listener && timeout ? socket.once("timeout", listener) : socket;
  });
  return socket.on("data", () => timer?.refresh()).on("close", () => clearTimeout(timer)) as Socket;
}

/** Returns a connection to `server`, which relays one request in the context of the caller. */
function serve(
  server: EventEmitter,
  selection: Selection,
  settings: () => Promise<ClientSettings>,
  fail: (error: Error) => void,
): Duplex {
  const [[near, far], closed] = [stream.duplexPair(), new AbortController()];
  near.on("close", () => {
    closed.abort();
    far.destroy();
  });
  const { signal } = closed;
  const exchange = selection.exchange ?? new Exchange(selection.target, signal);
  const relay = async (request: http.IncomingMessage, reply: http.ServerResponse) => {
    const [body, headers] = [await buffer(request), toHeaders(request.headers)];
    const send = async () => {
      const url = await exchange.redirect(selection.url, headers, await settings());
      const address = {
        origin: url.origin,
        path: url.pathname + url.search,
        method: request.method!,
      };
      const options = { ...address, headers, body, signal, headersTimeout: 0, bodyTimeout: 0 };
      const answer = await withoutMocks(() => proxyDispatcher(exchange, url).request(options));
      const content = STATUSES_WITHOUT_BODY.includes(answer.statusCode) ? null : answer.body;
      return new Response(content, {
        status: answer.statusCode,
        headers: toHeaders(answer.headers),
      });
    };
    const response = await (selection.exchange ? send() : exchange.run(send));
    for (const [name, value] of response.headers) reply.appendHeader(name, value);
    reply.statusCode = response.status;
    reply.flushHeaders();
    for await (const chunk of response.body ?? []) reply.write(chunk);
    reply.end();
  };
  const onRequest: typeof relay = (...args) =>
    relay(...args).catch((error) => void (signal.aborted || fail(error.cause ?? error)));
  server.on("request", AsyncResource.bind(onRequest)).emit("connection", far);
  return near;
}

function toHeaders(fields: Record<string, string | string[] | undefined>): Headers {
  const headers = new Headers();
  for (const [name, values = []] of Object.entries(fields)) {
    if (CONNECTION_HEADER.test(name)) continue;
    for (const value of [values].flat()) headers.append(name, value);
  }
  return headers;
}
