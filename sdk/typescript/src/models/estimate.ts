/**
 * Estimates the tokens in the JSON of the model APIs, without a tokenizer.
 *
 * This is a port of `estimate.rs` and `stored_objects.rs` in `crates/model-api`, which explain the
 * numbers. The cases in `tests/data/model-calls` keep the results equal.
 */

import * as constants from "./constants.js";
import { asList, isObject, items, type Json, members, object, sum, text } from "./json.js";

const ENCRYPTED_KEYS = /^(encrypted_(content|index)|thought(S|_s)ignature|redactedContent)$/;
const ADDED_KEYS = ["type", "role", "id", "call_id", "index", "status", "logprobs"];
const CONVERSE_FILES = new Map(
  Object.entries({
    image: constants.IMAGE,
    audio: constants.AUDIO,
    document: constants.FILE,
    video: constants.VIDEO,
  }),
);
// Each pattern matches the type of a part and the key of its member.
const TYPED_FILES: [RegExp, number][] = [
  [/^(image source|image_generation_call result)$/, constants.IMAGE],
  [/^(image_url|input_image|computer_screenshot) (image_url|file_id)$/, constants.IMAGE],
  [/^(input_audio|audio_url) (input_audio|audio_url)$/, constants.AUDIO],
  [/^(input_video|video_url) (input_video|video_url)$/, constants.VIDEO],
  [/^(input_file file_(data|url|id)|file file|document_url document_url)$/, constants.FILE],
];

/** Returns the most tokens that any tokenizer can count for a request. */
export function maxInputTokens(body: Json): number {
  return valueTokens(
    body,
    (text) => Math.max(Buffer.byteLength(text), Buffer.byteLength(text.normalize("NFKC"))) + 2,
  );
}

/** Estimates the tokens of a request, or of a part of its messages. */
export function valueTokens(json: unknown, count = textTokens): number {
  if (Array.isArray(json)) return sum(json, (item) => valueTokens(item, count) + 1);
  if (!isObject(json)) return literal(json, count);
  return sum(members(json), ([key, member]) => {
    if (typeof member === "string" && isEncrypted(json, key)) {
      return Math.ceil(member.length / constants.ENCRYPTED_BYTES_PER_TOKEN);
    }
    // In a block with a type, `input` has the arguments of a call.
    const isInput = key === "input" && typeof member !== "string" && json.type == null;
    const isContent = isInput || constants.CONTENT_KEYS.includes(key);
    const tokens = isContent ? valueTokens : literal;
    return media(json, key, count) ?? count(key) + tokens(member, count) + 1;
  });
}

/** Estimates the tokens that the model generated for a part of a response. */
export function outputTokens(json: unknown): number {
  if (json == null) return 0;
  if (Array.isArray(json)) return sum(json, outputTokens);
  if (!isObject(json)) {
    // Rounding up would nearly double a stream that has one token in each event.
    const cost = textCost(String(json));
    return cost && Math.max(1, Math.round(cost / 100));
  }
  return sum(members(json), ([key, member]) => {
    if (ADDED_KEYS.includes(key) || isEncrypted(json, key)) return 0;
    if ((key === "input" || key === "args") && isObject(member)) return literal(member);
    const { data, transcript } = object(member);
    if (key !== "audio" || data == null) return media(json, key) ?? outputTokens(member);
    return (
      Math.ceil(text(data).length / constants.AUDIO_BYTES_PER_TOKEN) + outputTokens(transcript)
    );
  });
}

/** Estimates the tokens of a text. */
export function textTokens(value: string): number {
  return Math.ceil(textCost(value) / 100);
}

/** Returns whether a request has a part that is not known to be text. */
export function hasMedia(json: unknown): boolean {
  if (!isObject(json)) return items(json).some(hasMedia);
  const isUnknown = (part: unknown) =>
    !constants.TEXT_PARTS.includes(text(object(part).type)) &&
    members(part).some(([key]) => !constants.CONVERSE_TEXT_PARTS.includes(key));
  return (
    items(json.content).some(isUnknown) ||
    members(json).some(([key, member]) => allowance(json, key) !== undefined || hasMedia(member))
  );
}

/** Lists the attachments of a request. Only an image that the provider scales down has a bound. */
export function attachments(json: unknown): ("image" | "unbounded")[] {
  if (!isObject(json)) return items(json).flatMap(attachments);
  return members(json).flatMap(([key, member]) => {
    const tokens = allowance(json, key);
    if (tokens === undefined) return attachments(member);
    const isScaled = [json, object(member)].every((part) => part.detail !== "original");
    return tokens === constants.IMAGE && isScaled ? "image" : "unbounded";
  });
}

/** Returns whether a request refers to a conversation, a file or the like at the provider. */
export function hasStoredObjects(body: Json): boolean {
  const isComplete = ({ type = "message", ...item }: Json) => {
    if (type === "message") return item.role != null && item.content != null;
    if (type === "reasoning" || type === "compaction") return Boolean(item.encrypted_content);
    if (type === "function_call" || type === "custom_tool_call") return item.call_id != null;
    return text(type).endsWith("_call_output");
  };
  const input = asList(body.input).map(object);
  return hasReference(body) || input.some((item) => text(item.id) && !isComplete(item));
}

