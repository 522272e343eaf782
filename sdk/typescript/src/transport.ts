/** Retries, failover and the validation of responses. Every failure ends in `Unavailable`. */

import { setTimeout as delay } from "node:timers/promises";
import type { Connections, Endpoint, HttpRequest } from "./connections.js";
import { Denied, unavailable } from "./errors.js";
import { isRecord, type JsonObject, parseJson } from "./json.js";

// The largest legitimate response contains edited parameters, which are limited to 1 MiB.
const MAX_BODY_BYTES = 2 << 20;
// A node that is not the leader adds this header to its responses.
const NOT_LEADER_HEADER = "haltgate-not-leader";
// The number of responses from followers that start a search for the leader. A short-lived client
// sends fewer requests, and would gain less than the additional connections cost.
const MIN_LEADER_HINTS = 16;
// The minimum time between searches, which limits how often a client can switch nodes.
const SEARCH_INTERVAL_MS = 5000;
const PROBE_TIMEOUT_MS = 2000;
// Every node serves this short, static page without reading its state.
const PROBE = { method: "GET", path: "/problems/DAEMON_UNAVAILABLE" } as const;
const TIMED_OUT = "no response arrived in time";
const CERTIFICATE_HINT =
  "; check that HALTGATE_CA (or the option ca) is the path of this cluster's CA certificate";

/** One logical request, which may be sent several times. */
export interface Request extends HttpRequest {
  /** The time in milliseconds for which the node may delay its response on purpose. */
  longPollMs?: number;
  /** Whether the process may exit while the request is in progress. */
  isBackground?: boolean;
  /** Cancels the request, which then throws the signal's reason. */
  signal?: AbortSignal | undefined;
  /** Counts the transmissions. If `answered` is less than `sent`, a response was lost. */
  counts?: { sent: number; answered: number };
}

/** A node rejected an attempt, but the same request may succeed later. */
class Retryable extends Error {
  constructor(
    message: string,
    readonly code: string,
    readonly retryAfterMs: number,
  ) {
    super(message);
  }
}

/** Sends requests to whichever node answers. */
export class Transport {
  /** Whether the only endpoint is a private node, which does not come back after it has exited. */
  isPrivate = false;
  /** The index of the endpoint that all requests use until it fails or the leader is found. */
  #current: number;
  #leaderHints = 0;
  #nextSearchAt = 0;

  constructor(
    readonly connections: Connections,
    readonly timeoutMs: number,
  ) {
    this.#current = Math.floor(Math.random() * connections.endpoints.length);
  }

