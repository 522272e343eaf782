/**
 * Meters the model requests of the whole program by replacing the global `fetch`.
 *
 * The clients of OpenAI and Anthropic store the `fetch` function when they are created, which is
 * often before `init`. The replacement is therefore installed when this package is loaded, and
 * passes every request on unchanged until `init` is called. A client that was created before that,
 * or has its own `fetch`, cannot be metered. This module sees such a client's requests on Node's
 * diagnostics channel, and warns about them.
 */

import { subscribe } from "node:diagnostics_channel";

import { current } from "./current.js";
import { warn } from "../errors.js";
import {
  type Fetch,
  isBeingMetered,
  isProxied,
  meteredFetch,
  SDK_HEADERS,
} from "../models/fetch.js";
import { findApi } from "../models/request.js";
import { shared } from "../shared.js";

const MARKER = Symbol.for("haltgate.fetch");
// The Vercel AI SDK identifies itself in the header `user-agent`.
const MODEL_CLIENT = new RegExp([...SDK_HEADERS, "ai-sdk/"].join("|"), "i");

interface RequestEvent {
  request: { method: string; origin: unknown; path: string; headers: unknown };
}

const state = shared("watchedRequests", () => ({ isWatching: false, hasWarned: false }));

/** Replaces the global `fetch`, unless a copy of this package has already done so. */
export function interceptFetch(): void {
  const original: Fetch | undefined = globalThis.fetch;
  if (!original || MARKER in original) return;
  const metered = meteredFetch(original, meteredSession, { isShared: true });
  const fetch: Fetch = (...args) => (meteredSession() ? metered : original)(...args);
  // `Reflect.set` does not throw if the global object is frozen.
  Reflect.set(globalThis, "fetch", Object.assign(fetch, original, { [MARKER]: true }));
}

/** Starts to look for requests to models that bypass the metering. */
export function watchRequests(): void {
  if (!state.isWatching)
    subscribe("undici:request:create", (event) => onRequest(event as RequestEvent));
  state.isWatching = true;
}

/** Returns the session to which the global `fetch` charges model requests, if any. */
export function meteredSession() {
  const run = current.run.getStore() ?? current.root;
  return run?.runtime.metersModels ? run.session : undefined;
}

function onRequest({ request }: RequestEvent): void {
  const url = `${request.origin}${request.path.split("?")[0]}`;
  if (!findApi(request.method, url)) return;
  if (isBeingMetered() || isProxied(url)) {
    current.hasPrices = true;
  } else if (!state.hasWarned && meteredSession() && MODEL_CLIENT.test(String(request.headers))) {
    state.hasWarned = true;
    warn(
      `a request to ${url} was NOT metered, so the budget and the kill switch do not apply to ` +
        "it. Its client has its own fetch function, or was created before haltgate was imported. " +
        "Import haltgate first, or use haltgate.currentSession().wrap(client).",
    );
  }
}
