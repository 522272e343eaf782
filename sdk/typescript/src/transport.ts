/** Retries, failover and the validation of responses. Every failure ends in `Unavailable`. */

import { setTimeout as delay } from "node:timers/promises";
import type { Connections, Endpoint, HttpRequest } from "./connections.js";
import { Denied, unavailable } from "./errors.js";
import { isRecord, type JsonObject, parseJson } from "./json.js";

// The largest legitimate response contains edited parameters, which are limited to 1 MiB.
const MAX_BODY_BYTES = 2 << 20;
// A node that is not the leader adds this header to its responses.
const NOT_LEADER_HEADER = "haltgate-not-leader";
// A request reports up to 100 calls that this client gave up on, for the availability metric. A node
// that has recorded them repeats the header.
const UNANSWERED_HEADER = "haltgate-unanswered-calls";
const MAX_UNANSWERED_CALLS = 100;
// The time from a request's arrival to the node's latest check of the kill switch.
const CHECKED_AFTER_HEADER = "haltgate-checked-after-ms";
// The default limits. A request outlasts an election and a fleet's reconnection.
const TIMEOUT_MS = 10_000;
const REPORT_WAIT_MS = 1000;
const MAX_BACKOFF_MS = 1000;
// An attempt fails if the node is silent for this share of the timeout. A node that is only slow
// sends an interim response every 1.5 seconds.
const SILENCE_SHARE = 0.3;
// `kill engage` waits longer than this for a hung node, so that its pending ALLOWs are discarded.
const MAX_VERDICT_AGE_MS = 500;
// A search for the leader starts after this many responses from followers within this time. Quieter
// clients stay where they are, so a fleet's connections do not all move to the leader.
const MIN_LEADER_HINTS = 16;
const HINT_WINDOW_MS = 10_000;
// The minimum time between searches, which limits how often a client can switch nodes.
const SEARCH_INTERVAL_MS = 5000;
const PROBE_TIMEOUT_MS = 2000;
// Every node serves this short, static page without reading its state.
const PROBE = { method: "GET", path: "/problems/DAEMON_UNAVAILABLE" } as const;
const STALE = "the verdict came too late; raise timeoutMs to accept it";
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
  /** The proxy inside the private node. */
  nodeProxy: { url: string; directory?: string } | undefined;
  readonly timeoutMs: number;
  /** The time for which a call waits for earlier reports. */
  readonly reportWaitMs: number;
  readonly #maxVerdictAgeMs: number;
  /** The index of the endpoint that all requests use until it fails or the leader is found. */
  #current: number;
  /** The clients of a failed node must not all move to the same one. */
  readonly #direction = Math.random() < 0.5 ? 1 : -1;
  /** The time of each endpoint's latest interim or final response. */
  readonly #heardAt = new Map<Endpoint, number>();
  /** The time of the latest successful response. */
  #answeredAt = 0;
  #leaderHints = 0;
  #hintWindowEnd = 0;
  #nextSearchAt = 0;
  #unanswered = 0;

  constructor(
    readonly connections: Connections,
    timeoutMs?: number,
  ) {
    this.timeoutMs = timeoutMs ?? TIMEOUT_MS;
    this.reportWaitMs = timeoutMs ? timeoutMs / 4 : REPORT_WAIT_MS;
    this.#maxVerdictAgeMs = Math.max((timeoutMs ?? 0) / 4, MAX_VERDICT_AGE_MS);
    this.#current = Math.floor(Math.random() * connections.endpoints.length);
  }

  /** Returns the index of the endpoint to try after the one at `index`. */
  nextIndex(index: number): number {
    const { length } = this.connections.endpoints;
    return (index + this.#direction + length) % length;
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
    const timeoutMs = this.timeoutMs + (request.longPollMs ?? 0);
    const clock = { deadline: performance.now() + timeoutMs, sentAt: 0, expiresAt: 0 };
    let backoff = 5;
    let failureCount = 0;
    let silenceMs = this.timeoutMs * SILENCE_SHARE;
    let isExtended = false;
    let wasStale = false;
    // A specific problem is kept across attempts, because the last one may simply time out.
    let detail = "";
    let rateLimit: Retryable | undefined;
    for (;;) {
      signal?.throwIfAborted();
      const index = this.#current;
      const endpoint = endpoints[index]!;
      let failure;
      try {
        const result = parse(await this.#attempt(endpoint, request, silenceMs, clock));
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
      const now = performance.now();
      // An attempt that outlasts its timer shows that the event loop was blocked. The node is not
      // at fault, so the request gets its time again, but only once.
      if (!isExtended && now - clock.expiresAt > this.timeoutMs / 10) {
        clock.deadline = now + timeoutMs;
        isExtended = true;
      }
      // Asking the same node once more costs less than connecting to another.
      wasStale = problem === STALE && !wasStale;
      if (wasStale && now < clock.deadline) continue;
      if (this.isPrivate && /ECONNREFUSED|ENOENT/.test(problem)) {
        throw unavailable("daemon_unavailable", "the private node has exited; restart the program");
      }
      if (!detail || problem !== TIMED_OUT) {
        const hint = problem.includes("certificate") ? CERTIFICATE_HINT : "";
        detail = `the request to ${endpoint.url} failed: ${problem}${hint}`;
      }
      // An overloaded node refuses a request after a long time in its queue. Another attempt would
      // not finish either, and connecting to another node would only add load.
      const retryAfterMs = failure instanceof Retryable ? failure.retryAfterMs : 0;
      const isOverloaded = retryAfterMs > 0 && now - clock.sentAt > clock.deadline - now;
      // Move to the next endpoint, unless a concurrent request has already done so.
      if (this.#current === index && !isOverloaded && failure !== rateLimit) {
        this.#current = this.nextIndex(index);
      }
      // Each timeout costs a slow node a new handshake, so later attempts get more time.
      if (problem === TIMED_OUT) silenceMs *= 2;
      // A node's outage says nothing about the others, so each is tried before any long wait.
      const mustWait = ++failureCount >= endpoints.length || failure === rateLimit;
      const retryAfter = mustWait ? retryAfterMs : 0;
      const maxBackoff = Math.min(this.timeoutMs / 10, MAX_BACKOFF_MS);
      backoff = Math.min(Math.max(backoff * 2, retryAfter), maxBackoff);
      const pause = retryAfter + (backoff * (1 + Math.random())) / 2;
      if (isOverloaded || now + pause >= clock.deadline) {
        if (request.path === "/v1/sessions" || request.path.endsWith("/calls")) this.#unanswered++;
        if (rateLimit) throw unavailable("RATE_LIMITED", rateLimit.message);
        throw unavailable("daemon_unavailable", detail);
      }
      await sleep(pause, request);
    }
  }

  /** Sends a request once. It keeps the times at which it sends and gives up in `clock`. */
  async #attempt(
    endpoint: Endpoint,
    request: Request,
    silenceMs: number,
    clock: { deadline: number; sentAt: number; expiresAt: number },
  ): Promise<JsonObject> {
    const controller = new AbortController();
    const abort = () => controller.abort(new Error(TIMED_OUT));
    const aborted = new Promise<never>((_, reject) => {
      controller.signal.addEventListener("abort", () => reject(controller.signal.reason));
    });
    // A private node or a sidecar sends no interim responses, and has no alternative, so it gets
    // all of the remaining time. The timer still runs, because it detects a blocked event loop.
    const isLocal = this.connections.endpoints.length === 1 && endpoint.socketPath;
    // While a request waits for a free connection, other responses show that the node is alive.
    let isSent = false;
    const isAlive = () =>
      !isSent && performance.now() - (this.#heardAt.get(endpoint) ?? -Infinity) < silenceMs;
    // While the cluster answers those other requests, the wait does not count toward the timeout.
    const [startedAt, firstDeadline] = [performance.now(), clock.deadline];
    clock.sentAt = startedAt;
    const extendDeadline = () => {
      if (!isSent) clock.deadline = firstDeadline + Math.max(0, this.#answeredAt - startedAt);
    };
    const expire = () => {
      extendDeadline();
      if ((isLocal || isAlive()) && performance.now() < clock.deadline) allow(silenceMs);
      else abort();
    };
    let timer: NodeJS.Timeout | undefined;
    const allow = (ms: number): void => {
      clock.expiresAt = Math.min(clock.deadline, performance.now() + ms);
      clearTimeout(timer);
      timer = setTimeout(expire, Math.max(1, clock.expiresAt - performance.now()));
      if (request.isBackground) timer.unref();
    };
    allow(silenceMs);
    let unreported = request.longPollMs ? 0 : Math.min(this.#unanswered, MAX_UNANSWERED_CALLS);
    this.#unanswered -= unreported;
    const { apiKey } = this.connections;
    const sentKey = apiKey?.current();
    const outgoing = {
      ...request,
      apiKey: sentKey,
      headers: { [UNANSWERED_HEADER]: String(unreported) },
    };
    const restartTimer = () => allow(silenceMs + (request.longPollMs ?? 0));
    const onSend = () => {
      if (request.counts) request.counts.sent++;
      extendDeadline();
      [isSent, clock.sentAt] = [true, performance.now()];
      restartTimer();
    };
    const onInterim = () => {
      this.#heardAt.set(endpoint, performance.now());
      restartTimer();
    };
    const exchange = async () => {
      const { signal } = controller;
      const response = await this.connections.fetch(endpoint, outgoing, signal, onSend, onInterim);
      this.#heardAt.set(endpoint, performance.now());
      if (response.ok) this.#answeredAt = performance.now();
      return [response, await readText(response)] as const;
    };
    request.signal?.addEventListener("abort", abort);
    try {
      const [response, text] = await Promise.race([exchange(), aborted]);
      if (response.headers.has(UNANSWERED_HEADER)) unreported = 0;
      if (response.headers.has(NOT_LEADER_HEADER)) this.#searchForLeader();
      const hasOutdatedKey = response.status === 401 && apiKey?.isOutdated(sentKey!);
      const body = parseResponse(response, text, hasOutdatedKey);
      const isVerdict = /\/(calls|redeem)$/.test(request.path);
      const canStartTool = isVerdict && body.verdict !== "DENY" && body.verdict !== "HITL";
      if (canStartTool && ageMs(response, clock.sentAt) > this.#maxVerdictAgeMs)
        throw new Error(STALE);
      return body;
    } finally {
      this.#unanswered += unreported;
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
    if (performance.now() >= this.#hintWindowEnd) {
      this.#leaderHints = 0;
      this.#hintWindowEnd = performance.now() + HINT_WINDOW_MS;
    }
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

/** Returns an upper bound on the time since the node last checked the kill switch. */
function ageMs(response: Response, sentAt: number): number {
  const elapsed = performance.now() - sentAt;
  const header = response.headers.get(CHECKED_AFTER_HEADER) ?? "";
  return /^\d+$/.test(header) && Number(header) <= elapsed ? elapsed - Number(header) : elapsed;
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
function parseResponse(response: Response, text: string, hasOutdatedKey = false): JsonObject {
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
  if (hasOutdatedKey) throw new Error(`${detail}; check that the API key file is being renewed`);
  // Request Timeout (408) and Too Many Requests (429) are the only other retryable client errors.
  // BUDGET_HELD also has status 429, but waiting.ts has its own schedule for it.
  if (code === "BUDGET_HELD" || (status >= 400 && status < 500 && ![408, 429].includes(status))) {
    throw unavailable(code, detail);
  }
  const headerMs = 1000 * Number(response.headers.get("retry-after"));
  throw new Retryable(detail, code, Number(body?.retry_after_ms) || headerMs || 0);
}

/** Returns the most specific message of an error. That of `fetch` is only "fetch failed". */
function describe(error: unknown): string {
  const { cause, errors, message } = Object(error) as AggregateError;
  const inner: unknown = cause ?? errors?.[0];
  return inner ? describe(inner) : message || String(error);
}
