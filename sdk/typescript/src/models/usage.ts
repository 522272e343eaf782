/** The token counts of a model call, and an estimate of them for when they are not known. */

/** The tokens that one model call used. */
export interface Usage {
  /** All input tokens, including those that were read from or written to a cache. */
  inputTokens: number;
  /** All output tokens, including those used for reasoning. */
  outputTokens: number;
  /** The part of `inputTokens` that was read from a cache. */
  cacheReadTokens?: number | undefined;
  /** The part of `inputTokens` that was written to a cache. */
  cacheWriteTokens?: number | undefined;
  /** Counts that have their own price, such as `cache_write_1h_tokens` and `web_searches`. */
  details?: Readonly<Record<string, number>> | undefined;
  /** The model that answered. The default is the model that was requested. */
  model?: string | undefined;
  /** Properties of the response that select a price, such as `service_tier`. */
  priceContext?: Readonly<Record<string, string>> | undefined;
  /** The cost that the provider states, in billionths of a dollar. It replaces the list price. */
  statedCostNanos?: number | undefined;
  /** A further cost, such as the fee for a hosted tool, in billionths of a dollar. */
  feeNanos?: number | undefined;
  /** Whether the counts are an estimate and were not reported by the provider. */
  estimated?: boolean | undefined;
}

// English text has about four bytes per token, and code has about three.
const BYTES_PER_TOKEN = 3;
const TOKENS_PER_REQUEST = 16;
// A provider scales an image down, so its tokens do not depend on the size of the file.
const IMAGE_TOKENS = 5_000;
const BASE64 = /(?<=[",])[A-Za-z0-9+/]{15000}[A-Za-z0-9+/]*/g;

/**
 * Returns a rough estimate of the tokens in a prompt: one for every three bytes of its JSON form.
 *
 * This is high for prose and code. A byte array or a long Base64 string counts as one image. Add
 * your own allowance for documents, recordings, and anything that the prompt only refers to.
 *
 * @param value Everything that the model will read, such as the messages and the tool definitions.
 */
export function estimateInputTokens(value: unknown): number {
  let images = 0;
  const parents: unknown[] = [];
  const json = JSON.stringify([value], function (name, item) {
    parents.length = parents.indexOf(this) + 1;
    if (parents.includes(item)) return undefined;
    parents.push(item);
    if (ArrayBuffer.isView(this[name]) || item instanceof ArrayBuffer) return ++images;
    return typeof item === "bigint" ? String(item) : item;
  });
  const size = Buffer.byteLength(json.replace(BASE64, () => String(++images)));
  return TOKENS_PER_REQUEST + Math.floor(size / BYTES_PER_TOKEN) + images * IMAGE_TOKENS;
}
