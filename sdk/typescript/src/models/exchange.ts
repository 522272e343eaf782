/**
 * Sends one request through the proxy, and turns a refusal into an exception.
 *
 * The request first passes through the program's wrappers and mocks with its original URL. Only the
 * layer that would open a connection redirects it, with `Exchange.redirect`. A mock therefore still
 * matches, and no wrapper sees the proxy's secret. That layer finds the exchange by a header, because
 * a queue can lose the asynchronous context, or by the context, because a wrapper can drop headers.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";

import { Denied, denialError, notMetered, RunStopped } from "../errors.js";
import { stoppedError, unavailable } from "../errors.js";
import { warnAboutOpenRequests } from "../local/private-node.js";
import type { Session } from "../session.js";
import { shared } from "../shared.js";
import { sleep } from "../transport.js";
import { parseWait } from "../units.js";
import { parseVerdict } from "../verdict.js";
import type { ControlEvent } from "../watcher.js";
import { warnOnce } from "./call.js";
import { rateLimitDelay } from "./holds.js";
import { noProxy, proxyRoute, SDK_HEADER } from "./proxy.js";
import { route } from "./routes.js";
import type { ModelStep } from "./step.js";
import type { Target } from "./target.js";

export const EXCHANGE_HEADER = "x-haltgate-exchange";
// The proxy cannot apply these options of a connection.
const UNSUPPORTED_OPTIONS = [
  ...["cert", "pfx", "secureContext", "checkServerIdentity", "crl", "lookup", "localAddress"],
  ...["socketPath", "createConnection", "connect", "factory", "unix", "client"],
];
const CONNECT_ERROR = /ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UNREACH|CONNECT_TIMEOUT|CERT|UNABLE_TO/;
const TLS_HINT =
  "; Haltgate's proxy always verifies the provider, so add the provider's CA to the file in " +
  "NODE_EXTRA_CA_CERTS. If the client has the option ca, add that file's certificates to it";

/** How a client would have connected: the options of `tls.connect`, and its HTTP proxy. */
export interface ClientSettings extends Record<string, unknown> {
  /** The URL of the HTTP proxy, or `""` for none. By default, the environment selects it. */
  proxy?: string | undefined;
  proxyHeaders?: Record<string, string> | undefined;
}

const context = shared("exchange", () => new AsyncLocalStorage<string>());
export const openExchanges = shared("openExchanges", () => {
  const open = new Map<unknown, Exchange>();
  process.on("exit", () => warnAboutOpenRequests([...open.values()].filter(isSent).length));
  return open;
});
const isSent = (exchange: Exchange) => exchange.proxyOrigin;

/** Returns the exchange of a request that is on its way down. `id` is its `EXCHANGE_HEADER`. */
export function findExchange(method: string, url: string, id: unknown): Exchange | undefined {
  const exchange = openExchanges.get(id ?? context.getStore());
  // A wrapper can also send other requests, for example to sign in.
  if (exchange?.target.method !== method || !URL.canParse(url)) return undefined;
  const isSame = id || url === exchange.target.url.href;
  return isSame || route(method, new URL(url)) === "metered" ? exchange : undefined;
}

export class Exchange {
  readonly id = randomUUID();
  /** This is set when the request has been redirected. */
  proxyOrigin: string | undefined;
  /** The error of the lowest layer, which the layers above it may replace. */
  failure: unknown;
  /** What a mock below the HTTP library has done with the request. See `socket-mocks.ts`. */
  mock: "asked" | "declined" | undefined;
  readonly #step: ModelStep;
  readonly #retried = new Set<string>();
  readonly #start = performance.now();

  constructor(
    readonly target: Target,
    private readonly signal: AbortSignal | undefined,
  ) {
    this.#step = target.step ?? { isOpen: true };
  }

  /** Returns the provider's response, or throws `Denied`. It calls `send` for each attempt. */
  async run(send: () => Promise<Response>): Promise<Response> {
    openExchanges.set(this.id, this);
    this.#step.denial = undefined;
    try {
      for (;;) {
        const response = await this.#attempt(send);
        if (response) return response;
      }
    } catch (error) {
      if (error instanceof Denied) this.#step.denial = error;
      throw error;
    } finally {
      openExchanges.delete(this.id);
    }
  }

