/**
 * Reads the usage from the responses of the model APIs, or estimates it.
 *
 * This module performs no I/O. It is a port of `meter.rs` and of the readers in `crates/model-api`,
 * which explain the numbers.
 */

import * as constants from "./constants.js";
import { lostOutput, outputTokens } from "./estimate.js";
import { isEmpty, items, type Json, members, object, objects } from "./json.js";
import { parseObject, sum, text } from "./json.js";
import { type ModelRequest, priceOption } from "./request.js";
import type { Usage } from "./usage.js";

/** An event of a stream. Only the Converse API and errors need its name. */
export interface StreamEvent {
  name: string;
  data: string;
}

type Counts = Record<string, number>;
type Reported = Usage & { cacheReadTokens: number; cacheWriteTokens: number; details: Counts };

// After this time, a provider that fails without any output is assumed to have read the input.
const INPUT_READ_AFTER_MS = 10_000;
const TRAFFIC_TYPES: Record<string, string> = {
  ...{ ON_DEMAND: "standard", ON_DEMAND_PRIORITY: "priority", ON_DEMAND_FLEX: "flex" },
  ...{ 1: "standard", 3: "priority", 4: "flex" },
};
const MODALITIES: Record<string, string> = {
  ...{ IMAGE: "image", VIDEO: "video", AUDIO: "audio", DOCUMENT: "image" },
  ...{ 2: "image", 3: "video", 4: "audio", 5: "image" },
};

/** Collects what a response reveals about its cost. */
export class ResponseMeter {
  /** Whether the last event of a stream has arrived. */
  isComplete = false;
  /** Whether the response is a stream of events. */
  isStream = false;
  /**
   * Whether the application or a halt ended the response. The proxy then charges the highest possible
   * usage, because it cannot trust its caller. The SDK charges the likely usage.
   */
  isCanceled = false;
  readonly #request: ModelRequest;
  readonly #maxOutput: number;
  readonly #priceContext: Record<string, string>;
  readonly #finishedCandidates = new Set<unknown>();
  /** The latest value of each field of Anthropic's usage. */
  readonly #counters: Json = {};
  #uses: Counts = {};
  #model: string;
  #mayReason: boolean;
  #reported: Reported | undefined;
  #statedCostNanos: number | undefined;
  #outputSeen = 0;
  #outputBytes = 0;
  #error: "overload" | "other" | undefined;
  #hasStartedPaidTool = false;
  /** Whether the provider has stopped generating. */
  #hasEnded = false;
  /** Whether `#reported` covers all output that has arrived. */
  #isReportCurrent = false;

  constructor(request: ModelRequest, limit: number) {
    this.#request = request;
    this.#maxOutput = limit * request.candidates;
    this.#model = request.model;
    this.#mayReason = request.mayReason;
    this.#priceContext = { ...request.priceContext };
    const searches = request.api === "chat_completions" && request.usageDetails.web_searches;
    if (searches) this.#uses.web_searches = 1;
  }

