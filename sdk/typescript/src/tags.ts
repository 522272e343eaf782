/** The tags of sessions. See docs/how-to/report-usage.md. */

export type Tags = Readonly<Record<string, string>>;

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
