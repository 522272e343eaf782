/**
 * Meters the model requests of the whole program by replacing the global `fetch`.
 *
 * The clients of OpenAI and Anthropic store the `fetch` function when they are created, which is
 * often before `init`. The replacement is therefore installed when this package is loaded, and
 * passes every request on unchanged until `init` is called. A client that was created before that,
 * has its own `fetch` or uses Node's HTTP modules cannot be metered. This module warns about it.
 */

import { subscribe } from "node:diagnostics_channel";
import type { ClientRequest } from "node:http";
import http2 from "node:http2";
import { syncBuiltinESMExports } from "node:module";

import { current } from "./current.js";
import { globalFetches, meteredFetch, SDK_HEADERS } from "../models/fetch.js";
import type { Fetch } from "../models/http-request.js";
import { announced, currentOwner } from "../models/owner.js";
import { namedProvider, providerOfHost, route } from "../models/routes.js";
import { isProxied } from "../models/run-proxy.js";
import { shared } from "../shared.js";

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

/** Starts to look for requests to models that bypass the metering. */
export function watchRequests(): void {
  shared("isWatchingRequests", () => {
    subscribe("undici:request:create", (event) => {
      const { method, origin, path, headers, upgrade } = (event as UndiciEvent).request;
      onRequest(upgrade ? "POST" : method, `${origin}${path}`, String(headers));
    });
    subscribe("http.client.request.start", (event) => {
      const { request } = event as { request: ClientRequest };
      const method = request.hasHeader("upgrade") ? "POST" : request.method;
      const url = `${request.protocol}//${request.getHeader("host")}${request.path}`;
      onRequest(method, url, JSON.stringify(request.getHeaders()));
    });
    // The AWS SDK uses HTTP/2 for Bedrock, for which Node 20 has no diagnostics channel.
    http2.connect = new Proxy(http2.connect, { apply: (...args) => watchHttp2(...args) });
    syncBuiltinESMExports();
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

function watchHttp2(connect: Function, owner: unknown, args: unknown[]): http2.ClientHttp2Session {
  const session: http2.ClientHttp2Session = Reflect.apply(connect, owner, args);
  const { request } = session;
  session.request = (headers, ...rest) => {
    const { ":method": method = "GET", ":path": path = "" } = { ...headers };
    const origin = String(args[0]).replace(/\/$/, "");
    onRequest(String(method), origin + path, JSON.stringify({ ...headers }));
    return request.call(session, headers, ...rest);
  };
  return session;
}

function onRequest(method: string, address: string, headers: string): void {
  const runtime = current.root?.runtime;
  if (!runtime?.metersModels || currentOwner() || announced.size > 0) return;
  if (!URL.canParse(address) || (isProxied(address) && !runtime.isLocal)) return;
  const url = new URL(address);
  const [named, own] = [namedProvider(runtime.providers, url), providerOfHost(url.hostname)];
  const isKnown = named || (own && !own.has_shared_hosts);
  if (named === null || !(isKnown || MODEL_CLIENT.test(headers))) return;
  const found = route(method, url, named);
  if (found === "free" || (found === "unsupported" && !isKnown)) return;
  const advice = headers.includes("aws-sdk-js")
    ? "Give the client the option requestHandler: new FetchHttpHandler()."
    : "Its client does not use the global fetch, or was created before haltgate was imported. " +
      "Import haltgate first, or use haltgate.currentSession().wrap(client).";
  runtime.warnOnce(
    `a request to ${url.origin} was NOT metered, so the budget and the kill switch do not apply ` +
      `to it. ${advice}`,
  );
}