  /** Reads a response that is not streamed. */
  readBody(content: string): void {
    if (this.#request.api === "generate_content" && content.trimStart().startsWith("[")) {
      // Without `alt=sse`, Gemini sends the chunks of a stream as an array.
      const { chunks } = parseObject(`{"chunks": ${content}}`);
      return objects(chunks).forEach((chunk) => this.#readChunk(chunk));
    }
    const body = parseObject(content);
    // A transcript can be plain text, and speech is audio.
    if (isEmpty(body) && !this.#request.unreportedUsage) return;
    this.#read(body);
    if (body.error != null) this.#recordError(body);
    this.#hasEnded = true;
  }

  /** Reads an event, and returns whether the application should receive it. */
  readEvent({ name, data }: StreamEvent): boolean {
    const { api, addsUsageChunk } = this.#request;
    if (this.isComplete) return true;
    if (data.trim() === "[DONE]" && api !== "responses") this.#hasEnded = this.isComplete = true;
    const event = parseObject(data);
    const kind = text(event.type) || name;
    if (api === "responses" || api === "compaction") this.#readResponsesEvent(kind, event);
    else if (api === "messages") this.#readMessagesEvent(kind, event);
    else if (api === "converse") this.#readConverseEvent(kind, event);
    else this.#readChunk(event);
    if (kind === "error" || kind === "response.failed" || event.error != null) {
      this.#recordError(event);
      // OpenRouter puts an error next to the text, and reports the usage in a later chunk.
      this.isComplete = items(event.choices).length === 0;
    }
    return !(addsUsageChunk && event.usage && !event.error && items(event.choices).length === 0);
  }

  /**
   * Returns the reported usage, with an estimate for each part that is missing or out of date.
   *
   * @param elapsedMs The time for which the provider has worked on the request.
   */
  usage(elapsedMs: number): Usage {
    const request = this.#request;
    const reported = this.#reported;
    const [model, statedCostNanos] = [this.#model, this.#statedCostNanos];
    if (request.unreportedUsage) {
      const output = this.#hasEnded ? request.unreportedUsage.outputTokens : this.#maxOutput;
      const details = { ...request.unreportedUsage.details };
      if (this.#mediaUnit) details[this.#mediaUnit] = output;
      const unreported = { ...request.unreportedUsage, outputTokens: output, details };
      return { ...(reported ?? unreported), model, statedCostNanos };
    }
    const [seen, output] = [this.#outputSeen, reported?.outputTokens ?? 0];
    const hasInput = Boolean(reported?.inputTokens);
    const isPlausible = output > 0 || (hasInput && seen === 0);
    const hasOutput = this.#hasEnded && this.#isReportCurrent && isPlausible;
    const hasBroken = this.#error
      ? this.#error === "other" || seen > 0
      : !this.isCanceled && !this.#hasEnded && (seen > 0 || elapsedMs >= INPUT_READ_AFTER_MS);
    const usage = hasInput ? reported! : this.#estimateInput(hasBroken);
    const details = { ...this.#uses, ...usage.details };
    const outputTokens = hasOutput ? output : Math.max(output, this.#estimateOutput(elapsedMs));
    if (this.#mediaUnit && !hasOutput) {
      details[this.#mediaUnit] = Math.max(0, outputTokens - (details.output_reasoning_tokens ?? 0));
    }
    return {
      ...usage,
      outputTokens,
      details,
      model,
      priceContext: this.#priceContext,
      statedCostNanos: hasOutput ? statedCostNanos : undefined,
      feeNanos: this.#hasStartedPaidTool || !this.#hasEnded ? request.feeNanos : 0,
      estimated: !(hasInput && hasOutput),
    };
  }

  /** The unit of the image or audio output that the request asks for. */
  get #mediaUnit(): string | undefined {
    const units = ["output_image_tokens", "output_audio_tokens"];
    return units.find((unit) => unit in this.#request.usageDetails);
  }

  #estimateInput(isHighest: boolean): Usage {
    const { api, cacheWrite, inputTokens, maxInputTokens, hasOnlyText } = this.#request;
    const tokens = Math.max(1, inputTokens, isHighest && hasOnlyText ? maxInputTokens : 0);
    const writes = (api === "messages" || api === "converse") && cacheWrite !== "none" ? tokens : 0;
    const details = counts({ cache_write_1h_tokens: cacheWrite === "long" ? writes : 0 });
    return { inputTokens: tokens, outputTokens: 0, cacheWriteTokens: writes, details };
  }

  #estimateOutput(elapsedMs: number): number {
    const [seen, limit] = [this.#outputSeen, this.#maxOutput];
    // Without a stream, nothing shows how far the provider got, and it does not stop early.
    if (!this.#hasEnded && !this.isStream) return limit;
    // The server has ignored the limit.
    if (!this.#mediaUnit && Math.floor(seen / 2) > limit) return seen;
    const allowance =
      constants.HIDDEN_OUTPUT_MIN +
      Math.floor((elapsedMs * constants.HIDDEN_OUTPUT_PER_SECOND) / 1000);
    const mayHide = this.#mayReason || this.#mediaUnit;
    const hidden = mayHide ? Math.max(allowance * this.#request.candidates, seen) : 0;
    const margin = this.#error === "other" ? Math.max(0, this.#outputBytes - seen) : 0;
    const lost = mayHide
      ? constants.UNDELIVERED_OUTPUT
      : lostOutput(this.#reported, Math.max(0, seen - margin));
    return Math.min(limit, seen + margin + hidden + (this.#hasEnded ? 1 : lost));
  }

  /** Reads a whole response, or an event that has the same format. */
  #read(body: Json): void {
    switch (this.#request.api) {
      case "chat_completions":
      case "completions":
        return this.#readChat(body);
      case "responses":
      case "compaction":
        return this.#readResponse(body);
      case "messages":
        return this.#readMessage(body);
      case "generate_content":
        return this.#readGenerateContent(body);
      case "converse":
        return this.#readConverse(body);
      case "embeddings":
      case "embed_content":
        return this.#readEmbeddings(body);
      default:
        return this.#readMedia(body);
    }
  }

  #readChunk(chunk: Json): void {
    this.#read(chunk);
    for (const each of objects(chunk.choices ?? chunk.candidates)) {
      const reason = each.finish_reason || each.finishReason;
      if (reason && reason !== "FINISH_REASON_UNSPECIFIED") {
        this.#finishedCandidates.add(each.index ?? 0);
      }
    }
    this.#hasEnded ||= this.#finishedCandidates.size >= this.#request.candidates;
    this.#hasEnded ||= /\.(done|completed)$/.test(text(chunk.type));
    this.#hasEnded ||= object(chunk.promptFeedback).blockReason != null;
  }

  #readChat(body: Json): void {
    const choices = objects(body.choices);
    for (const each of choices) this.#recordOutput([each.delta ?? each.message, each.text]);
    this.#recordModel(body.model);
    this.#recordPriceOption("service_tier", body.service_tier);
    // The streams of Groq and Moonshot AI have the usage in other places.
    const usage = body.usage ?? object(body.x_groq).usage ?? choices[0]?.usage;
    if (usage != null) this.#recordUsage(openAiUsage(object(usage), "prompt", "completion"), usage);
  }

  #readResponsesEvent(kind: string, event: Json): void {
    const [item, response] = [object(event.item), object(event.response)];
    this.#recordOutput(event.delta);
    if (kind === "response.output_item.done" || item.type === "reasoning") this.#readItem(item);
    this.#readResponse(response);
    const isFinal = /^response\.(completed|incomplete)$/.test(kind);
    if (isFinal || (kind === "response.failed" && response.usage != null)) {
      this.#hasEnded = this.isComplete = true;
    }
  }

  #readResponse(body: Json): void {
    this.#recordModel(body.model);
    if (body.service_tier !== "auto") this.#recordPriceOption("service_tier", body.service_tier);
    if (items(body.output).length > 0) {
      this.#uses = {};
      for (const item of objects(body.output)) this.#readItem(item);
      this.#outputSeen = Math.max(this.#outputSeen, outputTokens(body.output));
    }
    const { usage } = body;
    if (usage != null) this.#recordUsage(openAiUsage(object(usage), "input", "output"), usage);
  }

  #readItem({ type, action, container_id }: Json): void {
    this.#mayReason ||= type === "reasoning";
    if (type === "code_interpreter_call" || type === "shell_call_output") {
      this.#hasStartedPaidTool ||= !this.#request.containers.has(text(container_id));
    }
    if (type === "file_search_call") add(this.#uses, "storage_searches", 1);
    // Opening a page and searching in it are free.
    const isSearch = type === "web_search_call" && (object(action).type ?? "search") === "search";
    if (isSearch) add(this.#uses, "web_searches", 1);
  }

  #readMessagesEvent(kind: string, event: Json): void {
    if (kind === "message_start") {
      this.#readMessage(object(event.message));
      // These counts are provisional, unless the message is complete already.
      this.#isReportCurrent &&= object(event.message).stop_reason != null;
    }
    if (kind === "content_block_start") this.#readBlock(object(event.content_block));
    if (kind === "content_block_delta") this.#recordOutput(event.delta);
    if (kind === "message_delta") this.#readMessage({ usage: event.usage });
    this.isComplete = kind === "message_stop";
    this.#hasEnded ||= this.isComplete || kind === "message_delta";
  }

  #readMessage(body: Json): void {
    const usage = object(body.usage);
    this.#recordModel(body.model);
    for (const block of objects(body.content)) this.#readBlock(block);
    // The counters of a stream are totals, so a later value replaces an earlier one.
    for (const [name, value] of members(usage))
      this.#counters[name] = value ?? this.#counters[name];
    for (const name of constants.PRICE_OPTIONS) this.#recordPriceOption(name, usage[name]);
    for (const { type, model } of objects(usage.iterations)) {
      if (type === "fallback_message") this.#recordModel(model);
    }
    this.#recordUsage(messagesUsage(this.#counters), usage);
    this.#isReportCurrent &&= usage.output_tokens != null;
  }

  #readBlock(block: Json): void {
    const { type, name } = block;
    this.#mayReason ||= type === "thinking" || type === "redacted_thinking";
    if (type === "fallback") this.#recordModel(object(block.to).model);
    if (type === "server_tool_use" && name === "web_search") add(this.#uses, "web_searches", 1);
    if (!text(type).endsWith("_result")) this.#recordOutput(block);
  }

  #readGenerateContent(body: Json): void {
    const [candidates, usage] = [objects(body.candidates), object(body.usageMetadata)];
    this.#recordModel(body.modelVersion);
    for (const { content } of candidates) this.#recordOutput(content);
    const groundings = candidates.map((each) => object(each.groundingMetadata));
    const sources = groundings.flatMap((each) => objects(each.groundingChunks));
    this.#hasStartedPaidTool ||= sources.some(({ maps }) => maps != null);
    const searches = sum(groundings, (each) => items(each.webSearchQueries).length);
    // Before Gemini 3, a request is billed once, however many searches it makes.
    if (searches > 0) this.#uses.web_searches = this.#model.startsWith("gemini-2") ? 1 : searches;
    this.#recordPriceOption("service_tier", TRAFFIC_TYPES[`${usage.trafficType}`]);
    this.#recordPriceOption("service_tier", usage.serviceTier);
    // Vertex AI sends the metadata without counts in all chunks but the last.
    if (members(usage).some(([key]) => key.endsWith("Count")))
      this.#recordUsage(geminiUsage(usage));
  }

  #readConverseEvent(kind: string, event: Json): void {
    if (kind === "contentBlockDelta") this.#readConverseBlock(object(event.delta));
    if (kind === "metadata") this.#readConverse(event);
    this.#hasEnded ||= kind === "messageStop";
    this.isComplete = this.#hasEnded && this.#reported !== undefined;
  }

  #readConverse(body: Json): void {
    const blocks = objects(object(object(body.output).message).content);
    for (const block of blocks) this.#readConverseBlock(block);
    this.#recordModel(object(object(body.trace).promptRouter).invokedModelId);
    this.#recordPriceOption("service_tier", object(body.serviceTier).type);
    this.#recordPriceOption("latency", object(body.performanceConfig).latency);
    if (body.usage != null) this.#recordUsage(converseUsage(object(body.usage)));
  }

  #readConverseBlock(block: Json): void {
    this.#mayReason ||= block.reasoningContent != null;
    this.#hasStartedPaidTool ||= constants.SYSTEM_TOOL_OUTPUT.some((key) => block[key] != null);
    if (block.toolResult == null) this.#recordOutput(block);
  }

  #readEmbeddings(body: Json): void {
    if (body.usageMetadata != null)
      return this.#recordUsage(geminiUsage(object(body.usageMetadata)));
    const usage = object(body.usage);
    const predicted = sum(objects(body.predictions), ({ embeddings }) =>
      count(object(object(embeddings).statistics).token_count),
    );
    this.#recordModel(body.model);
    this.#recordUsage(tokens(predicted + count(usage.prompt_tokens ?? usage.total_tokens)), usage);
  }

  #readMedia(body: Json): void {
    const usage = object(body.usage);
    const seconds = Number(usage.seconds ?? usage.prompt_audio_seconds ?? body.duration ?? NaN);
    let reported = { ...tokens(0), details: { input_audio_seconds: Math.ceil(seconds) } as Counts };
    if (usage.input_tokens != null) {
      reported = openAiUsage(usage, "input", "output");
      // Transcriptions have their own spelling of the details.
      add(reported.details, "input_audio_tokens", object(usage.input_token_details).audio_tokens);
      const words = count(object(usage.output_tokens_details).text_tokens);
      const images = Math.max(0, reported.outputTokens - words);
      if (this.#request.api === "images") reported.details.output_image_tokens = images;
    }
    this.#recordUsage(reported, usage);
  }

  #recordModel(model: unknown): void {
    if (!this.#request.isModelFinal) this.#model = text(model) || this.#model;
  }

  #recordPriceOption(name: string, value: unknown): void {
    if (text(value)) this.#priceContext[name] = priceOption(value);
  }

  #recordOutput(output: unknown): void {
    const tokens = outputTokens(output);
    if (tokens === 0) return;
    this.#outputSeen += tokens;
    this.#outputBytes += outputBytes(output);
    this.#isReportCurrent = false;
  }

