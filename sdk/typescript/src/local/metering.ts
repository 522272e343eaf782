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

import { type Fetch, meteredFetch } from "../models/fetch.js";
import { shared } from "../shared.js";
import { diverted, divertNodeHttp, urlOf, warnIfUnmetered } from "./node-http.js";

const globalFetches = shared("globalFetches", () => new WeakSet<object>());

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

/** Starts to meter Node's HTTP modules, and to look for requests that bypass the metering. */
export function watchRequests(): void {
  shared("isWatchingRequests", () => {
    subscribe("undici:request:create", (event) => {
      const { method, origin, path, headers, upgrade } = (event as UndiciEvent).request;
      warnIfUnmetered(upgrade ? "POST" : method, `${origin}${path}`, String(headers));
    });
    subscribe("http.client.request.start", (event) => {
      const { request } = event as { request: ClientRequest };
      if (diverted.has(request)) return;
      const method = request.hasHeader("upgrade") ? "POST" : request.method;
      warnIfUnmetered(method, urlOf(request), JSON.stringify(request.getHeaders()));
    });
    divertNodeHttp();
    return true;
  });
}

/** Returns a function with the same properties as `original`, which frameworks use as marks. */
function metered(original: Fetch): Fetch {
  if (typeof original !== "function" || globalFetches.has(original)) return original;
  const send = meteredFetch(original);
  const fetch = new Proxy(original, {
    apply: (_, __, args) => Reflect.apply(send, undefined, args),
  });
  globalFetches.add(fetch);
  return fetch;
}
