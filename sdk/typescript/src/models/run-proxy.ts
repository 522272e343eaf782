/** Recognizes the requests that the proxy of `haltgate run` meters. */

import { object } from "./json.js";
import { type ProviderData, PROVIDERS } from "./provider-data.js";
import { isUnder, providerOfHost } from "./routes.js";

/** Returns whether a URL is under one of the base URLs that `haltgate run` has set. */
export function isProxied(url: string): boolean {
  const proxy = process.env.HALTGATE_PROXY_URL;
  return Boolean(proxy) && isUnder(url, proxy!);
}

/** Returns the provider behind such a URL, whose first own segment is the name of the upstream. */
export function proxiedProvider(url: string): ProviderData | undefined {
  const proxy = process.env.HALTGATE_PROXY_URL?.replace(/\/+$/, "");
  return proxy ? PROVIDERS.find(({ id }) => isUnder(url, `${proxy}/${id}`)) : undefined;
}

/**
 * Returns whether the global `fetch` sends a request through the HTTPS proxy of `haltgate run`, which
 * then meters it. In case of doubt it returns false, and `isChargedByRun` decides later.
 */
export function isIntercepted(url: URL, init: RequestInit | undefined): boolean {
  const { env, versions } = process;
  const host = (value = "") => (URL.canParse(value) ? new URL(value).host : undefined);
  const proxy = host(env.HALTGATE_PROXY_URL);
  if (!proxy || proxy !== host(env.https_proxy ?? env.HTTPS_PROXY)) return false;
  const provider = providerOfHost(url.hostname);
  if (!provider || provider.has_shared_hosts || url.protocol !== "https:" || url.port) return false;
  const exempt = `${env.no_proxy},${env.NO_PROXY}`.split(/[, ]+/).filter(Boolean);
  if (exempt.some((entry) => url.hostname.endsWith(entry.replace(/^\*|:443$/g, "")))) return false;
  const { dispatcher, ...options } = object(init);
  if (versions.bun || versions.deno) return !options.proxy && !options.client;
  // Node.js uses the variable only with this dispatcher, which NODE_USE_ENV_PROXY selects.
  const used = dispatcher ?? Reflect.get(globalThis, Symbol.for("undici.globalDispatcher.1"));
  return used?.constructor.name === "EnvHttpProxyAgent";
}

/**
 * Returns whether a response shows that `haltgate run` has intercepted its request, and has charged it
 * in the same cluster, and therefore to the same agent and organization.
 */
export function isChargedByRun(response: Response): boolean {
  const { HALTGATE_PROXY_URL, HALTGATE_URL } = process.env;
  return Boolean(HALTGATE_PROXY_URL && HALTGATE_URL) && response.headers.has("x-haltgate-hold");
}
