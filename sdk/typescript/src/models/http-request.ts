/** The arguments of one call of `fetch`, in a form that can be read and then sent. */

import { setTagsHeader, type Tags } from "../tags.js";
import { type Json, object } from "./json.js";
import type { RequestBody } from "./request.js";

export type Fetch = typeof globalThis.fetch;

// This is enough for the header of a WAV file.
const FILE_START_BYTES = 64;

export class HttpRequest {
  readonly url: URL;
  readonly method: string;
  readonly headers: Headers;
  readonly signal: AbortSignal | undefined;
  init: RequestInit | undefined;
  readonly #request: Request | undefined;
  #body: Promise<RequestBody> | undefined;

  constructor(
    readonly input: Parameters<Fetch>[0],
    init: RequestInit | undefined,
  ) {
    const request = typeof input === "object" && "url" in input ? input : undefined;
    this.init = init;
    this.#request = request;
    // Some implementations of `fetch` accept a relative URL.
    this.url = new URL(request?.url ?? String(input), "http://localhost");
    this.method = (init?.method ?? request?.method ?? "GET").toUpperCase();
    this.headers = new Headers(init?.headers ?? request?.headers);
    this.signal = init?.signal ?? request?.signal;
  }

  /** Whether an AWS signature covers the body and the headers. */
  get isSigned(): boolean {
    return this.headers.get("authorization")?.startsWith("AWS4-") ?? false;
  }

  /** Whether the body can be read only once. `read` then replaces it with its bytes. */
  get hasStream(): boolean {
    return Symbol.asyncIterator in object(this.init?.body);
  }

  read(): Promise<RequestBody> {
    return (this.#body ??= this.#read());
  }

  /** Adds tags to a request that goes to the proxy of `haltgate run`. */
  addTags(tags: Tags): void {
    setTagsHeader(this.headers, tags);
    this.init = this.#options;
  }

  /** Returns the options of `fetch` with another signal, and with another body if there is one. */
  changed(signal: AbortSignal, body: string | undefined): RequestInit {
    const headers = new Headers(this.headers);
    // A field mask could remove the usage from Gemini's response.
    headers.delete("x-goog-fieldmask");
    if (body !== undefined) headers.delete("content-length");
    return { ...this.#options, signal, headers, ...(body !== undefined && { body }) };
  }

  /** A copy of `init`. That can be a `Request`, whose members a spread leaves out. */
  get #options(): RequestInit {
    const { init, method, headers, signal } = this;
    return { ...init, method, headers, signal, redirect: init?.redirect };
  }

  async #read(): Promise<RequestBody> {
    if (this.hasStream) {
      const body = new Uint8Array(await new Response(this.init?.body).arrayBuffer());
      this.init = { ...this.#options, body };
    }
    const body = this.init?.body;
    if (typeof body === "string") return { text: body };
    const { headers } = this;
    const copy = (body == null && this.#request?.clone()) || new Response(body, { headers });
    if (!copy.headers.get("content-type")?.startsWith("multipart/form-data")) {
      return { text: await copy.text() };
    }
    const [fields, files] = [{} as Json, []] as [Json, { size: number; start: Buffer }[]];
    for (const [name, value] of await copy.formData()) {
      if (typeof value === "string") {
        fields[name] = /^\d+$/.test(value) ? Number(value) : value;
      } else {
        const start = Buffer.from(await value.slice(0, FILE_START_BYTES).arrayBuffer());
        files.push({ size: value.size, start });
      }
    }
    return { text: "", form: { fields, files } };
  }
}
