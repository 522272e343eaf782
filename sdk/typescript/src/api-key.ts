import { readFileSync, statSync } from "node:fs";
import { resolve } from "node:path";

// A node's clock may be this far ahead of the client's.
const CLOCK_SKEW_MS = 60_000;

/** An API key or a JWT, which can come from a file that another process replaces. */
export class ApiKey {
  readonly file: string | undefined;
  #text: string;

  constructor(text: string | undefined, file?: string) {
    if (text && file) throw new TypeError("pass either apiKey or apiKeyFile, but not both");
    this.#text = file ? read(file) : validate(text ?? "", "apiKey");
    // A pipe can be read only once.
    this.file = file && statSync(file).isFile() ? resolve(file) : undefined;
  }

  /** Returns the key to send. */
  current(): string {
    try {
      if (this.file) this.#text = read(this.file);
    } catch {
      // The file can be missing or empty while it is being replaced.
    }
    return this.#text;
  }

  /** Returns whether a rejected key has been replaced, or is due to be. */
  isOutdated(rejected: string): boolean {
    if (!this.file) return false;
    const isDue = Number(claims(rejected)?.exp) * 1000 < Date.now() + CLOCK_SKEW_MS;
    return isDue || rejected !== this.current();
  }
}

function read(file: string): string {
  return validate(readFileSync(file, "latin1").trim(), `API key in ${file}`);
}

function validate(text: string, name: string): string {
  if (/^[!-~]+$/.test(text)) return text;
  throw new TypeError(`invalid ${name}: expected printable ASCII characters without spaces`);
}

/** Returns the unverified claims of a token, if it is a JWT. */
function claims(token: string): { exp?: unknown } | undefined {
  try {
    return JSON.parse(Buffer.from(token.split(".")[1] ?? "", "base64url").toString());
  } catch {
    return undefined;
  }
}
