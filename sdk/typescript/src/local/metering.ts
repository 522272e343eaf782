/**
 * Meters the model requests of the whole program, in the global `fetch` and Node's HTTP modules.
 *
 * The clients of OpenAI and Anthropic store the `fetch` function when they are created, which is
 * often before `init`. The replacement is therefore installed when this package is loaded, and
 * passes every request on unchanged until `init` is called. A client that was created before that
 * or uses the package `undici` cannot be metered. This module warns about it.
 */

import { subscribe } from "node:diagnostics_channel";
import type { ClientRequest } from "node:http";

import { current } from "./current.js";
import { globalFetches, meteredFetch, SDK_HEADERS } from "../models/fetch.js";
import type { Fetch } from "../models/http-request.js";
import { announced, currentOwner } from "../models/owner.js";
import { namedProvider, providerOfHost, route } from "../models/routes.js";
import { isProxied, proxiedProvider } from "../models/run-proxy.js";
import { shared } from "../shared.js";
import { diverted, divertHttp1, divertHttp2, urlOf } from "./node-http.js";

// The Vercel AI SDK and the AWS SDK identify themselves in the header `user-agent`.
const MODEL_CLIENT = new RegExp([...SDK_HEADERS, "ai-sdk/", "bedrock-runtime"].join("|"), "i");

interface UndiciEvent {
  request: { method: string; origin: unknown; path: string; headers: unknown; upgrade: unknown };
}

/**
 * Replaces the global `fetch`, unless a copy of this package has already done so.
 *
 * @param isPermanent Whether every function that is later assigned to `fetch` is metered too. The
 *   development server of Next.js restores the original function whenever a file changes.
 */
export function interceptFetch({ isPermanent }: { isPermanent: boolean }): void {
  if (!globalThis.fetch) return;
  let value = metered(globalThis.fetch);
  const accessor = { get: () => value, set: (other: Fetch) => void (value = metered(other)) };
  const property = isPermanent ? accessor : { value, writable: true };
  // `Reflect.defineProperty` does not throw if the global object is frozen.
  Reflect.defineProperty(globalThis, "fetch", { ...property, configurable: true });
}

/** Returns the session to which the global `fetch` charges model requests, if any. */
export function meteredSession() {
  const run = current.run.getStore() ?? current.root;
  return run?.runtime.metersModels ? run.session : undefined;
}

/** Starts to meter Node's HTTP modules, and to look for requests that bypass the metering. */
export function watchRequests(): void {
  shared("isWatchingRequests", () => {
    subscribe("undici:request:create", (event) => {
      const { method, origin, path, headers, upgrade } = (event as UndiciEvent).request;
      onRequest(upgrade ? "POST" : method, `${origin}${path}`, String(headers));
    });
    subscribe("http.client.request.start", (event) => {
      const { request } = event as { request: ClientRequest };
      if (diverted.has(request)) return;
      const method = request.hasHeader("upgrade") ? "POST" : request.method;
      onRequest(method, urlOf(request), JSON.stringify(request.getHeaders()));
    });
    divertHttp1(selectMeter);
    divertHttp2(selectMeter);
    return true;
  });
}

/** Returns a function with the same properties as `original`, which frameworks use as marks. */
function metered(original: Fetch): Fetch {
  if (typeof original !== "function" || globalFetches.has(original)) return original;
  const send = meteredFetch(original, meteredSession, { isShared: true });
  const fetch = new Proxy(original, {
    apply: (_, __, args) => Reflect.apply(send, undefined, args),
  });
  globalFetches.add(fetch);
  return fetch;
}

function selectMeter(method: string, address: string, headers: string) {
  const owner = currentOwner();
  if (owner && !owner.adapter) return undefined;
  const session = meteredSession();
  // A request that only the proxy counts needs nothing but the tags.
  if (!session || (isOnlyForProxy(address) && !session.tags)) return undefined;
  const kind = classify(method, address, headers);
  if (!kind) return undefined;
  // Other runtimes implement these modules differently.
  if (kind === "unknown" || process.versions.bun || process.versions.deno)
    return void onRequest(method, address, headers);
  return (inner: Fetch) =>
    meteredFetch(inner, meteredSession, { isShared: true, isDiverted: true });
}

function onRequest(method: string, address: string, headers: string): void {
  const runtime = current.root?.runtime;
  if (!runtime?.metersModels || currentOwner() || isOnlyForProxy(address)) return;
  const kind = classify(method, address, headers);
  if (!kind) return;
  const advice =
    kind === "unknown"
      ? "Haltgate does not know its API. If it calls a model, use an adapter or session.modelCall. " +
        "Otherwise, exempt its URL with the option providers of init."
      : headers.includes("aws-sdk-js")
        ? "Give the client the option requestHandler: new FetchHttpHandler()."
        : "Its client has its own fetch or proxy agent, or was created before haltgate was imported. " +
          "Import haltgate first, or use haltgate.currentSession().wrap(client).";
  // Without its body, this request looks the same as one that a callback has announced.
  const exception = announced.size > 0 ? " Ignore this if its model has haltgateCallback." : "";
  runtime.warnOnce(
    `a request to ${new URL(address).origin} was NOT metered, so the budget and the kill switch ` +
      `do not apply to it. ${advice}${exception}`,
  );
}

function isOnlyForProxy(address: string): boolean {
  return URL.canParse(address) && isProxied(address) && !current.root?.runtime.isLocal;
}

/**
 * Classifies a request without reading its body. It is `billable` if `init` must count or refuse it,
 * and `unknown` if it has an unknown path on a host that also serves other things than models.
 */
function classify(method: string, address: string, headers: string) {
  const runtime = current.root?.runtime;
  if (!runtime || method === "CONNECT" || !URL.canParse(address)) return undefined;
  const url = new URL(address);
  const named = proxiedProvider(address) ?? namedProvider(runtime.providers, url);
  const own = providerOfHost(url.hostname);
  if (named === null || !(named || own || MODEL_CLIENT.test(headers))) return undefined;
  const found = route(method, url, named);
  if (found === "free") return undefined;
  if (found !== "unsupported" || named || (own && !own.has_shared_hosts)) return "billable";
  return own && method === "POST" ? "unknown" : undefined;
}
