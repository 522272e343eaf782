/** The body of a streamed model response, which is metered while it is passed on. */

import type { ModelCall } from "./call.js";
import type { ResponseMeter } from "./response.js";

// A longer event is passed on without being read. The largest real ones contain images.
const MAX_EVENT_BYTES = 64 << 20;
// The stream reads this far ahead of the application. A response that the application drops without
// canceling it, as Google's SDK does after `break`, therefore still ends and is reported.
const READ_AHEAD_BYTES = 64 << 20;

/**
 * Returns a stream of the events in `body`. The call is reported before the last one is passed on.
 *
 * @param signal Closes the connection, and makes the stream fail with the signal's reason.
 * @param onEnd Is called when the stream has ended for any reason.
 */
export function meteredStream(
  body: ReadableStream<Uint8Array>,
  call: ModelCall,
  meter: ResponseMeter,
  signal: AbortSignal,
  onEnd: () => void,
): ReadableStream<Uint8Array> {
  const reader = body.getReader();
  const events = readEvents(reader);
  let isOpen = true;
  const interrupt = async (error?: unknown) => {
    isOpen = false;
    onEnd();
    reader.cancel(error).catch(() => {});
    await call.interrupted(error);
  };
  return new ReadableStream<Uint8Array>(
    {
      start(controller) {
        const cut = () => {
          controller.error(signal.reason);
          void interrupt(signal.reason);
        };
        if (signal.aborted) cut();
        else signal.addEventListener("abort", cut, { once: true });
      },
      async pull(controller) {
        try {
          while (isOpen) {
            const { done, value: event } = await events.next();
            const isForApplication = !done && meter.readEvent(event.toString());
            if (done || meter.isComplete) await call.done(meter.usage());
            if (!isOpen) return;
            if (isForApplication) return controller.enqueue(event);
            if (done) {
              onEnd();
              return controller.close();
            }
          }
        } catch (error) {
          await interrupt(error);
          throw error;
        }
      },
      cancel: () => interrupt(),
    },
    new ByteLengthQueuingStrategy({ highWaterMark: READ_AHEAD_BYTES }),
  );
}

/** Yields each server-sent event with the blank line that ends it, and then any remaining bytes. */
async function* readEvents(
  reader: ReadableStreamDefaultReader<Uint8Array>,
): AsyncGenerator<Buffer, void> {
  // In Latin-1, each character is one byte, so the bytes are passed on exactly as they arrived.
  let [event, tail] = ["", ""];
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    // Only the new bytes are searched, with the three before them in which an ending can start.
    const fresh = tail + Buffer.from(chunk.value).toString("latin1");
    let start = 0;
    for (const match of fresh.matchAll(/\r\n\r\n|\n\n|\r\r/g)) {
      const end = match.index + match[0].length;
      yield Buffer.from(event + fresh.slice(start, end), "latin1");
      [event, start] = ["", end];
    }
    const tailStart = Math.max(start, fresh.length - 3);
    event += fresh.slice(start, tailStart);
    tail = fresh.slice(tailStart);
    if (event.length > MAX_EVENT_BYTES) {
      yield Buffer.from(event, "latin1");
      event = "";
    }
  }
  if (event || tail) yield Buffer.from(event + tail, "latin1");
}
