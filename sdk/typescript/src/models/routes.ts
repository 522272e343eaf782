/**
 * Decides what happens to a request, from its method and its URL.
 *
 * For a known host, this follows `Provider::route` in `crates/model-api`. A shared host or any
 * other server can have its API under any prefix, so there the end of the path counts.
 */

import { PATH_SETS, type ProviderData, PROVIDERS } from "./provider-data.js";

/** A request is metered, free, outside the model API, or may have a cost that cannot be metered. */
export type Route = "metered" | "free" | "outside" | "unsupported";

/** The provider under each base URL that the application has named. `null` exempts a URL. */
export type NamedProviders = Readonly<Record<string, string | null>>;

export const READS = ["GET", "HEAD", "DELETE", "OPTIONS"];
// Any service can have a path such as Perplexity's `/agent`.
const ASSUMED_SETS = Object.keys(PATH_SETS).filter((name) => name !== "perplexity");
// These requests stop work or obtain credentials.
const FREE_PATH = /([/:]cancel|\/pause|\/oauth\/token)$/;

const patterns = new Map<string, RegExp>();

/** Returns the provider with this ID, or throws a `TypeError`. */
export function providerById(id: unknown): ProviderData {
  const provider = PROVIDERS.find((each) => each.id === id);
  if (provider) return provider;
  const ids = PROVIDERS.map((each) => each.id).join(", ");
  throw new TypeError(`unknown provider ${JSON.stringify(id)}; the providers are ${ids}`);
}

/** Returns the provider that has this host. */
export function providerOfHost(hostname: string): ProviderData | undefined {
  const host = hostname.replace(/\.$/, "").toLowerCase();
  const matches = (pattern: string) => compile(pattern, "[^.]*").test(host);
  return PROVIDERS.find((provider) => provider.hosts.some(matches));
}

/** Returns the provider whose base URL is the longest one that `url` is under. */
export function namedProvider(named: NamedProviders, url: URL): string | null | undefined {
  const bases = Object.keys(named).filter((base) => isUnder(url.origin + url.pathname, base));
  const [base] = bases.sort((a, b) => b.length - a.length);
  return base && named[base];
}

/** Returns a copy of the option `providers`, or throws a `TypeError`. */
export function checkProviders(named: NamedProviders): NamedProviders {
  const entries = Object.entries(named).map(([base, id]) => {
    if (URL.canParse(base)) return [new URL(base).href, id === null ? id : providerById(id).id];
    throw new TypeError('providers must be like { "https://llm.example.com/v1": "groq" }');
  });
  return Object.fromEntries(entries);
}

export function isUnder(url: string, base: string): boolean {
  return `${url}/`.startsWith(`${base.replace(/\/+$/, "")}/`);
}

/** Classifies a request. `named` is the provider that the application has named for the URL. */
export function route(method: string, url: URL, named?: ProviderData): Route {
  const path = url.pathname.replace(/\/$/, "");
  const own = providerOfHost(url.hostname);
  const provider = named ?? own;
  const isOwn = provider && provider === own;
  let found = isOwn ? routeOnOwnHost(provider, method, path) : undefined;
  if (!isOwn || provider.has_shared_hosts) found ??= routeByEnd(provider, method, path);
  return found ?? (READS.includes(method) || FREE_PATH.test(path) ? "outside" : "unsupported");
}

/** Classifies a request below one of the bases that a provider lists for its own hosts. */
export function routeOnOwnHost(
  provider: ProviderData,
  method: string,
  path: string,
): Route | undefined {
  let closest = { base: "", length: Infinity };
  for (const [base, sets] of Object.entries(provider.bases)) {
    const rest = compile(`${base}/**`).exec(path)?.groups?.rest;
    if (rest === undefined) continue;
    for (const set of sets) {
      const found = routeInSet(set, method, rest);
      if (found) return found;
    }
    if (rest.length < closest.length) closest = { base, length: rest.length };
  }
  // Under a base, only the patterns that start with that base apply.
  const isOutside = (pattern: string) =>
    pattern.split(" ").at(-1)!.startsWith(closest.base) && matches(pattern, method, path);
  return provider.outside?.some(isOutside) ? "outside" : undefined;
}

function routeByEnd(named: ProviderData | undefined, method: string, path: string) {
  const sets = named ? Object.values(named.bases).flat() : ASSUMED_SETS;
  let free: Route | undefined;
  for (let start = 0; start >= 0; start = path.indexOf("/", start + 1)) {
    for (const set of sets) {
      const found = routeInSet(set, method, path.slice(start));
      // A prefix such as `/assistants` must not make a request to a model free.
      if (found === "metered") return found;
      free ??= found;
    }
  }
  return free;
}

function routeInSet(name: string, method: string, path: string): Route | undefined {
  const { free, metered } = PATH_SETS[name]!;
  if (free.some((pattern) => matches(pattern, method, path))) return "free";
  return method === "POST" && metered.some((own) => compile(own).test(path))
    ? "metered"
    : undefined;
}

function matches(pattern: string, method: string, path: string): boolean {
  const [own, ownMethod = method] = pattern.split(" ").reverse();
  return ownMethod === method && compile(own!).test(path);
}

/** Converts a pattern of `providers.toml`. In a path, `*` does not match a method after a colon. */
function compile(pattern: string, wildcard = "[^/:]*"): RegExp {
  if (!patterns.has(pattern)) {
    const parts: Record<string, string> = {
      "/**": "(?<rest>(?:/.*)?)",
      "{model}": "[^/]+",
      "*": wildcard,
      ".": "\\.",
    };
    const source = pattern.replace(/\/\*\*$|\{model\}|[*.]/g, (part) => parts[part]!);
    patterns.set(pattern, new RegExp(`^${source}$`));
  }
  return patterns.get(pattern)!;
}
