/** Polls for halts while the requests of an ended session run, because it gets no events. */

import type { Channel } from "../channel.js";
import { warn } from "../errors.js";
import { sleep, type Transport } from "../transport.js";
import type { ControlEvent } from "../watcher.js";

// This exceeds the interval of the idle check in `background.ts`, which counts a poll as activity.
const POLL_INTERVAL_MS = 1000;

interface Poller {
  listeners: Set<{ channel: Channel; session: string; onHalt: () => void }>;
  stop: AbortController;
}

// All sessions of a client share one poll.
const pollers = new WeakMap<Transport, Poller>();

/** Calls `onHalt` on a halt that `channel` does not see, until the returned function is called. */
export function pollForHalt(channel: Channel, session: string, onHalt: () => void): () => void {
  const { transport } = channel;
  const poller: Poller = pollers.get(transport) ?? {
    listeners: new Set(),
    stop: new AbortController(),
  };
  const listener = { channel, session, onHalt };
  poller.listeners.add(listener);
  // The loop ends by throwing when it is stopped.
  if (!pollers.has(transport)) poll(transport, poller).catch(() => {});
  pollers.set(transport, poller);
  return () => {
    poller.listeners.delete(listener);
    if (poller.listeners.size > 0) return;
    pollers.delete(transport);
    poller.stop.abort();
  };
}

async function poll(transport: Transport, { listeners, stop }: Poller): Promise<void> {
  const background = { isBackground: true, signal: stop.signal };
  for (;;) {
    await sleep(POLL_INTERVAL_MS, background);
    const unwatched = [...listeners].filter((each) => !each.channel.isWatching(each.session));
    if (unwatched.length === 0) continue;
    const sessions = [...new Set(unwatched.map((each) => each.session))];
    let halted: unknown[];
    try {
      const events = await transport.send(
        {
          method: "POST",
          path: "/v1/events/poll",
          body: JSON.stringify({ sessions }),
          ...background,
        },
        (body) => body.events as unknown as ControlEvent[],
      );
      halted = events.filter(({ event }) => event === "halt").map(({ data }) => data.session);
    } catch (error) {
      stop.signal.throwIfAborted();
      warn(`cannot poll for halts, so aborted requests are cut: ${error}`);
      halted = sessions;
    }
    for (const { session, onHalt } of listeners) if (halted.includes(session)) onHalt();
  }
}