  /** Changes `headers` to those for the proxy, and returns the URL there. */
  async redirect(upstream: string, headers: Headers, settings: ClientSettings): Promise<URL> {
    const { session, subagent, provider, isFree } = this.target;
    try {
      const option = UNSUPPORTED_OPTIONS.find((name) => settings[name]);
      if (option) throw notMetered(`a request whose connection has the option ${option}`);
      const ca = settings.ca ? [settings.ca].flat().join("\n") : undefined;
      const fields = { subagent, provider, ca, http_proxy: httpProxy(new URL(upstream), settings) };
      this.#step.reachedProxy ||= !isFree;
      const found = await proxyRoute(session, upstream, { ...fields, reads_response: true });
      for (const name of ["host", "proxy-authorization", EXCHANGE_HEADER]) headers.delete(name);
      headers.set(SDK_HEADER, found.header);
      const url = new URL(found.url);
      this.proxyOrigin = url.origin;
      return url;
    } catch (error) {
      throw (this.failure = error);
    }
  }

  /** Returns the response, or nothing if the request must be repeated. */
  async #attempt(send: () => Promise<Response>): Promise<Response | void> {
    const { session, step, url, isFree } = this.target;
    let response;
    try {
      response = await context.run(this.id, send);
    } catch (error) {
      if (this.mock === "declined" && this.#isFirst("mock")) return;
      if (this.failure || !this.proxyOrigin) throw this.failure ?? error;
      const { code } = Object(Object(error).cause ?? error);
      if (!CONNECT_ERROR.test(code)) throw await this.#explain(error);
      throw noProxy(session, `cannot reach ${this.proxyOrigin}: ${code}`);
    }
    if (!this.proxyOrigin) {
      if (this.failure) throw this.failure;
      if (isFree) return response;
      if (session.halted) throw stoppedError(session.halted);
      this.#step.isMocked = true;
      const warning = "was NOT metered, because a mock or a custom transport has answered it";
      if (!step) warnOnce(`a request to ${url.origin} ${warning}`);
      return response;
    }
    const { headers } = response;
    if (headers.has("x-haltgate-error")) {
      this.proxyOrigin = undefined;
      return this.#prepareRetry(await readDenial(response));
    }
    this.#step.loweredLimit = Number(headers.get("x-haltgate-lowered-limit")) || undefined;
    for (const text of JSON.parse(headers.get("x-haltgate-warnings") ?? "[]")) warnOnce(text);
    return response.body && !headers.has("content-length") ? this.#watch(response) : response;
  }

