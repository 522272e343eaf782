/**
 * Decides what happens to a request, from its method and its URL.
 *
 * For a known host, this follows `Provider::route` in `crates/model-api`. A shared host or any
 * other server can have its API under any prefix, so there the end of the path counts.
 */

import { PATH_SETS, type ProviderData, PROVIDERS } from "./provider-data.js";

export type Api =
  | "chat_completions"
  | "completions"
  | "responses"
  | "compaction"
  | "embeddings"
  | "images"
  | "speech"
  | "transcription"
  | "messages"
  | "generate_content"
  | "embed_content"
  | "converse";

/** What the URL of a metered request shows. */
export interface Endpoint {
  provider: ProviderData;
  family: string;
  api: Api;
  /** The model or deployment, if the path names it. */
  model: string | undefined;
  /** Whether the response is streamed, if the path decides it. */
  isStreamed: boolean | undefined;
}

/** A request is metered, has no cost of its own, or may have a cost that cannot be metered. */
export type Route = Endpoint | "free" | "unsupported";

/** The provider under each base URL that the application has named. `null` exempts a URL. */
export type NamedProviders = Readonly<Record<string, string | null>>;

// The path sets of a server whose provider is unknown, and the provider that it is assumed to be.
const ASSUMED_PROVIDERS: Record<string, string> = {
  azure_deployments: "azure",
  openai: "openai",
  anthropic: "anthropic",
  gemini: "gemini",
  gemini_files: "gemini",
  vertex_anthropic: "vertex",
  bedrock: "bedrock",
};
// These requests cancel work or obtain credentials.
const FREE_PATH = /([/:]cancel|\/oauth\/token)$/;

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
export function namedProvider(named: NamedProviders, url: URL): ProviderData | null | undefined {
  const bases = Object.keys(named).filter((base) => isUnder(url.origin + url.pathname, base));
  const [base] = bases.sort((a, b) => b.length - a.length);
  const id = base === undefined ? undefined : named[base];
  return id == null ? id : providerById(id);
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
  if (["GET", "HEAD", "DELETE", "OPTIONS"].includes(method)) return "free";
  const path = url.pathname.replace(/\/$/, "");
  const own = providerOfHost(url.hostname);
  const provider = named ?? own;
  const isOwn = provider && provider === own;
  let found = isOwn ? routeOnOwnHost(provider, method, path) : undefined;
  if (!isOwn || provider.has_shared_hosts) found ??= routeByEnd(provider, method, path);
  return found ?? (FREE_PATH.test(path) ? "free" : "unsupported");
}

function routeOnOwnHost(provider: ProviderData, method: string, path: string): Route | undefined {
  let closest = { base: "", length: Infinity };
  for (const [base, sets] of Object.entries(provider.bases)) {
    const rest = compile(`${base}/**`).exec(path)?.groups?.rest;
    if (rest === undefined) continue;
    for (const set of sets) {
      const found = routeInSet(set, provider, method, rest);
      if (found) return found;
    }
    if (rest.length < closest.length) closest = { base, length: rest.length };
  }
  // Under a base, only the patterns that start with that base apply.
  const isOutside = (pattern: string) =>
    pattern.split(" ").at(-1)!.startsWith(closest.base) && matches(pattern, method, path);
  return provider.outside?.some(isOutside) ? "free" : undefined;
}

function routeByEnd(named: ProviderData | undefined, method: string, path: string) {
  const served = named && Object.values(named.bases).flat();
  const sets = served ?? Object.keys(ASSUMED_PROVIDERS);
  let free: Route | undefined;
  for (let start = 0; start >= 0; start = path.indexOf("/", start + 1)) {
    for (const set of sets) {
      const provider = named ?? providerById(ASSUMED_PROVIDERS[set]);
      const found = routeInSet(set, provider, method, path.slice(start));
      // A prefix such as `/assistants` must not make a request to a model free.
      if (typeof found === "object") return found;
      free ??= found;
    }
  }
  return free;
}

function routeInSet(name: string, provider: ProviderData, method: string, path: string) {
  const { family, free = [], stored = [], metered = [] } = PATH_SETS[name]!;
  if ([...free, ...stored].some((pattern) => matches(pattern, method, path))) return "free";
  for (const own of method === "POST" ? metered : []) {
    const match = compile(own.path).exec(path);
    if (!match) continue;
    const model = match.groups?.model?.replace(/%[0-7][\da-f]/gi, decodeURIComponent);
    return { provider, family, api: own.api as Api, model, isStreamed: own.is_streamed };
  }
  return undefined;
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
      "{model}": "(?<model>[^/]+)",
      "*": wildcard,
      ".": "\\.",
    };
    const source = pattern.replace(/\/\*\*$|\{model\}|[*.]/g, (part) => parts[part]!);
    patterns.set(pattern, new RegExp(`^${source}$`));
  }
  return patterns.get(pattern)!;
}