  /** Records an error. Its message is ignored, because it can quote the prompt. */
  #recordError(event: Json): void {
    const errors = [event, event.error, object(event.response).error].map(object);
    const codes = JSON.stringify(errors.map(({ type, code, status }) => [type, code, status]));
    const isOverload = constants.OVERLOAD_CODES.some((part) => codes.toLowerCase().includes(part));
    this.#error = isOverload ? "overload" : "other";
  }

  /** Records the totals that the provider reported, and the cost that `fields` may state. */
  #recordUsage(usage: Reported, fields?: unknown): void {
    const cached = usage.cacheReadTokens + usage.cacheWriteTokens;
    const all = [usage.inputTokens, usage.outputTokens, cached, ...Object.values(usage.details)];
    this.#isReportCurrent = all.every((each) => each >= 0);
    // Some compatible servers leave cached tokens out of the input.
    if (cached > usage.inputTokens) usage.inputTokens += cached;
    if (this.#isReportCurrent) this.#reported = usage;

    const stated = this.#request.endpoint.provider.stated_cost;
    if (!stated) return;
    const amount = (keys: string[] = []) => {
      const value = keys.reduce((owner, key) => object(owner)[key], fields);
      return typeof value === "number" && value >= 0 ? value : NaN;
    };
    const units = amount(stated.field) + (object(fields).is_byok ? amount(stated.byok_field) : 0);
    const nanos = Math.round((units / (stated.units_per_usd ?? 1)) * 1e9);
    if (Number.isSafeInteger(nanos)) this.#statedCostNanos = nanos;
  }
}

