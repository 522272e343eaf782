/**
 * Keeps a session alive, and learns when its running tools must stop.
 *
 * A node announces halts on the session's stream of server-sent events, and an open stream counts
 * as a heartbeat. A proxy that buffers responses holds the events back without reporting an error.
 * A node always sends an event as soon as a stream opens, however, so the silence reveals such a
 * proxy. The watcher polls the session's state whenever it has no stream that is known to work.
 */

import { Denied } from "./errors.js";
import { contentType, sessionPath, sleep, type Transport } from "./transport.js";

const POLL_INTERVAL_MS = 400;
// Polls count against the agent's rate limit, so a process with many sessions polls less often.
const MAX_POLLS_PER_SECOND = 500;
const FAILED_POLL_DELAY_MS = 2000;
// A node sends a keep-alive comment every 15 seconds, so a longer silence means a broken stream.
const IDLE_TIMEOUT_MS = 17_000;
// A session becomes stale after 90 seconds without a heartbeat or an open stream.
const HEARTBEAT_INTERVAL_MS = 15_000;
const MIN_RECONNECT_DELAY_MS = 500;
const MAX_RECONNECT_DELAY_MS = 30_000;
// Events are a few hundred bytes long.
const MAX_EVENT_LENGTH = 1 << 20;

let pollingCount = 0;

/** What a watcher tells about its session. */
export interface HaltListener {
  /** Receives the reason to stop, or `undefined` if tools may run. */
  setHalted(reason: string | undefined): void;
  /** Receives the ID of a single call that must stop. */
  abortCall(id: string, reason: string): void;
}

/** Follows one session until it is stopped or its listener is garbage collected. */
export class Watcher {
  readonly #transport: Transport;
  readonly #path: string;
  readonly #listener: WeakRef<HaltListener>;
  readonly #stop = new AbortController();
  readonly #background = { isBackground: true, signal: this.#stop.signal };
  #hasStream = false;
  #isPolling = false;
  #eventCount = 0;
  #nextHeartbeat = performance.now() + HEARTBEAT_INTERVAL_MS;

  constructor(transport: Transport, session: string, listener: HaltListener, onStop: () => void) {
    this.#transport = transport;
    this.#path = sessionPath(session);
    this.#listener = new WeakRef(listener);
    this.#stop.signal.addEventListener("abort", onStop);
    // The loops end by throwing when the watcher is stopped.
    this.#followStreams().catch(() => {});
  }

  get isStopped(): boolean {
    if (!this.#listener.deref()) this.stop();
    return this.#stop.signal.aborted;
  }

  stop(): void {
    this.#stop.abort();
  }

  #set(reason: string | undefined): void {
    if (!this.isStopped) this.#listener.deref()?.setHalted(reason);
  }

  async #followStreams(): Promise<void> {
    let delay = MIN_RECONNECT_DELAY_MS;
    this.#pollWithoutStream(POLL_INTERVAL_MS).catch(() => {});
    while (!this.isStopped) {
      // No state is lost by reconnecting, because a new stream starts with the current state.
      await this.#readStream().catch(() => {});
      if (this.#hasStream) delay = MIN_RECONNECT_DELAY_MS;
      this.#hasStream = false;
      this.#pollWithoutStream(0).catch(() => {});
      delay = Math.min(MAX_RECONNECT_DELAY_MS, delay * (1 + 2 * Math.random()));
      await sleep(delay, this.#background);
    }
  }

  async #readStream(): Promise<void> {
    const { connections, timeoutMs } = this.#transport;
    const { endpoints } = connections;
    const endpoint = endpoints[Math.floor(Math.random() * endpoints.length)]!;
    const controller = new AbortController();
    const abort = () => controller.abort();
    // A stream whose first event is late would also deliver a halt too late.
    let timer = setTimeout(abort, timeoutMs).unref();
    this.#stop.signal.addEventListener("abort", abort);
    try {
      const request = { method: "GET", path: `${this.#path}/events`, isLong: true } as const;
      const response = await connections.fetch(endpoint, request, controller.signal);
      if (response.status !== 200 || contentType(response) !== "text/event-stream") return;
      // A halt comes from the kill switch, and a later pause replaces it, because a pause lets
      // running tools continue. An abort stops only this session, and a pause does not clear it.
      let halted, aborted;
      for await (const { event, reason, call } of readEvents(response)) {
        if (this.isStopped) return;
        if (event === "halt") halted = reason;
        if (event === "abort") aborted = reason;
        if (event === "abort_call") this.#listener.deref()?.abortCall(call, reason);
        if (event === "pause" || event === "resume") halted = undefined;
        if (event === "resume") aborted = undefined;
        if (event) {
          this.#hasStream = true;
          this.#eventCount++;
          this.#set(aborted ?? halted);
        }
        if (this.#hasStream) {
          clearTimeout(timer);
          timer = setTimeout(abort, IDLE_TIMEOUT_MS).unref();
        }
      }
    } finally {
      clearTimeout(timer);
      this.#stop.signal.removeEventListener("abort", abort);
      abort();
    }
  }

