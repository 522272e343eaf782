/**
 * The event stream that keeps a client's sessions alive and delivers their halts.
 *
 * A proxy that buffers responses holds the events back without reporting an error. A node sends an
 * event as soon as a stream opens, so the silence reveals such a proxy, and the client polls instead.
 * It also polls after each failure to open a stream, because its other connections may still work.
 * If both a stream and a poll fail, it stops polling until it can connect again, so that the polls
 * of a fleet do not slow down a recovering node.
 */

import type { Endpoint } from "./connections.js";
import { Denied } from "./errors.js";
import { contentType, sleep, type Transport } from "./transport.js";

const POLL_INTERVAL_MS = 400;
// The timeout for connecting, and then for receiving `ready`. It grows with the backoff factor.
const OPEN_TIMEOUT_MS = 2000;
const RECONNECT_DELAY_MS = 1000;
const MAX_BACKOFF_FACTOR = 4;
// A node sends a keep-alive comment every 15 seconds, so a longer silence means a broken stream.
const IDLE_TIMEOUT_MS = 20_000;
// An unused stream stays open for the next session.
const LINGER_MS = 5000;
// The maximum number of sessions in one request, so that a node can answer before the timeout.
const BATCH = 1000;
// Events are a few hundred bytes long.
const MAX_EVENT_LENGTH = 1 << 20;
const ENDED = "session_terminated";

/** An event of a stream or a poll. */
export interface ControlEvent {
  event: string;
  data: { session?: string; reason?: string; call?: string; stream?: string };
}

/** For each stopped session, the reasons of its `halt` and `abort` events. */
type Stops = Map<string, { halt?: string; abort?: string }>;

/** A stream that has sent `ready`. */
interface OpenStream {
  id: string;
  sequence: number;
  isUpdating: boolean;
  controller: AbortController;
}

/** Receives the halts and aborts of one session. */
export interface HaltListener {
  /** Receives the reason to stop, or `undefined` if tools may run. */
  setHalted(reason: string | undefined): void;
  /** Receives the ID of a single call that must stop. */
  abortCall(id: string, reason: string): void;
}

/** Follows one session until it is stopped or its listener is garbage collected. */
export class Watcher {
  #listener: WeakRef<HaltListener> | undefined;

  constructor(listener: HaltListener) {
    this.#listener = new WeakRef(listener);
  }

  get listener(): HaltListener | undefined {
    return this.#listener?.deref();
  }

  get isStopped(): boolean {
    return !this.listener;
  }

  stop(): void {
    this.#listener = undefined;
  }
}

