/**
 * Copies of the providers' clients that send their requests through a metered `fetch`.
 *
 * A copy is an ordinary instance of the client's own class, so type checks and frameworks accept
 * it. This package does not import the SDKs, so it recognizes their clients by their members.
 */

import { Denied, notMetered } from "../errors.js";
import { object } from "../json.js";
import { type Fetch, meteredFetch, throwIfDenied } from "./fetch.js";
import type { Payer } from "./target.js";

type Json = Record<string, unknown>;
type Meter = (inner: Fetch) => Fetch;

/** The members of the OpenAI and Anthropic clients that metering uses. Some are private. */
interface Client {
  fetch: Fetch;
  withOptions(options: object): Client;
  makeRequest(...args: unknown[]): Promise<{ response: Response }>;
  _options?: { x509Transport?: unknown };
  _workloadIdentityAuth?: object;
}

/** The private members of Google's `ApiClient` that metering uses. */
interface GoogleApi {
  getFetch(): Fetch | undefined;
  apiCall(...args: unknown[]): Promise<Response>;
}

// The methods that return an event emitter, which replaces every error with one of the SDK's own.
const STREAM_HELPERS = [
  ...["chat.completions.stream", "chat.completions.runTools", "responses.stream"],
  ...["messages.stream", "beta.messages.stream"],
];
// The position of the `fetch` function among the arguments of `GoogleApi.apiCall`.
const FETCH_ARGUMENT = 5;

/** Returns a metered copy of `client`, or throws `TypeError` if it is not supported. */
export function wrapClient<T extends object>(client: T, payer: Payer): T {
  const meter: Meter = (inner) => meteredFetch(inner, payer);
  if (hasMethods<Client>(client, "fetch", "withOptions", "makeRequest")) {
    return meterCopy(client.withOptions({}), meter) as T;
  }
  if (hasMethods<GoogleApi>(object(client).apiClient, "getFetch", "apiCall")) {
    return wrapGoogle(client as Json, meter) as T;
  }
  throw new TypeError(
    `cannot wrap an object of type ${client?.constructor?.name}; pass a client from a current ` +
      "version of openai, @anthropic-ai/sdk or @google/genai, such as new OpenAI(), or use " +
      "session.modelCall",
  );
}

/** Adds metering to a copy of an OpenAI or Anthropic client, and to its future copies. */
function meterCopy(client: Client, meter: Meter): Client {
  const authentication = client._workloadIdentityAuth?.constructor.name;
  if (client._options?.x509Transport || authentication?.includes("X509")) {
    throw new TypeError(
      "cannot wrap an OpenAI client with an X.509 workload identity, because it does not use its " +
        "fetch option; use session.modelCall instead",
    );
  }
  const { withOptions, makeRequest } = client;
  client.fetch = meter(client.fetch);
  client.withOptions = (options) => meterCopy(withOptions.call(client, options), meter);
  // This method contains the retry loop, so a denial that is thrown here arrives unchanged.
  client.makeRequest = async (...args) => {
    const result = await makeRequest.apply(client, args);
    throwIfDenied(result.response);
    return result;
  };
  for (const path of STREAM_HELPERS) emitDenials(client, path);
  return client;
}

/** Makes the emitters that the method at `path` returns fail with a denial unchanged. */
function emitDenials(client: object, path: string): void {
  const names = path.split(".");
  const name = names.pop()!;
  const resource = names.reduce((owner, each) => object(owner[each]), object(client));
  const method = resource[name];
  if (typeof method !== "function") return;
  resource[name] = (...args: unknown[]) => {
    const emitter = method.apply(resource, args);
    const emit = emitter._emit;
    emitter._emit = (event: string, ...values: unknown[]) => {
      const cause = event === "error" && object(values[0]).cause;
      return emit.call(emitter, event, ...(cause instanceof Denied ? [cause] : values));
    };
    return emitter;
  };
}

/** Returns a metered copy of a `GoogleGenAI` client, which has no method to copy itself. */
function wrapGoogle(client: Json, meter: Meter): Json {
  const original = client.apiClient as GoogleApi;
  // The methods of the class are used, because `original` can be a metered copy itself.
  const { getFetch, apiCall } = original.constructor.prototype as GoogleApi;
  const api: GoogleApi = Object.create(original);
  api.getFetch = () => meter(getFetch.call(api) ?? fetch);
  api.apiCall = async (...args) => {
    args[FETCH_ARGUMENT] = meter((args[FETCH_ARGUMENT] as Fetch | undefined) ?? fetch);
    const response = await apiCall.apply(api, args);
    throwIfDenied(response);
    return response;
  };
  const copy: Json = Object.create(Object.getPrototypeOf(client));
  const recreate = (module: unknown, ...args: unknown[]) =>
    Reflect.construct(object(module).constructor, args);
  for (const [name, value] of Object.entries(client)) {
    // These members are caches, which the copy fills with new modules.
    if (name.startsWith("_")) continue;
    const isModule = object(value).apiClient === original && name !== "live";
    copy[name] = isModule ? recreate(value, api) : value;
  }
  const connect = () => Promise.reject(notMetered("a request for a WebSocket connection"));
  return Object.assign(copy, {
    apiClient: api,
    chats: recreate(client.chats, copy.models, api),
    live: { connect, music: { connect } },
  });
}

function hasMethods<T>(value: unknown, ...names: (keyof T & string)[]): value is T {
  return names.every((name) => typeof object(value)[name] === "function");
}