function openAiUsage(usage: Json, input: string, output: string): Reported {
  const inputs = object(usage[`${input}_tokens_details`]);
  const outputs = object(usage[`${output}_tokens_details`]);
  const inputTokens = count(usage[`${input}_tokens`]);
  // Some compatible servers count reasoning only in the total.
  const rest = inputTokens > 0 ? count(usage.total_tokens) - inputTokens : 0;
  // Mistral, DeepSeek and Moonshot AI have their own names for cache reads.
  const others = [usage.num_cached_tokens, usage.prompt_cache_hit_tokens, usage.cached_tokens];
  const reads = Math.max(...[inputs.cached_tokens, ...others].map(count));
  let writes = Math.max(
    count(inputs.cache_write_tokens),
    count(inputs.cache_creation_input_tokens),
  );
  // OpenRouter counts the same tokens as written and as read if one request does both.
  if (writes === reads && reads <= inputTokens) writes = Math.min(writes, inputTokens - reads);
  const outputTokens = Math.max(count(usage[`${output}_tokens`]), rest);
  // OpenRouter counts the reasoning with another tokenizer, so it can exceed the total.
  const mostReasoning = usage.total_tokens == null ? Infinity : outputTokens;
  return {
    inputTokens,
    outputTokens,
    cacheReadTokens: reads,
    cacheWriteTokens: writes,
    details: counts({
      cache_write_1h_tokens: object(inputs.cache_write_tokens_details).ttl_12h_tokens,
      input_audio_tokens: inputs.audio_tokens,
      input_image_tokens: inputs.image_tokens,
      input_video_tokens: inputs.video_tokens,
      output_image_tokens: outputs.image_tokens,
      output_audio_tokens: outputs.audio_tokens,
      output_reasoning_tokens: Math.min(count(outputs.reasoning_tokens), mostReasoning),
    }),
  };
}