  async #pollWithoutStream(delay: number): Promise<void> {
    if (this.#isPolling) return;
    this.#isPolling = true;
    pollingCount++;
    try {
      for (;;) {
        await sleep(delay, this.#background);
        if (this.#hasStream || this.isStopped) return;
        delay = Math.max(POLL_INTERVAL_MS, (1000 * pollingCount) / MAX_POLLS_PER_SECOND);
        const eventCount = this.#eventCount;
        try {
          const reason = await this.#poll();
          // An event that arrived during the poll is more recent than its result.
          if (eventCount === this.#eventCount) this.#set(reason);
        } catch (error) {
          const isGone = error instanceof Denied && error.reason === "SESSION_NOT_FOUND";
          if (isGone) this.#set("session_terminated");
          delay += FAILED_POLL_DELAY_MS * Math.random();
        }
      }
    } finally {
      this.#isPolling = false;
      pollingCount--;
    }
  }

  /** Returns the same reason to stop that the event stream would give. */
  async #poll(): Promise<string | undefined> {
    const send = (method: "GET" | "POST", path: string) =>
      this.#transport.send({ method, path, ...this.#background }, (body) => body);
    const { status, circuit, halted_by: scope, aborted_calls } = await send("GET", this.#path);
    for (const [id, reason] of Object.entries(aborted_calls ?? {})) {
      this.#listener.deref()?.abortCall(id, String(reason));
    }
    if (status === "TERMINATED") return "session_terminated";
    let reason;
    // `halted_by` is also set by a pause, which only the heartbeat distinguishes from a halt.
    if (scope || performance.now() >= this.#nextHeartbeat) {
      const { halted } = await send("POST", `${this.#path}/heartbeat`);
      this.#nextHeartbeat = performance.now() + HEARTBEAT_INTERVAL_MS;
      if (scope && halted) reason = haltReason(String(scope));
    }
    return circuit ? "circuit_open" : reason;
  }
}

/** Yields the events of a stream. The name of a keep-alive comment is empty. */
async function* readEvents(
  response: Response,
): AsyncGenerator<{ event: string; reason: string; call: string }> {
  const decoder = new TextDecoder();
  let buffer = "";
  for await (const chunk of response.body as AsyncIterable<Uint8Array>) {
    const blocks = (buffer + decoder.decode(chunk, { stream: true })).split(/\r?\n\r?\n/);
    buffer = blocks.pop()!;
    if (buffer.length > MAX_EVENT_LENGTH) return;
    for (const block of blocks) {
      // A multiline pattern would also split at the Unicode line separators in an operator's note.
      const lines = block.split("\n");
      const field = (name: string) =>
        lines.find((line) => line.startsWith(name))?.slice(name.length);
      const event = field("event:")?.trim() ?? "";
      const { reason, call } = JSON.parse(field("data:") ?? "{}");
      yield { event, reason: String(reason || event), call: String(call ?? "") };
    }
  }
}

/** Returns the reason code for a halt of a scope such as `org/acme/agent/bot-1`. */
function haltReason(scope: string): string {
  const [root, , kind, ...rest] = scope.split("/");
  if (root === "global") return "run_halted:global";
  if (root === "org" && kind === undefined) return "run_halted:organization";
  if (["agent", "team", "user"].includes(kind!) && rest.length === 1) return `run_halted:${kind}`;
  if (kind === "guard") return `run_halted:guard:${rest.join("/")}`;
  return "run_halted:session";
}
