/**
 * Connections to the nodes: TLS, Unix sockets and proxies.
 *
 * No socket keeps the process alive, because an idle session always has an open event stream. A
 * request that a caller waits for keeps the process alive with its timer instead.
 *
 * This uses `undici`, because the global `fetch` has no option for a Unix socket, a private CA or a
 * client certificate. `undici` also reports when a request is written, so a slow handshake does not
 * use up the time that a node has to respond.
 */

import "./before-undici.js";

import { readFileSync } from "node:fs";
import { isIP, type Socket } from "node:net";
import { resolve } from "node:path";
import tls from "node:tls";
import { Agent, buildConnector, type Dispatcher, EnvHttpProxyAgent, fetch, Pool } from "undici";
import { ApiKey } from "./api-key.js";
import type { HaltgateOptions } from "./client-options.js";
import { warn } from "./errors.js";

// Without this limit, hundreds of simultaneous calls would each open a connection, and each call
// would be delayed by the TLS handshakes of all the others.
const MAX_CONNECTIONS = 32;
const HANDSHAKE_TIMEOUT_MS = 10_000;
const RELOAD_INTERVAL_MS = 1000;
// A node closes a connection that has been idle for 60 seconds.
const MAX_IDLE_MS = 55_000;
// A node sends `102 Processing` only if the client offers the second protocol.
const ALPN_PROTOCOLS = ["http/1.1", "haltgate-progress"];

/**
 * Matches a certificate name that has a SPIFFE ID other than a node's. The same CA issues
 * certificates to agents, so without this check an agent could impersonate the cluster.
 */
export const NOT_A_NODE = /URI:"?spiffe:\/\/(?![^/,]*\/node\/)/;

/** The address of one node. */
export interface Endpoint {
  /** The URL as the user wrote it. */
  url: string;
  origin: string;
  socketPath?: string;
}

/** One HTTP request. */
export interface HttpRequest {
  method: "GET" | "POST";
  path: string;
  /** The `Idempotency-Key` header, by which the cluster recognizes retries. */
  id?: string;
  body?: string;
  /** Whether the response can take long, so that it must not occupy a shared connection. */
  isLong?: boolean;
  /** The API key to send. The default is the current one. */
  apiKey?: string | undefined;
  /** Additional headers for this request. */
  headers?: Record<string, string>;
}

/** The connection pools of one client. */
export class Connections {
  readonly endpoints: Endpoint[];
  readonly hasCustomFetch: boolean;
  apiKey: ApiKey | undefined;
  /** The current contents of the certificate files. */
  pem: Record<string, string>;
  readonly sources: [name: string, pathOrPem: string][] = [];
  readonly #fetch: typeof globalThis.fetch;
  readonly #pools = new Map<string, Dispatcher>();
  #loadedAt = performance.now();

  constructor(options: HaltgateOptions) {
    const { endpoints = [], apiKey, apiKeyFile, cert } = options;
    this.endpoints = (typeof endpoints === "string" ? endpoints.split(",") : endpoints).map(parse);
    if (this.endpoints.length === 0) {
      throw new TypeError("no endpoints: pass at least one, such as https://haltgate.example:8443");
    }
    if (apiKey || apiKeyFile) {
      this.apiKey = new ApiKey(apiKey, apiKeyFile);
    } else if (!cert) {
      throw new TypeError(
        "no credentials: pass apiKey, apiKeyFile, or cert and key; " +
          "create an API key with `haltgate access api-key issue`",
      );
    } else if (this.endpoints.some((endpoint) => endpoint.socketPath)) {
      throw new TypeError("a unix:// endpoint requires apiKey, because it does not use TLS");
    }
    for (const [name, source] of Object.entries({
      ca: options.ca,
      cert,
      key: options.key ?? cert,
    })) {
      // The paths are absolute, because the process may change its directory before a reload.
      if (source) this.sources.push([name, isPem(source) ? source : resolve(source)]);
    }
    this.pem = this.#readPem();
    this.hasCustomFetch = options.fetch !== undefined;
    this.#fetch = options.fetch ?? (fetch as unknown as typeof globalThis.fetch);
  }

