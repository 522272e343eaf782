/**
 * Passes requests of Node's HTTP modules, which the AWS SDK and axios use, through a metered `fetch`.
 *
 * A *diverted* request is connected to a server in memory, so the application keeps Node's own
 * request and response objects. That server sends the request on with the application's agent or
 * HTTP/2 session, whose proxy and TLS settings therefore still apply.
 */

import { AsyncResource } from "node:async_hooks";
import { errorMonitor, type EventEmitter, once } from "node:events";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import { syncBuiltinESMExports } from "node:module";
import type { Socket } from "node:net";
import stream, { type Duplex, PassThrough, pipeline, Readable, type Writable } from "node:stream";

import { throwIfDenied } from "../models/fetch.js";
import type { Fetch } from "../models/http-request.js";
import { withOwner } from "../models/owner.js";

type Meter = (inner: Fetch) => Fetch;

/** Returns the metering of a request, or `undefined` if it is not to be diverted. */
export type Selector = (method: string, url: string, headers: string) => Meter | undefined;

/** The parts of a diverted request that depend on the version of HTTP. */
interface Diversion {
  url: string;
  /** Starts the request to the provider. */
  open(headers: Record<string, string>, signal: AbortSignal): Writable;
  /** Makes the application's request fail. */
  fail(error: Error): void;
}

const CONNECTION_HEADER = /^(:.*|connection|keep-alive|transfer-encoding|expect)$/;
const STATUSES_WITHOUT_BODY = [204, 205, 304];

/** The HTTP/1 requests that have been diverted, and those that were sent in their place. */
export const diverted = new WeakSet<http.ClientRequest>();

/** Diverts the selected requests of every agent that inherits from `http.Agent`. */
export function divertHttp1(select: Selector): void {
  const prototype = http.Agent.prototype as http.Agent & { addRequest: Function };
  prototype.addRequest = new Proxy(prototype.addRequest, {
    apply(addRequest, agent: http.Agent, args: [http.ClientRequest, http.RequestOptions]) {
      const [request, options] = args;
      const meter = select(request.method, urlOf(request), JSON.stringify(request.getHeaders()));
      if (!meter) return Reflect.apply(addRequest, agent, args);
      diverted.add(request);
      request.onSocket(http1Socket(request, { ...options, agent }, meter));
    },
  });
}

/** Diverts the selected requests of the HTTP/2 sessions that are opened from now on. */
export function divertHttp2(select: Selector): void {
  http2.connect = new Proxy(http2.connect, {
    apply(connect, owner, args) {
      const session: http2.ClientHttp2Session = Reflect.apply(connect, owner, args);
      const request = session.request.bind(session);
      const origin = URL.canParse(args[0]) ? new URL(args[0]).origin : "";
      let failure: Error | undefined;
      session.on(errorMonitor, (error: Error) => (failure = error));
      session.request = (given, options) => {
        const { ":method": method = "GET", ":path": path = "" } = { ...given };
        const url = origin + path;
        const meter = select(String(method), url, JSON.stringify({ ...given }));
        if (!meter) return request(given, options);
        const pseudoHeaders = Object.entries(given!).filter(([name]) => name.startsWith(":"));
        const socket = serve(http2.createServer(), meter, {
          url,
          open(headers, signal) {
            if (failure) throw failure;
            return request({ ...Object.fromEntries(pseudoHeaders), ...headers }, { signal });
          },
          fail: (error) => local.destroy(error),
        });
        // The request receives the errors of its session too.
        const connection = connect(origin, { createConnection: () => socket }).on("error", ignore);
        const local = connection.request(given, options);
        return local.on("close", () => connection.destroy());
      };
      return session;
    },
  });
  syncBuiltinESMExports();
}

/** Returns the URL of a request. The path of a request to a proxy is already a whole URL. */
export function urlOf(request: http.ClientRequest): string {
  const { protocol, host, path } = request;
  return path.startsWith("/") ? `${protocol}//${request.getHeader("host") ?? host}${path}` : path;
}

function http1Socket(request: http.ClientRequest, options: http.RequestOptions, meter: Meter) {
  let sent: http.ClientRequest | undefined;
  const socket: Duplex = serve(http.createServer(), meter, {
    url: urlOf(request),
    open(headers, signal) {
      const { protocol, path } = request;
      sent = (protocol === "https:" ? https : http).request({ ...options, path, headers, signal });
      diverted.add(sent);
      return sent.on("timeout", () => socket.emit("timeout"));
    },
    fail: (error) => (Reflect.get(request, "res") ?? request).destroy(error),
  });
  request.on("close", () => socket.destroy());
  for (const name of ["setKeepAlive", "setNoDelay", "ref", "unref"]) {
    Reflect.set(socket, name, () => socket);
  }
  const setTimeout = (timeout: number, listener?: () => void) => {
    options.timeout = timeout;
    sent?.setTimeout(timeout);
    return listener && timeout ? socket.once("timeout", listener) : socket;
  };
  return Object.assign(socket, { setTimeout }) as Socket;
}

/** Returns a connection to `server`, which relays one request in the context of the caller. */
function serve(server: EventEmitter, meter: Meter, diversion: Diversion): Duplex {
  const [near, far] = stream.duplexPair();
  const closed = new AbortController();
  near.on("close", () => {
    closed.abort();
    far.destroy();
  });
  const fetch = meter((_, init) => withOwner(undefined, () => send(diversion, init!)));
  const relay = async (request: http.IncomingMessage, reply: http.ServerResponse) => {
    try {
      const init = { method: request.method!, headers: toHeaders(request.headers), body: request };
      const response = await fetch(diversion.url, { ...init, signal: closed.signal });
      throwIfDenied(response);
      for (const [name, value] of response.headers) reply.appendHeader(name, value);
      reply.statusCode = response.status;
      reply.flushHeaders();
      for await (const chunk of response.body ?? []) reply.write(chunk);
      reply.end();
    } catch (error) {
      if (!closed.signal.aborted) diversion.fail(error as Error);
    }
  };
  server.on("request", AsyncResource.bind(relay)).emit("connection", far);
  return near;
}

async function send(diversion: Diversion, init: RequestInit): Promise<Response> {
  const headers = Object.fromEntries(new Headers(init.headers));
  // Unlike `fetch`, these modules do not decompress a response.
  if (headers["accept-encoding"]) headers["accept-encoding"] = "identity";
  const request = diversion.open(headers, init.signal!).on("error", ignore);
  if (init.body instanceof Readable) init.body.pipe(request);
  else request.end(init.body);
  const [head] = await Promise.race([once(request, "response"), once(request, "close")]);
  if (!head) throw new Error("the provider closed the request without a response");
  // In HTTP/2, the event has only the headers, and the request is also the response's body.
  const [status, fields, body] =
    request instanceof Readable
      ? [head[":status"], head, request]
      : [head.statusCode, head.headers, head];
  // Node.js 24 can discard the body of an HTTP/2 response that is not read at once.
  const content = pipeline(body, new PassThrough(), ignore);
  const hasBody = !STATUSES_WITHOUT_BODY.includes(status);
  return new Response(hasBody ? content : null, { status, headers: toHeaders(fields) });
}

function toHeaders(fields: http.IncomingHttpHeaders): Headers {
  const headers = new Headers();
  for (const [name, values = []] of Object.entries(fields)) {
    if (CONNECTION_HEADER.test(name)) continue;
    for (const value of [values].flat()) headers.append(name, value);
  }
  return headers;
}

function ignore(): void {}