  /** Returns when the request can be repeated, and throws `denial` if it cannot. */
  async #prepareRetry(denial: Denied): Promise<void> {
    const [{ session, step }, { reason, verdict }] = [this.target, denial];
    const [{ channel }, { signal }] = [session, this];
    if (reason === "session_stale" && this.#isFirst(reason)) return channel.reopen();
    if (verdict?.verdict === "HITL" && verdict.approval) {
      const { id } = verdict.approval;
      const deadline = this.#start + parseWait(step?.wait ?? session.waitMs);
      const call = { fields: { model: this.target.model() || "a model" } };
      channel.pendingIds.add(id);
      if (!this.#isFirst(id)) throw denial;
      if (!(await channel.awaitApproval(call, verdict, deadline, signal))) throw denial;
      return void channel.pendingIds.delete(id);
    }
    const delay = step ? rateLimitDelay(denial, this.#start) : 0;
    if (!delay) throw denial;
    await sleep(delay, { signal });
  }

  #isFirst(cause: string): boolean {
    return !this.#retried.has(cause) && Boolean(this.#retried.add(cause));
  }

  #watch(response: Response): Response {
    // The body of node-fetch is a Node.js stream.
    const reader = (
      Object(response.body).getReader ? response : new Response(response.body)
    ).body!.getReader();
    const body = new ReadableStream({
      pull: (controller) =>
        reader.read().then(
          ({ done, value }) => (done ? controller.close() : controller.enqueue(value)),
          async (error) => controller.error(await this.#explain(error)),
        ),
      cancel: (reason) => reader.cancel(reason),
    });
    return copyResponse(response, body, response.url);
  }

  /** Returns the error for a broken connection, which is how the proxy cuts a response. */
  async #explain(error: unknown): Promise<unknown> {
    if (this.signal?.aborted) return error;
    const reason = await stopReason(this.target.session);
    if (reason) return (this.#step.denial = stoppedError(reason));
    // The errors of Bun and Deno can contain the URL.
    const hasSecret = `${error}${Object(error).path}`.includes(this.proxyOrigin!);
    return hasSecret ? new TypeError("terminated") : error;
  }
}

export function copyResponse(
  response: Response,
  body: ReadableStream | null,
  url: string,
): Response {
  const { status, statusText, headers, redirected } = response;
  const copy = new Response(body, { status, statusText, headers });
  return Object.defineProperties(copy, { url: { value: url }, redirected: { value: redirected } });
}

/** Returns an error like those of `fetch`, so that clients retry as they otherwise would. */
export function connectionError(message: string): TypeError {
  const code = /refused|unable to connect/i.test(message) ? "ECONNREFUSED" : "ECONNRESET";
  const cause = Object.assign(new Error(`${message} (${code})`), { code });
  return new TypeError("fetch failed", { cause });
}

/** Returns why a session is stopped, if it is. It asks the cluster, because events may be late. */
async function stopReason({ channel, halted, id }: Session): Promise<string | undefined> {
  if (halted || channel.isEnded) return halted ?? "session_terminated";
  const body = JSON.stringify({ sessions: [id] });
  const events = await channel.transport
    .send({ method: "POST", path: "/v1/events/poll", body }, (poll) => poll.events as unknown)
    .catch(() => []);
  const stop = (events as ControlEvent[]).find(({ event }) => ["halt", "abort"].includes(event));
  return stop && String(stop.data.reason);
}

async function readDenial(response: Response): Promise<Denied> {
  const { status, headers } = response;
  const body = Object(await response.json().catch(() => {}));
  const message = String((body.error ?? body).message).replace(/\.$/, "");
  const [reason, encoded] = [headers.get("x-haltgate-error")!, headers.get("x-haltgate-verdict")];
  if (encoded) {
    const fields = JSON.parse(Buffer.from(encoded, "base64").toString());
    return denialError(parseVerdict(fields, fields.request_id), { isModelCall: true });
  }
  if (["not_metered", "unsupported_path", "invalid_request"].includes(reason)) {
    // The proxy's advice is for Python.
    return notMetered(`this request (${message.replace(/[.;] [^.;]*model_call.*/, "")})`);
  }
  if (status === 502) throw connectionError(message + (/certif/i.test(message) ? TLS_HINT : ""));
  if (status < 400 || status > 428) return unavailable(reason, message);
  const type = status === 402 ? RunStopped : Denied;
  return new type(`${message} (${reason})`, { reason, modelMessage: message });
}

/** Returns the URL of the client's HTTP proxy, including its credentials. */
function httpProxy(upstream: URL, { proxy, proxyHeaders }: ClientSettings): string | undefined {
  // The script that `haltgate run` preloads would have diverted a direct connection to a provider.
  const runProxyFor = Reflect.get(globalThis, Symbol.for("haltgate.runProxyFor"));
  if (proxy === "" && upstream.protocol === "https:") return runProxyFor?.(upstream.hostname) ?? "";
  if (!proxy) return proxy;
  const url = new URL(proxy);
  if (!/^https?:/.test(proxy)) throw notMetered(`a request through a ${url.protocol}// proxy`);
  for (const [name, value] of Object.entries(proxyHeaders ?? {})) {
    const basic = /^proxy-authorization:basic (.*)/i.exec(`${name}:${value}`)?.[1];
    if (!basic) throw notMetered(`a request whose HTTP proxy needs the header ${name}`);
    const [user, ...password] = Buffer.from(basic, "base64").toString().split(":");
    url.username = encodeURIComponent(user!);
    url.password = encodeURIComponent(password.join(":"));
  }
  return url.href;
}