  /**
   * Tries the endpoints in rotation, and returns the first response that `parse` accepts.
   *
   * Every attempt has the same idempotency key, so the cluster decides the request only once.
   * Throws `Unavailable` if the request is rejected or the timeout expires.
   */
  async send<T>(request: Request, parse: (body: JsonObject) => T): Promise<T> {
    const { endpoints } = this.connections;
    const { signal, counts = { sent: 0, answered: 0 } } = request;
    let deadline = performance.now() + this.timeoutMs + (request.longPollMs ?? 0);
    let backoff = 5;
    let isExtended = false;
    // A specific problem is kept across attempts, because the last one may simply time out.
    let detail = "";
    let rateLimit: Retryable | undefined;
    for (;;) {
      signal?.throwIfAborted();
      const index = this.#current;
      const endpoint = endpoints[index]!;
      const clock = { expiresAt: deadline };
      let failure;
      try {
        const result = parse(await this.#attempt(endpoint, request, deadline, clock));
        counts.answered++;
        return result;
      } catch (error) {
        failure = error;
      }
      signal?.throwIfAborted();
      if (failure instanceof Retryable && failure.code === "RATE_LIMITED") rateLimit = failure;
      if (failure instanceof Denied || failure === rateLimit) counts.answered++;
      if (failure instanceof Denied) throw failure;
      const problem = describe(failure);
      if (this.isPrivate && /ECONNREFUSED|ENOENT/.test(problem)) {
        throw unavailable("daemon_unavailable", "the private node has exited; restart the program");
      }
      if (!detail || problem !== TIMED_OUT) {
        const hint = problem.includes("certificate") ? CERTIFICATE_HINT : "";
        detail = `the request to ${endpoint.url} failed: ${problem}${hint}`;
      }
      // An attempt that outlasts its timer shows that the event loop was blocked. The node is not
      // at fault, so the request gets its time again, but only once.
      if (!isExtended && performance.now() - clock.expiresAt > this.timeoutMs / 10) {
        deadline = performance.now() + this.timeoutMs + (request.longPollMs ?? 0);
        isExtended = true;
      }
      // Move to the next endpoint, unless a concurrent request has already done so.
      if (this.#current === index) this.#current = (index + 1) % endpoints.length;
      const retryAfter = failure instanceof Retryable ? failure.retryAfterMs : 0;
      backoff = Math.max(retryAfter, backoff * (1 + 2 * Math.random()));
      if (performance.now() + backoff >= deadline) {
        if (rateLimit) throw unavailable("RATE_LIMITED", rateLimit.message);
        throw unavailable("daemon_unavailable", detail);
      }
      await sleep(backoff, request);
      backoff = Math.min(backoff, this.timeoutMs / 10);
    }
  }

  /** Sends a request once. It keeps the time at which it gives up in `clock`. */
  async #attempt(
    endpoint: Endpoint,
    request: Request,
    deadline: number,
    clock: { expiresAt: number },
  ): Promise<JsonObject> {
    const controller = new AbortController();
    const abort = () => controller.abort(new Error(TIMED_OUT));
    const aborted = new Promise<never>((_, reject) => {
      controller.signal.addEventListener("abort", () => reject(controller.signal.reason));
    });
    let timer: NodeJS.Timeout | undefined;
    const allow = (ms: number) => {
      clock.expiresAt = Math.min(deadline, performance.now() + ms);
      clearTimeout(timer);
      timer = setTimeout(abort, Math.max(1, clock.expiresAt - performance.now()));
      if (request.isBackground) timer.unref();
    };
    // The time to connect is generous, because abandoned handshakes add load to a slow node.
    allow(this.timeoutMs / Math.min(2, this.connections.endpoints.length));
    const exchange = async () => {
      const response = await this.connections.fetch(endpoint, request, controller.signal, () => {
        if (request.counts) request.counts.sent++;
        // The time to respond is short, because it limits how old an accepted ALLOW can be.
        allow(this.timeoutMs / 4 + (request.longPollMs ?? 0));
      });
      return [response, await readText(response)] as const;
    };
    request.signal?.addEventListener("abort", abort);
    try {
      const [response, text] = await Promise.race([exchange(), aborted]);
      // A timer cannot fire while the process is suspended or busy, but the response still ages.
      if (performance.now() > clock.expiresAt) throw new Error(TIMED_OUT);
      if (response.headers.has(NOT_LEADER_HEADER)) this.#searchForLeader();
      return parseResponse(response, text);
    } finally {
      clearTimeout(timer);
      request.signal?.removeEventListener("abort", abort);
    }
  }

  /**
   * Counts a response from a follower, and probes the other endpoints if a search is due.
   *
   * A response does not name the leader, because a client may know the nodes by other addresses
   * than those that they advertise. No request waits for a probe, so an unreachable leader causes
   * no delay.
   */
  #searchForLeader(): void {
    if (++this.#leaderHints < MIN_LEADER_HINTS || performance.now() < this.#nextSearchAt) return;
    this.#leaderHints = 0;
    this.#nextSearchAt = performance.now() + SEARCH_INTERVAL_MS;
    const previous = this.#current;
    const probe = async (endpoint: Endpoint, index: number) => {
      const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
      const response = await this.connections.fetch(endpoint, PROBE, signal);
      await readText(response);
      const isLeader = response.status === 200 && !response.headers.has(NOT_LEADER_HEADER);
      // If a failure has caused a switch in the meantime, keep that choice.
      if (isLeader && this.#current === previous) this.#current = index;
    };
    for (const [index, endpoint] of this.connections.endpoints.entries()) {
      if (index !== previous) probe(endpoint, index).catch(() => {});
    }
  }
}

/** Waits for `ms` milliseconds, or throws the reason of the signal. */
export async function sleep(
  ms: number,
  { signal, isBackground }: Pick<Request, "signal" | "isBackground"> = {},
): Promise<void> {
  await delay(ms, undefined, { signal, ref: !isBackground }).catch(() => signal?.throwIfAborted());
}

/** Waits until `promise` resolves or `ms` milliseconds pass, and returns whether it resolved. */
export function resolvesWithin(promise: Promise<unknown>, ms: number): Promise<boolean> {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, Math.min(ms, 2 ** 31 - 1), false);
    void promise.then(() => {
      clearTimeout(timer);
      resolve(true);
    });
  });
}

/** Returns the path of a session's resource. */
export function sessionPath(id: string): string {
  return `/v1/sessions/${encodeURIComponent(id)}`;
}

/** Returns the media type of a response, without its parameters. */
export function contentType(response: Response): string {
  return (response.headers.get("content-type") ?? "").split(";")[0]!.trim().toLowerCase();
}

async function readText(response: Response): Promise<string> {
  const chunks: Uint8Array[] = [];
  let size = 0;
  for await (const chunk of (response.body ?? []) as AsyncIterable<Uint8Array>) {
    size += chunk.length;
    if (size > MAX_BODY_BYTES) throw new Error(`the response exceeds ${MAX_BODY_BYTES} bytes`);
    chunks.push(chunk);
  }
  return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(Buffer.concat(chunks));
}

/** Returns the body of a successful response. Throws `Unavailable` for a permanent error. */
function parseResponse(response: Response, text: string): JsonObject {
  const { status } = response;
  let body: JsonObject | undefined;
  try {
    const value = parseJson(text);
    if (isRecord(value)) body = value as JsonObject;
  } catch {
    // A proxy's error page can contain anything.
  }
  if (status === 200) {
    if (body && contentType(response) === "application/json") return body;
    throw new Error("the response is not a valid JSON object");
  }
  const code = typeof body?.code === "string" ? body.code : "daemon_unavailable";
  const detail = typeof body?.detail === "string" ? body.detail : `HTTP status ${status}`;
  // Request Timeout (408) and Too Many Requests (429) are the only retryable client errors.
  // BUDGET_HELD also has status 429, but a model call waits for it with its own schedule.
  if (code === "BUDGET_HELD" || (status >= 400 && status < 500 && ![408, 429].includes(status))) {
    throw unavailable(code, detail);
  }
  throw new Retryable(detail, code, Number(body?.retry_after_ms) || 0);
}

/** Returns the most specific message of an error. That of `fetch` is only "fetch failed". */
function describe(error: unknown): string {
  const { cause, errors, message } = Object(error) as AggregateError;
  const inner: unknown = cause ?? errors?.[0];
  return inner ? describe(inner) : message || String(error);
}
