/** The tags of sessions and of model requests. See docs/how-to/report-usage.md. */

import { createHash } from "node:crypto";

import { type Json, object, text } from "./models/json.js";

export type Tags = Readonly<Record<string, string>>;

const HEADER = "x-haltgate-tags";
const MAX_TAGS = 16;
const NAME = /^(?!\.)[\w.-]{1,32}$/;
const VALUE = /^((?![/,=*])[!-~]){1,128}$/;

/** Returns the inherited tags and those of a `tags` option, which take precedence, if any. */
export function sessionTags(tags: Tags = {}, inherited?: Tags): Tags | undefined {
  if (Object.prototype.toString.call(tags) !== "[object Object]") {
    throw new TypeError("tags must be an object whose values are strings");
  }
  const entries = Object.entries({ ...inherited, ...tags });
  if (entries.length > MAX_TAGS)
    throw new RangeError(`a session can have at most ${MAX_TAGS} tags`);
  for (const [name, value] of entries) {
    if (typeof value !== "string") throw new TypeError(`the tag ${name} must be a string`);
    if (!NAME.test(name)) {
      throw new RangeError(
        `the tag name "${name}" must have 1 to 32 letters, digits, dots, hyphens and underscores, ` +
          "and must not start with a dot",
      );
    }
    if (!VALUE.test(value)) {
      throw new RangeError(
        `the value of the tag ${name} must have 1 to 128 visible ASCII characters other than ` +
          "/ , = and *",
      );
    }
  }
  return entries.length > 0 ? Object.fromEntries(entries) : undefined;
}

/** Returns the tag for the end user that a model request names, as the proxy does. */
export function endUserTags(body: Json): Tags | undefined {
  const id = text(body.safety_identifier) || text(body.user) || text(object(body.metadata).user_id);
  if (!id) return undefined;
  if (VALUE.test(id)) return { end_user: id };
  return { end_user: `sha256:${createHash("sha256").update(id).digest("hex").slice(0, 32)}` };
}

/** Adds a session's tags to the header that the proxy reads, and replaces those of the same name. */
export function setTagsHeader(headers: Headers, tags: Tags): void {
  const pairs = headers.get(HEADER)?.split(",") ?? [];
  const kept = pairs.filter((pair) => pair && !Object.hasOwn(tags, pair.split("=")[0]!.trim()));
  headers.set(HEADER, [...kept, ...Object.entries(tags).map((tag) => tag.join("="))].join(","));
}