function hasReference(json: unknown): boolean {
  if (!isObject(json)) return items(json).some(hasReference);
  return members(json).some(([name, value]) => {
    const key = fold(name);
    const isToolInput = key === "input" && text(json.type).endsWith("tool_use");
    if (isToolInput || constants.DATA_KEYS.includes(key)) return false;
    const [, inner] = constants.NESTED_REFERENCES.find(([outer]) => outer === key) ?? [];
    return (
      (constants.REFERENCE_KEYS.includes(key) && asList(value).some(text)) ||
      (constants.KEYS_WITH_ID.includes(key) && text(object(value).id) !== "") ||
      (key.endsWith("url") && /^(?!https?:)\w+:\/\//.test(text(value))) ||
      members(value).some(([name, id]) => fold(name) === inner && text(id)) ||
      hasReference(value)
    );
  });
}

function fold(key: string): string {
  return key.toLowerCase().replaceAll("_", "");
}

/** Estimates a value that the model reads entirely as text. */
function literal(json: unknown, count = textTokens): number {
  if (json == null) return 1;
  if (Array.isArray(json)) return sum(json, (item) => literal(item, count) + 1);
  if (!isObject(json)) return count(String(json));
  return sum(members(json), ([key, member]) => count(key) + literal(member, count) + 1);
}

function isEncrypted({ type }: Json, key: string): boolean {
  if (key === "data") return type === "redacted_thinking" || type === "reasoning.encrypted";
  return key === "signature" ? type != null : ENCRYPTED_KEYS.test(key);
}

/** Estimates a member that is a file. Everything next to its payload counts as text. */
function media(part: Json, key: string, count = textTokens): number | undefined {
  const tokens = allowance(part, key);
  if (tokens === undefined) return undefined;
  const isPayload = ([name, value]: [string, unknown]) =>
    name === "source"
      ? isConverseFile(value)
      : constants.PAYLOAD_KEYS.includes(name) && typeof value === "string";
  const others = members(part[key]).filter((member) => !isPayload(member));
  return tokens + literal(Object.fromEntries(others), count);
}

function isConverseFile(source: unknown): boolean {
  const { bytes, s3Location } = object(source);
  return (bytes ?? s3Location) != null && members(source).length === 1;
}

function allowance(part: Json, key: string): number | undefined {
  const [kind, value] = [text(part.type), part[key]];
  if (!isObject(value) && typeof value !== "string") return undefined;
  const member = object(value);
  if (!kind && isConverseFile(member.source)) return CONVERSE_FILES.get(key);
  if (kind === "document" && key === "source") {
    return ["base64", "url", "file"].includes(text(member.type)) ? constants.FILE : undefined;
  }
  const typed = kind ? TYPED_FILES.find(([pattern]) => pattern.test(`${kind} ${key}`)) : undefined;
  if (typed || !isObject(value) || !/^(inline|file)(D|_d)ata$/.test(key)) return typed?.[1];
  const [type = ""] = text(member.mimeType ?? member.mime_type).split("/");
  // The model reads the decoded text, so here the length does matter.
  if (type === "text" && typeof member.data === "string") return Math.ceil(member.data.length / 3);
  return CONVERSE_FILES.get(type) ?? constants.FILE;
}

/** Returns the cost of a text, in hundredths of a token. */
function textCost(value: string): number {
  const isPunctuation = (char: string) => /^[!-/:-@[-`{-~]$/.test(char);
  let [cost, previous] = [0, "\n"];
  for (const [piece, word] of value.matchAll(/([A-Za-z0-9]+)|[^]/gu)) {
    // A space is part of the word that follows it, but not of a number.
    if (word) cost += wordCost(word) + (previous === " " && word[0]! <= "9" ? 100 : 0);
    else if (piece === " ") cost += previous === " " ? 15 : previous === "\n" ? 60 : 0;
    else if (piece < "\x80" && piece === previous) cost += 50;
    else if (isPunctuation(piece) && isPunctuation(previous)) cost += 70;
    else cost += piece.length > 1 ? 400 : piece > "\u07ff" ? 200 : 100;
    previous = piece;
  }
  return cost;
}

/** Returns the cost of a run of ASCII letters and digits, in hundredths of a token. */
function wordCost(word: string): number {
  let [cost, letters, consonants, previous] = [0, 0, 0, "0"];
  for (const char of word) {
    const isUpper = char >= "A" && char <= "Z";
    if (char <= "9" || previous <= "9" || (isUpper && previous >= "a")) letters = consonants = 0;
    letters++;
    consonants = "aeiouyAEIOUY".includes(char) ? 0 : consonants + 1;
    // Long words and long runs of consonants are unlikely to be in the vocabulary.
    if (letters === 1) cost += 100;
    else if (letters > 12 || consonants > 3) cost += 70;
    else cost += isUpper ? 45 : letters > 4 ? 28 : 0;
    previous = char;
  }
  const looksRandom = word.length >= 6 && /\d/.test(word);
  return looksRandom ? Math.max(cost, word.length * 92) : cost;
}

/** Estimates the output tokens that a broken stream has lost. */
export function lostOutput(
  reported: { inputTokens: number; cacheReadTokens?: number | undefined } | undefined,
  seen: number,
): number {
  const { inputTokens = 0, cacheReadTokens = 0 } = reported ?? {};
  const input =
    Math.floor((inputTokens - cacheReadTokens) / constants.INPUT_PER_OUTPUT) +
    Math.floor(cacheReadTokens / constants.CACHED_INPUT_PER_OUTPUT);
  return Math.max(constants.UNDELIVERED_OUTPUT, seen + input);
}
