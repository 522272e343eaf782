/** Reads the usage from the responses of the model APIs, or estimates it. It performs no I/O. */

import { isEmpty, type Json, object, objects, parseObject } from "./json.js";
import { text, tokenCount, walk } from "./json.js";
import { type Api, BILLED_TOOLS, type ModelRequest, priceContext } from "./request.js";
import { estimateTextTokens, type Usage } from "./usage.js";

const GENERATED_FIELDS = /^(content|text|delta|arguments|partial_json|thinking|reasoning\w*)$/;
// These allowances cover output that an interrupted response does not show.
const HIDDEN_REASONING_TOKENS = 8192;
const UNDELIVERED_TOKENS = 128;
// The estimate for streamed text can be this many times the real count.
const MAX_OVERESTIMATE = 4;

type Counts = Record<string, number>;

/** Collects what a response reveals about its cost. */
export class ResponseMeter {
  /** Whether the last event of a stream has arrived. */
  isComplete = false;
  readonly #request: ModelRequest;
  readonly #maxOutput: number;
  readonly #priceContext: Record<string, string> = {};
  readonly #reported: Json = {};
  readonly #uses: Counts = {};
  readonly #finishedCandidates = new Set<number>();
  #model: string;
  #outputSeen = 0;
  /** Whether the provider has stopped generating. */
  #hasEnded = false;
  /** Whether `#reported` covers all output that has arrived. */
  #isUsageCurrent = false;

  constructor(request: ModelRequest, limit: number) {
    this.#request = request;
    this.#maxOutput = limit * request.candidates;
    this.#model = request.model;
  }

  /** Reads a response that is not streamed. */
  readBody(content: string): void {
    const body = parseObject(content);
    if (isEmpty(body)) return;
    this.#countOutput(body);
    this.#readResponse(body);
    this.#hasEnded = this.#isUsageCurrent = true;
  }