  /** Returns the headers that every request has. */
  headers(apiKey = this.apiKey?.current()): Record<string, string> {
    const headers = { "content-type": "application/json" };
    return apiKey ? { ...headers, authorization: `Bearer ${apiKey}` } : headers;
  }

  /**
   * Sends a request once. `onSend` is called when a connection is ready for it, and `onInterim` for
   * each 1xx response, except on Bun or with a custom `fetch`.
   */
  fetch(
    endpoint: Endpoint,
    request: HttpRequest,
    signal: AbortSignal,
    onSend = () => {},
    onInterim = () => {},
  ) {
    const headers = { ...this.headers(request.apiKey), ...request.headers };
    if (request.id) headers["idempotency-key"] = request.id;
    const { method, body } = request;
    // A redirect is never followed. Cloudflare Workers do not support the value `error`.
    const init = { method, body, headers, signal, redirect: "manual" };
    const send = (options: object) =>
      this.#fetch.call(undefined, endpoint.origin + request.path, {
        ...init,
        ...options,
      } as object);
    this.#reload();
    if (process.versions.bun) {
      // Bun replaces `undici` with its own `fetch`, which has options instead of a dispatcher.
      onSend();
      return send({ unix: endpoint.socketPath, tls: this.#tlsOptions() });
    }
    let dispatcher = this.#pool(endpoint, request.isLong ?? false);
    if (this.hasCustomFetch) {
      onSend();
    } else {
      dispatcher = dispatcher.compose((dispatch) => (options, handler) => {
        const start = handler.onRequestStart?.bind(handler);
        handler.onRequestStart = (controller, context) => {
          if (!signal.aborted) onSend();
          start?.(controller, context);
        };
        const respond = handler.onResponseStart?.bind(handler);
        handler.onResponseStart = (controller, status, ...rest) => {
          if (status >= 200) respond?.(controller, status, ...rest);
          else if (!signal.aborted) onInterim();
        };
        return dispatch(options, handler);
      });
    }
    return send({ dispatcher });
  }

  /** Closes each connection as soon as it is idle. Later requests open new ones. */
  close(): void {
    for (const pool of this.#pools.values()) pool.close().catch(() => {});
    this.#pools.clear();
  }

  #pool({ url, socketPath }: Endpoint, isLong: boolean): Dispatcher {
    const name = `${isLong} ${url}`;
    let pool = this.#pools.get(name);
    if (!pool) {
      const secure = { ...this.#tlsOptions(), ALPNProtocols: ALPN_PROTOCOLS };
      const factory = (origin: string | URL, options: Pool.Options) => {
        const connect = withoutKeepingAlive(
          typeof options.connect === "function" ? options.connect : buildConnector({ socketPath }),
        );
        return new Pool(origin, {
          // With HTTP/2, the pool opens no second connection until the first handshake has ended.
          allowH2: false,
          connections: isLong ? null : MAX_CONNECTIONS,
          keepAliveTimeout: MAX_IDLE_MS,
          connect: socketPath ? connect : withTls(connect, secure),
        });
      };
      // For a SOCKS proxy, undici ignores `factory` and uses `requestTls`.
      pool = socketPath
        ? new Agent({ factory })
        : new EnvHttpProxyAgent({ factory, httpProxy: "", requestTls: secure });
      this.#pools.set(name, pool);
    }
    return pool;
  }

  #tlsOptions() {
    return {
      ...this.pem,
      minVersion: "TLSv1.3",
      rejectUnauthorized: true,
      checkServerIdentity,
    } as const;
  }

  /** Switches to renewed certificates. */
  #reload(): void {
    if (performance.now() < this.#loadedAt + RELOAD_INTERVAL_MS) return;
    this.#loadedAt = performance.now();
    try {
      const pem = this.#readPem();
      if (pem !== this.pem) this.close();
      this.pem = pem;
    } catch (error) {
      // A renewal replaces the certificate and the key one after the other.
      warn(`cannot load the changed TLS files, so the old ones stay in use: ${error}`);
    }
  }

  /** Reads and validates the certificates. Returns `this.pem` itself if they have not changed. */
  #readPem(): Record<string, string> {
    const pem: Record<string, string> = {};
    for (const [name, source] of this.sources) {
      pem[name] = isPem(source) ? source : readFileSync(source, "utf8");
      if (!isPem(pem[name])) throw new TypeError(`invalid ${name}: ${source} is not a PEM file`);
    }
    if (JSON.stringify(pem) === JSON.stringify(this.pem)) return this.pem;
    if (pem.cert) tls.createSecureContext(pem);
    return pem;
  }
}