function messagesUsage(usage: Json): Reported {
  // The top-level counts do not include these iterations.
  const extra = objects(usage.iterations).filter(
    (iteration) => iteration.type === "compaction" || iteration.type === "advisor_message",
  );
  const total = (name: string, group?: string) =>
    sum([usage, ...extra], (part) => count((group ? object(part[group]) : part)[name]));
  const [reads, writes] = [total("cache_read_input_tokens"), total("cache_creation_input_tokens")];
  return {
    // Anthropic's count of input tokens excludes those that involve the cache.
    inputTokens: total("input_tokens") + reads + writes,
    outputTokens: total("output_tokens"),
    cacheReadTokens: reads,
    cacheWriteTokens: writes,
    details: counts({
      cache_write_5m_tokens: total("ephemeral_5m_input_tokens", "cache_creation"),
      cache_write_1h_tokens: total("ephemeral_1h_input_tokens", "cache_creation"),
      output_reasoning_tokens: object(usage.output_tokens_details).thinking_tokens,
      web_searches: object(usage.server_tool_use).web_search_requests,
    }),
  };
}

function geminiUsage(usage: Json): Reported {
  const total = (...names: string[]) => sum(names, (name) => count(usage[`${name}TokenCount`]));
  const details = counts({ output_reasoning_tokens: usage.thoughtsTokenCount });
  const units = {
    promptTokens: "input_*_tokens",
    // This is the spelling in the responses of `embedContent`.
    promptToken: "input_*_tokens",
    toolUsePromptTokens: "input_*_tokens",
    cacheTokens: "cache_*_read_tokens",
    candidatesTokens: "output_*_tokens",
  };
  for (const [field, unit] of Object.entries(units)) {
    for (const detail of objects(usage[`${field}Details`])) {
      const modality = text(MODALITIES[`${detail.modality}`]);
      if (modality) add(details, unit.replace("*", modality), detail.tokenCount);
    }
  }
  return {
    ...tokens(total("prompt", "toolUsePrompt"), total("candidates", "thoughts")),
    cacheReadTokens: total("cachedContent"),
    details,
  };
}

