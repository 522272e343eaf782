/** Follows the streams of the LangChain models whose requests the adapter counts itself. */

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { EventEmitter, on } from "node:events";

import { BaseCallbackHandler } from "@langchain/core/callbacks/base";
import { registerConfigureHook, setContextVariable } from "@langchain/core/context";
import { BaseChatModel } from "@langchain/core/language_models/chat_models";
import { BaseLLM } from "@langchain/core/language_models/llms";

import type { Meter } from "../adapter-metering.js";
import { object, objects, text } from "../models/json.js";
import { shared } from "../shared.js";

/** A request that the callback has authorized. */
interface OpenRequest {
  meter: Meter;
  /** Reports the request, unless LangChain has already announced its end. */
  end(): Promise<void>;
}

const OBSERVER = "HaltgateOutputObserver";

/** The requests of the stream that is starting in this context. */
export const streamRequests = shared(
  "langchain.streamRequests",
  () => new AsyncLocalStorage<OpenRequest[]>(),
);

/** Passes the parts of a streamed response to its meter. */
export class OutputObserver extends BaseCallbackHandler {
  name = OBSERVER;
  // By default, LangChain does not wait for a callback.
  override awaitHandlers = true;
  /** The length of each block of a response so far. */
  private readonly lengths = new WeakMap<Meter, Map<unknown, number>>();

  constructor(private readonly meterOf: (runId: string) => Meter | undefined) {
    super();
  }

  override copy(): this {
    return this;
  }

  override handleLLMNewToken(
    ...[token, , runId, , , fields]: Parameters<
      NonNullable<BaseCallbackHandler["handleLLMNewToken"]>
    >
  ) {
    const { content, tool_call_chunks } = object(object(fields?.chunk).message);
    const blocks = [...(token ? [] : objects(content)), ...objects(tool_call_chunks)];
    this.onOutput(token + blocks.map(outputOf).join(""), runId);
  }

  override handleChatModelStreamEvent(event: unknown, runId: string) {
    const [{ delta, index }, meter] = [object(event), this.meterOf(runId)];
    if (!meter) return;
    // The fields of a block, such as the arguments of a tool call, are cumulative.
    const [fields, lengths] = [
      outputOf(object(delta).fields),
      this.lengths.get(meter) ?? new Map(),
    ];
    this.onOutput(outputOf(delta) + fields.slice(lengths.get(index)), runId);
    if (fields) this.lengths.set(meter, lengths.set(index, fields.length));
  }

  private onOutput(output: string, runId: string): void {
    const meter = this.meterOf(runId);
    meter?.received(output);
    if (this.raiseError) meter?.signal.throwIfAborted();
  }
}

function outputOf(block: unknown): string {
  return ["text", "thinking", "reasoning", "args"]
    .map((name) => text(object(block)[name]))
    .join("");
}

/** Calls `send`, and passes the output of the models that it calls to `meter`. */
export function observeOutput<T>(meter: Meter, send: () => T): T {
  // A separate scope keeps these variables from reaching the caller.
  return new AsyncResource(OBSERVER).runInAsyncScope(() => {
    setContextVariable(OBSERVER, new OutputObserver(() => meter));
    registerConfigureHook({ contextVar: OBSERVER, inheritable: false });
    return send();
  });
}

/**
 * Wraps the generator behind `model.stream`, because no callback runs when the consumer stops
 * reading.
 */
export function followStreams(): void {
  const wrapped = shared("langchain.wrappedModels", () => new WeakSet<object>());
  for (const { prototype } of [BaseChatModel, BaseLLM]) {
    if (wrapped.has(prototype)) continue;
    wrapped.add(prototype);
    prototype._streamIterator = new Proxy(prototype._streamIterator, {
      apply: (start, model, args) => followed(Reflect.apply(start, model, args)),
    });
  }
}

async function* followed(source: AsyncGenerator<unknown>): AsyncGenerator<unknown> {
  const requests: OpenRequest[] = [];
  let rest: AsyncIterable<unknown> = source;
  try {
    const first = await streamRequests.run(requests, () => source.next());
    if (first.done) return;
    if (requests.some(({ meter }) => meter.isCounting)) rest = readAhead(source);
    yield first.value;
    yield* rest;
  } finally {
    const closed = source.return(undefined);
    // A generator that is being read ahead closes only after its next part, which may never arrive.
    if (rest !== source) closed.catch(() => {});
    await Promise.all([rest === source && closed, ...requests.map(({ end }) => end())]);
  }
}

/** Reads `source` eagerly, so that its usage arrives even if the application drops the stream. */
function readAhead(source: AsyncIterable<unknown>): AsyncIterable<unknown> {
  const emitter = new EventEmitter();
  const queue = on(emitter, "part", { close: ["end"] });
  const reading = (async () => {
    for await (const part of source) emitter.emit("part", part);
  })();
  void reading.catch(() => {}).then(() => emitter.emit("end"));
  return (async function* () {
    for await (const [part] of queue) yield part;
    await reading;
  })();
}