  /** Reads a server-sent event, and returns whether the application should receive it. */
  readEvent(event: string): boolean {
    const lines = event.split(/[\r\n]/).filter((line) => line.startsWith("data:"));
    const data = lines.map((line) => line.slice("data:".length)).join("\n");
    if (data.trim() === "[DONE]") this.#hasEnded = this.isComplete = true;
    const body = parseObject(data);
    if (this.#request.api === "responses") {
      this.#countOutput({ delta: body.delta });
      if (/^response\.(completed|incomplete|failed)$/.test(text(body.type))) {
        this.#hasEnded = this.isComplete = true;
      }
      this.#readResponse(object(body.response));
      return true;
    }
    if (this.#request.api === "messages") {
      this.#countOutput(body.delta);
      this.#readResponse(object(body.message ?? body));
      if (body.type === "message_start") this.#isUsageCurrent = false;
      this.#hasEnded ||= body.type === "message_delta";
      this.isComplete ||= body.type === "message_stop";
      return true;
    }
    const candidates = objects(body.choices ?? body.candidates);
    this.#countOutput(candidates);
    this.#readResponse(body);
    for (const candidate of candidates) {
      if (candidate.finish_reason || candidate.finishReason) {
        this.#finishedCandidates.add(tokenCount(candidate.index));
      }
    }
    this.#hasEnded ||= this.#finishedCandidates.size >= this.#request.candidates;
    this.#hasEnded ||= Boolean(object(body.promptFeedback).blockReason);
    return !(this.#request.addsUsageChunk && body.usage && candidates.length === 0);
  }

  /** Returns the reported usage, or else an estimate that is never zero. */
  usage(): Usage {
    const request = this.#request;
    let usage = USAGE_READERS[request.api](this.#reported);
    const output = usage.outputTokens;
    const hasInput = usage.inputTokens > 0;
    const isPlausible = output > 0 || (hasInput && this.#outputSeen === 0);
    const hasOutput = this.#hasEnded && this.#isUsageCurrent && isPlausible;
    if (!hasInput) {
      const { inputTokens, cacheWrite } = request;
      const writes = request.api === "messages" && cacheWrite !== "none" ? inputTokens : 0;
      const details = { cache_write_1h_tokens: cacheWrite === "long" ? writes : 0 };
      usage = { inputTokens, outputTokens: 0, cacheWriteTokens: writes, details };
    }
    const searches = Number(request.api === "chat" && request.hostedTools.has("web_search"));
    return {
      ...usage,
      outputTokens: hasOutput ? output : Math.max(output, this.#estimateOutput()),
      details: { web_searches: searches, ...this.#uses, ...usage.details },
      model: this.#model,
      priceContext: this.#priceContext,
      estimated: !(hasInput && hasOutput),
    };
  }

  #estimateOutput(): number {
    const seen = this.#outputSeen;
    // Without a stream, nothing shows how far the provider got, and it does not stop early.
    if (!this.#hasEnded && !this.#request.isStreamed) return this.#maxOutput;
    // The server has ignored the limit.
    if (seen > MAX_OVERESTIMATE * this.#maxOutput) return seen;
    const hidden = this.#request.mayReason ? Math.max(HIDDEN_REASONING_TOKENS, seen) : 0;
    return Math.min(this.#maxOutput, seen + hidden + (this.#hasEnded ? 1 : UNDELIVERED_TOKENS));
  }

  #countOutput(value: unknown): void {
    for (const item of walk(value)) {
      for (const [name, field] of Object.entries(item)) {
        const isText = typeof field === "string" && GENERATED_FIELDS.test(name);
        if (field && (isText || name === "args" || name === "input")) {
          this.#outputSeen += estimateTextTokens(isText ? field : JSON.stringify(field));
          this.#isUsageCurrent = false;
        }
      }
    }
  }

  /** Reads a whole response, or the part of one that an event carries. */
  #readResponse(response: Json): void {
    const usage = object(response.usage ?? response.usageMetadata);
    // Counters in a stream are totals, so a later value replaces an earlier one.
    for (const [name, value] of Object.entries(usage)) {
      if (value !== null) this.#reported[name] = value;
    }
    this.#isUsageCurrent ||= !isEmpty(usage);
    Object.assign(this.#priceContext, priceContext(response), priceContext(usage));
    const fallbacks = objects(usage.iterations).filter((i) => text(i.type).includes("fallback"));
    for (const source of [response, ...fallbacks]) {
      this.#model = text(source.model || source.modelVersion) || this.#model;
    }
    const uses: Counts = {};
    for (const item of objects(response.output)) {
      const unit = BILLED_TOOLS.get(text(item.type).replace(/_call$/, ""));
      if (unit && (object(item.action).type ?? "search") === "search") add(uses, unit, 1);
    }
    for (const candidate of objects(response.candidates)) {
      const queries = object(candidate.groundingMetadata).webSearchQueries;
      if (Array.isArray(queries)) add(uses, "web_searches", queries.length);
    }
    for (const [unit, count] of Object.entries(uses)) {
      this.#uses[unit] = Math.max(this.#uses[unit] ?? 0, count);
    }
  }
}

const USAGE_READERS: Record<Api, (usage: Json) => Usage> = {
  chat: (usage) => openAiUsage(usage, "prompt", "completion"),
  responses: (usage) => openAiUsage(usage, "input", "output"),
  embeddings: (usage) => openAiUsage(usage, "prompt", "completion"),
  messages: messagesUsage,
  gemini: geminiUsage,
};

function openAiUsage(usage: Json, input: string, output: string): Usage {
  const inputs = object(usage[`${input}_tokens_details`]);
  const outputs = object(usage[`${output}_tokens_details`]);
  const inputTokens = tokenCount(usage[`${input}_tokens`]);
  // Some compatible servers count reasoning only in the total.
  const rest = inputTokens > 0 ? tokenCount(usage.total_tokens) - inputTokens : 0;
  return {
    inputTokens,
    outputTokens: Math.max(tokenCount(usage[`${output}_tokens`]), rest),
    cacheReadTokens: tokenCount(inputs.cached_tokens),
    cacheWriteTokens: tokenCount(inputs.cache_write_tokens),
    details: counts({
      cache_write_1h_tokens: object(inputs.cache_write_tokens_details).ttl_12h_tokens,
      input_audio_tokens: inputs.audio_tokens,
      input_image_tokens: inputs.image_tokens,
      output_audio_tokens: outputs.audio_tokens,
      output_reasoning_tokens: outputs.reasoning_tokens,
    }),
  };
}

function messagesUsage(usage: Json): Usage {
  // The top-level counts do not include these iterations.
  const extra = objects(usage.iterations).filter(
    (iteration) => iteration.type === "compaction" || iteration.type === "advisor_message",
  );
  const total = (name: string, group?: string) =>
    [usage, ...extra]
      .map((part) => tokenCount((group ? object(part[group]) : part)[name]))
      .reduce((sum, count) => sum + count);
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
      output_reasoning_tokens: total("thinking_tokens", "output_tokens_details"),
      web_searches: total("web_search_requests", "server_tool_use"),
    }),
  };
}

function geminiUsage(usage: Json): Usage {
  const count = (name: string) => tokenCount(usage[`${name}TokenCount`]);
  const details = counts({ output_reasoning_tokens: count("thoughts") });
  const units = {
    prompt: "input_*_tokens",
    toolUsePrompt: "input_*_tokens",
    cache: "cache_*_read_tokens",
    candidates: "output_*_tokens",
  };
  for (const [field, unit] of Object.entries(units)) {
    for (const detail of objects(usage[`${field}TokensDetails`])) {
      const modality = text(detail.modality).toLowerCase().replace("document", "image");
      if (["audio", "image", "video"].includes(modality)) {
        add(details, unit.replace("*", modality), detail.tokenCount);
      }
    }
  }
  return {
    inputTokens: count("prompt") + count("toolUsePrompt"),
    outputTokens: count("candidates") + count("thoughts"),
    cacheReadTokens: count("cachedContent"),
    details,
  };
}

/** Returns the counts that are above zero. */
function counts(values: Json): Counts {
  const result: Counts = {};
  for (const [unit, value] of Object.entries(values)) add(result, unit, value);
  return result;
}

function add(totals: Counts, unit: string, value: unknown): void {
  if (tokenCount(value) > 0) totals[unit] = (totals[unit] ?? 0) + tokenCount(value);
}
