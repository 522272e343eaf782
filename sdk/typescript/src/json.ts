/** JSON without the silent changes that `JSON.parse` and `JSON.stringify` make to numbers. */

/** A JSON value. An integer that a `number` cannot store is a `bigint`. */
export type Json = null | boolean | number | bigint | string | Json[] | JsonObject;
/** A JSON object. */
export type JsonObject = { [name: string]: Json };

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{}]|[^\s",:[\]{}]+/g;

/**
 * Parses JSON, and throws if an object has a duplicate key.
 *
 * An integer that would lose digits becomes a `bigint`. Any other number that would lose digits
 * becomes `NaN`, which is never passed to a tool.
 */
export function parseJson(text: string): Json {
  // The built-in parser checks the syntax, so the code below can assume that it is valid.
  JSON.parse(text);
  const tokens = text.match(TOKEN)!;
  let position = 0;
  const readUntil = <T>(end: string, readItem: () => T): T[] => {
    const items = [];
    while (tokens[position] !== end) items.push(readItem());
    position++;
    return items;
  };
  const read = (): Json => {
    const token = tokens[position++]!;
    if (token === "[") return readUntil("]", read);
    if (token !== "{") return /^[-\d]/.test(token) ? parseNumber(token) : JSON.parse(token);
    const members = readUntil("}", () => [read() as string, read()] as const);
    const object = Object.fromEntries(members);
    if (Object.keys(object).length < members.length) throw new SyntaxError("duplicate JSON key");
    return object;
  };
  return read();
}

function parseNumber(token: string): number | bigint {
  const digits = (text: string) => text.replace(/e.*|[-.]/gi, "").replace(/^0+|0+$/g, "");
  const number = Number(token);
  if (digits(String(number)) === digits(token)) return number;
  return /^-?\d+$/.test(token) ? BigInt(token) : NaN;
}

/** Serializes a value. With sorted keys, which is the default, equal values have equal text. */
export function dumpJson(value: Json, sortKeys = true): string {
  if (typeof value === "bigint" || typeof value === "number") return String(value);
  if (typeof value !== "object" || value === null) return JSON.stringify(value);
  if (Array.isArray(value)) return `[${value.map((item) => dumpJson(item, sortKeys)).join(",")}]`;
  const names = sortKeys ? Object.keys(value).sort() : Object.keys(value);
  const members = names.map((name) => `${dumpJson(name)}:${dumpJson(value[name]!, sortKeys)}`);
  return `{${members.join(",")}}`;
}

/** Returns whether `value` is a plain object, including one from another realm. */
export function isRecord(value: unknown): value is Record<string, unknown> {
  if (typeof value !== "object" || value === null) return false;
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Returns the fields of a value of unknown shape. Anything but an object has none. */
export function object(value: unknown): Record<string, unknown> {
  return typeof value === "object" && value && !Array.isArray(value) ? (value as JsonObject) : {};
}