/** Follows all sessions of a client, and closes itself once it has none. */
export class EventStream {
  readonly #transport: Transport;
  readonly #watchers = new Map<string, Watcher[]>();
  readonly #closing = new AbortController();
  readonly #background = { isBackground: true, signal: this.#closing.signal };
  /** The changes that have not been sent to the current stream. */
  #added = new Set<string>();
  readonly #removed = new Set<string>();
  #stream: OpenStream | undefined;
  #eventCount = 0;
  #isStarted = false;
  #hasWorked = false;
  #isBuffered = false;
  #isPolling = false;
  #isReachable = true;
  /** Whether the last stream ended with an error. Silence is not an error. */
  #hasStreamFailed = false;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  get isClosed(): boolean {
    return this.#closing.signal.aborted;
  }

  watch(session: string, listener: HaltListener): Watcher {
    const watcher = new Watcher(listener);
    this.#watchers.set(session, [...(this.#watchers.get(session) ?? []), watcher]);
    this.#added.add(session);
    this.#removed.delete(session);
    void this.#update();
    if (!this.#isStarted) {
      this.#isStarted = true;
      // The loops end by throwing when this object is closed.
      void Promise.allSettled([this.#readStreams(), this.#prune()]);
    }
    return watcher;
  }

  close(): void {
    for (const watcher of [...this.#watchers.values()].flat()) watcher.stop();
    this.#closing.abort();
  }

  async #readStreams(): Promise<void> {
    const { endpoints } = this.#transport.connections;
    let index = Math.floor(Math.random() * endpoints.length);
    for (let factor = 0.5; ; index = this.#transport.nextIndex(index)) {
      const eventCount = this.#eventCount;
      // Errors can be ignored, because the next stream starts with the current state.
      await this.#read(endpoints[index]!, OPEN_TIMEOUT_MS * Math.max(1, factor)).catch(() => {});
      factor = this.#eventCount > eventCount ? 1 : Math.min(MAX_BACKOFF_FACTOR, factor * 2);
      await sleep(RECONNECT_DELAY_MS * factor * Math.random(), this.#background);
    }
  }

  async #read(endpoint: Endpoint, timeoutMs: number): Promise<void> {
    const controller = new AbortController();
    const abort = () => controller.abort();
    let timer: NodeJS.Timeout | undefined, silence: NodeJS.Timeout | undefined;
    const allow = (ms: number) => {
      clearTimeout(timer);
      timer = setTimeout(abort, ms).unref();
    };
    const onSilence = () => {
      this.#hasStreamFailed = false;
      this.#isBuffered = !this.#hasWorked;
      if (this.#isBuffered) void this.#poll();
    };
    const onSend = () => {
      this.#isReachable = true;
      // A proxy that delays the first event would also deliver a halt too late.
      allow(this.#hasWorked ? timeoutMs : OPEN_TIMEOUT_MS);
      silence = setTimeout(onSilence, POLL_INTERVAL_MS).unref();
    };
    allow(timeoutMs);
    this.#closing.signal.addEventListener("abort", abort);
    this.#added = new Set(this.#watchers.keys());
    this.#removed.clear();
    const sessions = takeBatch(this.#added);
    try {
      const body = JSON.stringify({ sessions });
      const request = { method: "POST", path: "/v1/events", body, isLong: true } as const;
      const { connections } = this.#transport;
      const response = await connections.fetch(endpoint, request, controller.signal, onSend);
      if (response.status !== 200 || contentType(response) !== "text/event-stream") return;
      const stops: Stops = new Map();
      for await (const { event, data } of readEvents(response)) {
        if (event) this.#eventCount++;
        this.#apply(stops, { event, data });
        if (event === "ready") {
          this.#publish(stops, sessions);
          this.#stream = { id: String(data.stream), sequence: 0, isUpdating: false, controller };
          this.#hasWorked = true;
          this.#isBuffered = false;
          void this.#update();
        }
        if (this.#stream) allow(IDLE_TIMEOUT_MS);
      }
    } finally {
      clearTimeout(timer);
      clearTimeout(silence);
      this.#closing.signal.removeEventListener("abort", abort);
      this.#hasStreamFailed = !(silence && controller.signal.aborted);
      abort();
      const needsPoll = this.#isReachable && !this.#stream;
      this.#stream = undefined;
      if (needsPoll) void this.#poll();
    }
  }

  #apply(stops: Stops, { event, data }: ControlEvent): void {
    const session = String(data.session);
    const reason = String(data.reason || event);
    const watchers = this.#watchers.get(session);
    if (event === "abort_call") {
      for (const { listener } of watchers ?? []) listener?.abortCall(String(data.call), reason);
    }
    if (event === "halt" || event === "abort") {
      stops.set(session, { ...stops.get(session), [event]: reason });
    } else if (event === "pause") {
      // A pause lets running tools continue. It replaces a halt, but not an abort.
      delete stops.get(session)?.halt;
    } else if (event === "resume") {
      stops.delete(session);
    } else {
      return;
    }
    this.#publish(stops, [session]);
    if (reason === ENDED) this.#watchers.delete(session);
    if (!this.#watchers.has(session)) stops.delete(session);
  }

  #publish(stops: Stops, sessions: string[]): void {
    for (const session of sessions) {
      const { halt, abort } = stops.get(session) ?? {};
      for (const { listener } of this.#watchers.get(session) ?? [])
        listener?.setHalted(abort ?? halt);
    }
  }

  async #prune(): Promise<void> {
    for (;;) {
      await sleep(LINGER_MS, this.#background);
      for (const [session, watchers] of this.#watchers) {
        const active = watchers.filter((watcher) => !watcher.isStopped);
        this.#watchers.set(session, active);
        if (active.length > 0) continue;
        this.#watchers.delete(session);
        this.#added.delete(session);
        this.#removed.add(session);
      }
      if (this.#watchers.size === 0) return this.close();
      void this.#update();
    }
  }

  /** Tells the stream about new and stopped sessions, or ends it if that fails. */
  async #update(): Promise<void> {
    const stream = this.#stream;
    if (!stream || stream.isUpdating) return;
    stream.isUpdating = true;
    try {
      while (stream === this.#stream && this.#added.size + this.#removed.size > 0) {
        const [add, remove] = [takeBatch(this.#added), takeBatch(this.#removed)];
        await this.#post(stream.id, { sequence: ++stream.sequence, add, remove });
      }
      stream.isUpdating = false;
    } catch {
      stream.controller.abort();
    }
  }

  /** Polls once, or for as long as the stream is buffered. */
  async #poll(): Promise<void> {
    if (this.#isPolling) return;
    this.#isPolling = true;
    do {
      try {
        const remaining = new Set(this.#watchers.keys());
        while (remaining.size > 0 && !this.#stream) await this.#pollBatch(takeBatch(remaining));
      } catch {
        // The next attempt that connects starts polling again if necessary.
        this.#isBuffered &&= !this.#hasStreamFailed;
        this.#isReachable = this.#stream !== undefined;
        if (!this.#isBuffered) break;
      }
      await sleep(POLL_INTERVAL_MS, { isBackground: true });
    } while (this.#isBuffered && !this.isClosed);
    this.#isPolling = false;
  }

  async #pollBatch(sessions: string[]): Promise<void> {
    const eventCount = this.#eventCount;
    let events: ControlEvent[];
    try {
      events = (await this.#post("poll", { sessions })).events as unknown as ControlEvent[];
    } catch (error) {
      if (!(error instanceof Denied && error.reason === "SESSION_NOT_FOUND")) throw error;
      events = sessions.map((session) => ({ event: "abort", data: { session, reason: ENDED } }));
    }
    // An event that arrived during the poll may be more recent than its result.
    if (eventCount !== this.#eventCount) return;
    const stops: Stops = new Map();
    for (const event of events) this.#apply(stops, event);
    this.#publish(stops, sessions);
  }

  #post(name: string, fields: object) {
    const request = { path: `/v1/events/${name}`, body: JSON.stringify(fields) };
    return this.#transport.send(
      { method: "POST", ...request, ...this.#background },
      (body) => body,
    );
  }
}

function takeBatch(sessions: Set<string>): string[] {
  const batch = [...sessions].slice(0, BATCH);
  for (const session of batch) sessions.delete(session);
  return batch;
}

/** Yields the events of a stream. A keep-alive comment yields an event with an empty name. */
async function* readEvents(response: Response): AsyncGenerator<ControlEvent> {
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
      yield { event, data: JSON.parse(field("data:") ?? "{}") };
    }
  }
}