function parse(text: string): Endpoint {
  const url = text.trim();
  if (/^unix:\/\/\/[^/]/.test(url)) {
    return { url, origin: "http://localhost", socketPath: url.slice("unix://".length) };
  }
  const parts = URL.canParse(url) ? new URL(url) : undefined;
  if (parts?.protocol !== "https:" || parts.href !== `${parts.origin}/`) {
    throw new TypeError(`invalid endpoint "${url}": expected https://HOST:PORT or unix:///PATH`);
  }
  return { url, origin: parts.origin };
}

export function isPem(text: string): boolean {
  return text.includes("-----BEGIN ");
}

function checkServerIdentity(host: string, certificate: tls.PeerCertificate): Error | undefined {
  const names = certificate.subjectaltname ?? "";
  if (NOT_A_NODE.test(names)) return new Error(`the server is not a Haltgate node: it is ${names}`);
  return tls.checkServerIdentity(host, certificate);
}

/** Adds TLS to a connector's plain socket, because undici's own TLS overrides `ALPNProtocols`. */
function withTls(
  connect: buildConnector.connector,
  secure: tls.ConnectionOptions,
): buildConnector.connector {
  return (options, callback) => {
    const { hostname, port } = options;
    const defaultPort = port ? {} : { host: `${options.host}:443`, port: "443" };
    const handshake = async (plain: Socket) => {
      const servername = isIP(hostname) ? undefined : hostname;
      // This passes no `session`, because Node does not check the identity of a resumed one.
      const socket = tls.connect({ ...secure, socket: plain, host: hostname, servername });
      keepUnreferenced(socket);
      const expire = () => socket.destroy(new Error("the TLS handshake timed out"));
      const timer = setTimeout(expire, HANDSHAKE_TIMEOUT_MS).unref();
      await new Promise((resolve, reject) => {
        socket.once("secureConnect", resolve).on("error", reject);
      }).finally(() => clearTimeout(timer));
      return socket;
    };
    connect({ ...options, ...defaultPort, protocol: "http:" }, (error, plain) => {
      if (error) return callback(error, null);
      handshake(plain).then(
        (socket) => callback(null, socket),
        (error) => {
          plain.destroy();
          callback(error, null);
        },
      );
    });
  };
}

/** Hides the next connection from msw and nock, which could refuse it or record its key. */
export function withoutMocks<T>(connect: () => T): T {
  const context = Reflect.get(globalThis, "__MSW_INTERNAL_CONNECTION_CONTEXT");
  return context ? context.run(connect) : connect();
}

function keepUnreferenced(socket: Socket | null | undefined): void {
  // undici calls `ref` whenever the socket has a request.
  if (socket?.unref) socket.unref().ref = () => socket;
}

function withoutKeepingAlive(connect: buildConnector.connector): buildConnector.connector {
  return (options, callback) => {
    // A direct connector returns its socket at once, and that of a proxy only passes it on.
    const connecting: unknown = withoutMocks(() =>
      connect(options, (...result) => {
        keepUnreferenced(result[1]);
        callback(...result);
      }),
    );
    keepUnreferenced(connecting as Socket | undefined);
  };
}
