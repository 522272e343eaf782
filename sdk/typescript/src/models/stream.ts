/** The body of a streamed model response, which is metered while it is passed on. */

import type { ModelCall } from "./call.js";
import { parseObject, text } from "./json.js";
import type { ResponseMeter, StreamEvent } from "./response.js";

// A longer event is passed on without being read. The largest real ones contain images.
const MAX_EVENT_BYTES = 64 << 20;
// A message of AWS starts with two lengths and a checksum, and ends with another checksum.
const PRELUDE_BYTES = 12;
const CHECKSUM_BYTES = 4;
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
  format: "sse" | "aws",
  call: ModelCall,
  meter: ResponseMeter,
  signal: AbortSignal,
  onEnd: () => void,
): ReadableStream<Uint8Array> {
  const reader = body.getReader();
  const events = format === "aws" ? splitMessages(reader) : splitEvents(reader);
  const decode = format === "aws" ? decodeMessage : decodeEvent;
  let isOpen = true;
  const interrupt = async (isCanceled: boolean, error?: unknown) => {
    meter.isCanceled ||= isCanceled;
    isOpen = false;
    onEnd();
    reader.cancel(error).catch(() => {});
    await call.interrupted(error);
  };
  return new ReadableStream<Uint8Array>(
    {
      start(controller) {
        const abort = () => {
          controller.error(signal.reason);
          void interrupt(true, signal.reason);
        };
        if (signal.aborted) abort();
        else signal.addEventListener("abort", abort, { once: true });
      },
      async pull(controller) {
        try {
          while (isOpen) {
            const { done, value: event } = await events.next();
            const isForApplication = !done && meter.readEvent(decode(event));
            if (done || meter.isComplete) await call.done(call.currentUsage!());
            if (!isOpen) return;
            if (isForApplication) return controller.enqueue(event);
            if (done) {
              onEnd();
              return controller.close();
            }
          }
        } catch (error) {
          await interrupt(signal.aborted, error);
          throw error;
        }
      },
      cancel: () => interrupt(true),
    },
    new ByteLengthQueuingStrategy({ highWaterMark: READ_AHEAD_BYTES }),
  );
}

/** Yields each server-sent event with the blank line that ends it, and then any remaining bytes. */
async function* splitEvents(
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

function decodeEvent(event: Buffer): StreamEvent {
  const lines = event.toString().split(/[\r\n]/);
  const values = (field: string) =>
    lines.filter((line) => line.startsWith(field)).map((line) => line.slice(field.length).trim());
  return { name: values("event:")[0] ?? "", data: values("data:").join("\n") };
}

/** Yields each message of an AWS event stream, and then any remaining bytes. */
async function* splitMessages(
  reader: ReadableStreamDefaultReader<Uint8Array>,
): AsyncGenerator<Buffer, void> {
  let rest = Buffer.alloc(0);
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    rest = Buffer.concat([rest, chunk.value]);
    while (rest.length >= PRELUDE_BYTES) {
      const length = Math.min(Math.max(rest.readUInt32BE(0), PRELUDE_BYTES), MAX_EVENT_BYTES);
      if (rest.length < length) break;
      yield rest.subarray(0, length);
      rest = rest.subarray(length);
    }
  }
  if (rest.length > 0) yield rest;
}

/** Decodes a message in the format https://smithy.io/2.0/aws/amazon-eventstream.html. */
function decodeMessage(message: Buffer): StreamEvent {
  if (message.length < PRELUDE_BYTES) return { name: "", data: "" };
  const end = PRELUDE_BYTES + message.readUInt32BE(4);
  const headers = message.toString("latin1", PRELUDE_BYTES, end);
  // The name of a header is followed by 7 for a string, and by the string's length in two bytes.
  const header = (name: string) => {
    const at = headers.indexOf(`${name}\x07\x00`) + name.length + 2;
    return at > name.length + 1 ? headers.slice(at + 1, at + 1 + headers.charCodeAt(at)) : "";
  };
  const code = header(":exception-type") || header(":error-code");
  if (code) return { name: "error", data: JSON.stringify({ code }) };
  const name = header(":event-type");
  const data = message.toString("utf8", end, message.length - CHECKSUM_BYTES);
  // `InvokeModelWithResponseStream` wraps each of the model's own events.
  if (name !== "chunk") return { name, data };
  return { name: "", data: Buffer.from(text(parseObject(data).bytes), "base64").toString() };
}
