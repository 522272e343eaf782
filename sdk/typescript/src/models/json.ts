/** Readers for JSON of unknown shape. A value of the wrong type counts as absent. */

export { tokenCount } from "../outcome.js";

export type Json = Record<string, unknown>;

export function isObject(value: unknown): value is Json {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

export function object(value: unknown): Json {
  return isObject(value) ? value : {};
}

export function objects(value: unknown): Json[] {
  return Array.isArray(value) ? value.filter(isObject) : [];
}

export function items(value: unknown): unknown[] {
  return Array.isArray(value) ? value : [];
}

export function members(value: unknown): [string, unknown][] {
  return Object.entries(object(value));
}

export function sum<T>(values: readonly T[], count: (value: T) => number): number {
  return values.reduce((total, value) => total + count(value), 0);
}

export function asList(value: unknown): unknown[] {
  return Array.isArray(value) ? value : value == null ? [] : [value];
}

export function text(value: unknown): string {
  return typeof value === "string" ? value : "";
}

export function isEmpty(value: Json): boolean {
  return Object.keys(value).length === 0;
}

/** Returns a JSON object, or an empty one if the content is anything else. */
export function parseObject(content: string): Json {
  try {
    return object(JSON.parse(content));
  } catch {
    return {};
  }
}

/** Yields every object in a JSON value. */
export function* walk(value: unknown): Generator<Json> {
  const stack = [value];
  while (stack.length > 0) {
    const item = stack.pop();
    if (isObject(item)) yield item;
    if (typeof item === "object" && item)
      for (const child of Object.values(item)) stack.push(child);
  }
}