function converseUsage(usage: Json): Reported {
  const [reads, writes] = [count(usage.cacheReadInputTokens), count(usage.cacheWriteInputTokens)];
  const details: Counts = {};
  for (const { ttl, inputTokens } of objects(usage.cacheDetails)) {
    add(details, `cache_write_${ttl === "5m" ? "5m" : "1h"}_tokens`, inputTokens);
  }
  return {
    inputTokens: count(usage.inputTokens) + reads + writes,
    outputTokens: count(usage.outputTokens),
    cacheReadTokens: reads,
    cacheWriteTokens: writes,
    details,
  };
}

function tokens(inputTokens: number, outputTokens = 0): Reported {
  return { inputTokens, outputTokens, cacheReadTokens: 0, cacheWriteTokens: 0, details: {} };
}

/** Returns the size of a part of the output. No token is shorter than a byte. */
function outputBytes(output: unknown): number {
  const memberBytes = ([key, value]: [string, unknown]) => {
    if (key === "type" || key === "role") return 0;
    return outputBytes(key === "input" || key === "args" ? JSON.stringify(value) : value);
  };
  const own = Buffer.byteLength(text(output));
  return own + sum(items(output), outputBytes) + sum(members(output), memberBytes);
}

/** Reads a count. A missing one is zero, and a malformed one is NaN. */
function count(value: unknown): number {
  if (value == null) return 0;
  return typeof value === "number" && value >= 0 && value <= constants.COUNT_MAX ? value : NaN;
}

/** Returns the counts that are not zero. */
function counts(values: Json): Counts {
  const result: Counts = {};
  for (const [unit, value] of Object.entries(values)) add(result, unit, value);
  return result;
}

function add(totals: Counts, unit: string, value: unknown): void {
  if (count(value) !== 0) totals[unit] = (totals[unit] ?? 0) + count(value);
}
