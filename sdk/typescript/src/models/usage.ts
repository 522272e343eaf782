/** The token counts of a model call, and an estimate of them for when they are not known. */

import { CONTENT_KEYS, ENCRYPTED_BYTES_PER_TOKEN } from "./constants.js";
import { textTokens } from "./estimate.js";
import { isObject, type Json, text } from "./json.js";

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
// Providers add tokens for the role and the boundaries of each message.
const TOKENS_PER_OBJECT = 3;
const TOKENS_PER_REQUEST = 16;
// A provider scales an image down, so its tokens do not depend on the size of the file.
const IMAGE_TOKENS = 5_000;
// The allowance for a document, recording or video. A larger inline file counts by its size.
const FILE_TOKENS = 20_000;
const FILE_BYTES_PER_TOKEN = 20;
const IMAGE_TYPES = /^(image|image_url|input_image|computer_screenshot|image_generation_call)$/;
const FILE_TYPES = /^((input_)?(file|audio|video)|document|audio_url|video_url)$/;
// The fields that lead to the parts of a message. Elsewhere, such as in a schema or in the
// arguments of a tool call, the model reads an object as text even if it looks like an image.
const CONTENT_FIELDS = new Set([
  ...CONTENT_KEYS,
  ...["items", "inlineData", "inline_data", "fileData", "file_data", "prompt", "extras"],
]);
// The fields that contain the data or the URL of an image or a file.
const PAYLOAD_FIELDS = [
  "data",
  "base64",
  "file_data",
  "result",
  "url",
  "uri",
  "image_url",
  "image",
];
// Encrypted reasoning is billed as the text that it contains, which base64 has made longer.
const ENCRYPTED_FIELDS = /^(encrypted_(content|index)|signature|thought(S|_s)ignature)$/;
const ENCRYPTED_TYPES = ["redacted_thinking", "reasoning.encrypted"];
const MAX_DEPTH = 64;

/**
 * Returns a deliberately high estimate of the number of tokens in a prompt.
 *
 * An image or a file in a message counts by its type, and not by the length of its base64
 * encoding. Everything else counts as text.
 *
 * @param value Everything that the model will read, such as the messages and the tool definitions.
 *   It can contain JSON values, byte arrays and objects of any class.
 */
export function estimateInputTokens(value: unknown): number {
  return TOKENS_PER_REQUEST + count(value, [], true);
}

/** Estimates the tokens of a value. It can contain images and files only if `isContent`. */
function count(value: unknown, parents: unknown[], isContent = false): number {
  if (value == null || typeof value === "function") return 0;
  if (parents.includes(value) || parents.length > MAX_DEPTH) return 0;
  if (typeof value === "string" || value instanceof URL) return textTokens(String(value));
  if (typeof value !== "object") return 1 + Math.floor(String(value).length / BYTES_PER_TOKEN);
  const bytes = payloadSize(value);
  if (bytes !== undefined) return fileTokens(bytes);
  parents = [...parents, value];
  if (Array.isArray(value) || value instanceof Set || value instanceof Map) {
    return [...value].reduce<number>((sum, item) => sum + count(item, parents, isContent), 0);
  }
  const fields = value as Json;
  const media = isContent ? mediaPartTokens(fields) : undefined;
  if (media !== undefined) return media + count(withoutPayload(fields), parents);
  let tokens = TOKENS_PER_OBJECT;
  for (const [name, item] of Object.entries(fields)) {
    if (isContent && typeof item === "string" && isEncrypted(fields, name)) {
      tokens += Math.floor(item.length / ENCRYPTED_BYTES_PER_TOKEN);
    } else if (item != null) {
      // In a part that has a type, `input` contains the arguments of a tool call.
      const hasParts = CONTENT_FIELDS.has(name) || (name === "input" && !("type" in fields));
      tokens += textTokens(name) + count(item, parents, isContent && hasParts);
    }
  }
  return tokens;
}

function isEncrypted(fields: Json, name: string): boolean {
  return (
    ENCRYPTED_FIELDS.test(name) || (name === "data" && ENCRYPTED_TYPES.includes(text(fields.type)))
  );
}

/** Returns the tokens of an image or file in a message, or `undefined` for any other object. */
function mediaPartTokens(fields: Json): number | undefined {
  const [kind, url] = [text(fields.type), text(fields.url)];
  const mime =
    text(fields.mimeType || fields.mime_type || fields.mediaType || fields.media_type) ||
    (url.startsWith("data:") ? url.slice("data:".length, 64) : "");
  if (IMAGE_TYPES.test(kind) || mime.startsWith("image/")) return IMAGE_TOKENS;
  if (!FILE_TYPES.test(kind) && !mime) return undefined;
  const nested = fields.source || fields[kind];
  const source = isObject(nested) ? nested : fields;
  if (source.type === "text" || source.type === "content") return undefined;
  const size = payloadSize(PAYLOAD_FIELDS.map((name) => source[name]).find(Boolean));
  if (size === undefined) return FILE_TOKENS;
  return mime.startsWith("text/") ? Math.floor(size / BYTES_PER_TOKEN) + 1 : fileTokens(size);
}

/** Returns the fields of an image or file that its allowance does not cover. */
function withoutPayload(part: Json): Json {
  const otherFields = (fields: Json): Json =>
    Object.fromEntries(
      Object.entries(fields).filter(
        ([name, item]) => !PAYLOAD_FIELDS.includes(name) || payloadSize(item) === undefined,
      ),
    );
  const rest = otherFields(part);
  for (const name of ["source", text(part.type)]) {
    const source = rest[name];
    if (isObject(source)) rest[name] = otherFields(source);
  }
  return rest;
}

/** Returns the length of a string or a byte array, or `undefined` for any other value. */
function payloadSize(value: unknown): number | undefined {
  if (typeof value === "string") return value.length;
  return ArrayBuffer.isView(value) || value instanceof ArrayBuffer ? value.byteLength : undefined;
}

function fileTokens(size: number): number {
  return Math.max(FILE_TOKENS, Math.floor(size / FILE_BYTES_PER_TOKEN));
}
