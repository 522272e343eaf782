/**
 * Supports msw 3 and nock 15, which replace sockets and are therefore below the redirect.
 *
 * Such a mock would pass a request for the proxy on, which would then reach the real provider. It
 * therefore gets the original request first, but may only answer it and not pass it on.
 */

import { notMetered } from "../errors.js";
import { EXCHANGE_HEADER, openExchanges } from "./exchange.js";

export const PASSED_BY_MOCK = "a request that msw or nock passes on to the network";

/** Returns whether such a mock is active, and keeps it from passing on a marked request. */
export function guardSocketMock(): boolean {
  const registry = Reflect.get(globalThis, "__MSW_INTERCEPTORS_REGISTRY");
  const source = registry?.get(Symbol.for("node-http-request-source"));
  if (source?.readyState !== "ACTIVE") return false;
  if (!source.listeners("request").includes(onRequest))
    source.emitter.earlyOn("request", onRequest);
  return true;
}

function onRequest({ request, controller }: { request: Request; controller: any }): void {
  const id = request.headers.get(EXCHANGE_HEADER);
  if (!id) return;
  controller.passthrough = async () => {
    const exchange = openExchanges.get(id);
    if (exchange) exchange.mock = "declined";
    controller.errorWith(notMetered(PASSED_BY_MOCK));
  };
}
