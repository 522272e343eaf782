/**
 * The requests of the model APIs, as far as they affect the cost.
 *
 * This module performs no I/O. `ModelRequest` reads what a request can cost and lowers its output
 * limit. The Python SDK (`_models/apis.py`) and the proxy refuse the same options.
 */

import { Denied } from "../errors.js";
import type { ModelCallOptions } from "./call.js";
import { asList, type Json, object, objects, parseObject, text, tokenCount, walk } from "./json.js";
import { estimateInputTokens } from "./usage.js";

export type Api = "chat" | "responses" | "embeddings" | "messages" | "gemini";

// The patterns match the end of a path, because a base URL can have any prefix.
const METERED_PATHS: Record<Api, RegExp> = {
  chat: /\/chat\/completions$/,
  responses: /\/responses$/,
  embeddings: /\/embeddings$/,
  messages: /\/v1\/messages$/,
  gemini: /\/([^/]+):(generateContent|streamGenerateContent)$/,
};
// These requests count tokens, manage files and conversations, cancel work, or obtain credentials.
const FREE_PATHS = [
  /(\/count_tokens|\/input_tokens|:countTokens|:computeTokens|\/moderations)$/,
  /([/:]cancel|\/oauth\/token)$/,
  /(\/v1\w*\/files|\/uploads(\/[^/]+\/\w+)?|\/conversations(\/[^/]+(\/items)?)?)$/,
];
/** Azure selects the model by the deployment in the path, so the body may name none. */
export const AZURE_DEPLOYMENT = /\/openai\/deployments\/([^/]+)\//;
const PROVIDERS: Partial<Record<Api, string>> = { messages: "anthropic", gemini: "google" };
const LIMIT_FIELDS = {
  chat: ["max_completion_tokens", "max_tokens"],
  responses: ["max_output_tokens"],
  embeddings: [],
  messages: ["max_tokens"],
  gemini: ["maxOutputTokens", "max_output_tokens"],
} as const;
// llama-server's own output limit overrides the standard ones. Other servers ignore it.
const LLAMA_LIMIT = "n_predict";
// The fields that multiply the output, including those of llama-server and vLLM.
const CANDIDATE_FIELDS = ["n", "n_cmpl", "best_of", "candidateCount", "candidate_count"];
// With these fields, a server could generate more output than the hold covers.
const REFUSED_FIELDS: Partial<Record<Api, string[]>> = {
  responses: [...LIMIT_FIELDS.chat, LLAMA_LIMIT, ...CANDIDATE_FIELDS],
  gemini: ["generation_config"],
};
const PRICE_OPTIONS = ["service_tier", "speed", "inference_geo"];
// The types of tools that the application defines, and of the other tools that it runs itself.
const DEFINED_TOOLS = ["", "function", "custom", "function_declarations"];
const CLIENT_TOOLS = [
  ...["bash", "text_editor", "memory", "local_shell", "apply_patch"],
  ...["computer", "computer_use", "computer_toolset", "browser_toolset"],
];
/** The unit in which each hosted tool with a fee is billed. */
export const BILLED_TOOLS = new Map([
  ["web_search", "web_searches"],
  ["file_search", "storage_searches"],
]);
// The fields with which a request refers to input that is stored at the provider.
const STORED_INPUT = ["previous_response_id", "conversation", "prompt", "cachedContent", "thread"];
const REASONING_MODELS = /(^|\/)(o\d|gpt-[5-9]|gemini-[2-9]|grok-[4-9])/;

// A lower output limit than these is not worth paying for.
const USEFUL_OUTPUT = 256;
const USEFUL_OUTPUT_WITH_REASONING = 1024;
// Anthropic requires a thinking budget of at least this, and below the output limit.
const MIN_THINKING_BUDGET = 1024;
const MIN_GEMINI_THINKING_BUDGET = 512;
// These allowances cover costs that the body of a request does not show.
const STORED_INPUT_TOKENS = 64_000;
const TOOL_TOKENS = 1_500;
const DEFAULT_SEARCHES = 5;

/** Returns the error for a request that can cost money but cannot be metered. */
export function notMetered(what: string): Denied {
  return new Denied(
    `Haltgate cannot meter ${what}, so it was not sent; use a client that is not metered, ` +
      "inside session.call or with session.modelCall to count its cost (not_metered)",
    { reason: "not_metered" },
  );
}

/** Returns whether a request is known to have no cost of its own. */
export function isFree(method: string, path: string): boolean {
  return ["GET", "HEAD", "DELETE"].includes(method) || FREE_PATHS.some((free) => free.test(path));
}

/** Returns the metered API that a request belongs to, if there is one. */
export function findApi(method: string, path: string): Api | undefined {
  const apis = Object.keys(METERED_PATHS) as Api[];
  const trimmed = path.replace(/\/$/, "");
  return method === "POST" ? apis.find((api) => METERED_PATHS[api].test(trimmed)) : undefined;
}

/** A request to one of the metered APIs. */
export class ModelRequest {
  readonly api: Api;
  readonly model: string;
  readonly isStreamed: boolean;
  /** Whether the stream gets an event with the usage that the application did not ask for. */
  readonly addsUsageChunk: boolean;
  /** The application's own output limit, if it set one. */
  readonly maxOutputTokens: number | undefined;
  readonly candidates: number;
  readonly mayReason: boolean;
  readonly cacheWrite: "none" | "default" | "long";
  /** The highest number of uses of each tool that the provider runs. */
  readonly hostedTools = new Map<string, number>();
  inputTokens: number;
  readonly #content: string;
  readonly #body: Json;

  /** @throws Denied if the request has an option whose cost a hold cannot cover. */
  constructor(api: Api, url: URL, content: string) {
    const body = parseObject(content);
    this.api = api;
    this.#content = content;
    this.#body = body;
    this.model = METERED_PATHS.gemini.exec(url.pathname)?.[1] ?? text(body.model);
    this.model ||= AZURE_DEPLOYMENT.exec(url.pathname)?.[1] ?? "";
    this.#checkOptions(url.searchParams);
    this.isStreamed = Boolean(body.stream) || url.pathname.endsWith(":streamGenerateContent");
    this.addsUsageChunk =
      api === "chat" && this.isStreamed && !object(body.stream_options).include_usage;
    this.maxOutputTokens = this.#ownLimit();
    const options = api === "gemini" ? object(body.generationConfig) : body;
    this.candidates = Math.max(1, ...CANDIDATE_FIELDS.map((name) => tokenCount(options[name])));
    this.mayReason = this.#mayReason();
    this.cacheWrite = this.#cacheWrite();
    this.inputTokens = estimateInputTokens(body);
    if (STORED_INPUT.some((name) => body[name])) this.inputTokens += STORED_INPUT_TOKENS;
    this.#readTools();
  }

  /** Returns the options for `Session.modelCall`. */
  modelCallOptions(defaultLimit: number): ModelCallOptions {
    const all = attempts(this.#body);
    let useful = this.mayReason ? USEFUL_OUTPUT_WITH_REASONING : USEFUL_OUTPUT;
    if (all.some((each) => object(each.thinking).budget_tokens)) useful = 2 * MIN_THINKING_BUDGET;
    const details: Record<string, number> = {};
    for (const [name, uses] of this.hostedTools) {
      const unit = BILLED_TOOLS.get(name);
      if (unit) details[unit] = uses;
    }
    // The cluster applies the price of a modality to all output, regardless of the count.
    for (const modality of this.#outputModalities()) details[`output_${modality}_tokens`] = 1;
    return {
      inputTokens: this.inputTokens,
      maxOutputTokens: this.maxOutputTokens ?? defaultLimit,
      minOutputTokens: useful,
      provider: PROVIDERS[this.api] ?? "openai",
      candidates: this.candidates,
      cacheWrite: this.cacheWrite,
      priceContext: Object.assign({}, ...all.reverse().map(priceContext)),
      hostedTools: [...this.hostedTools.keys()],
      usageDetails: details,
    };
  }

  /** Returns the body to send, with an output limit and the option that reports the usage. */
  content(limit: number): string {
    if (limit === this.maxOutputTokens && !this.addsUsageChunk) return this.#content;
    const body = parseObject(this.#content);
    if (this.addsUsageChunk) {
      body.stream_options = { ...object(body.stream_options), include_usage: true };
    }
    let owner = body;
    if (this.api === "gemini") {
      owner = body.generationConfig = object(body.generationConfig);
      for (const name of ["thinkingBudget", "thinking_budget"]) {
        lowerThinkingBudget(object(owner.thinkingConfig), name, limit, MIN_GEMINI_THINKING_BUDGET);
      }
    }
    const field = LIMIT_FIELDS[this.api][0];
    if (field && this.maxOutputTokens === undefined) owner[field] = limit;
    for (const [options, name] of this.#limitFields(body)) {
      options[name] = Math.min(tokenCount(options[name]), limit);
      lowerThinkingBudget(object(options.thinking), "budget_tokens", limit, MIN_THINKING_BUDGET);
    }
    return JSON.stringify(body);
  }

  #checkOptions(query: URLSearchParams): void {
    const body = this.#body;
    // A query parameter of Gemini, such as `fields`, could remove the usage from the response.
    for (const [name, value] of this.api === "gemini" ? query : []) {
      const isFormat = ["alt", "$alt"].includes(name) && ["sse", "json"].includes(value);
      if (name !== "key" && !isFormat)
        throw notMetered(`a request with the query parameter ${name}`);
    }
    if (!this.model) throw notMetered("a request that names no model");
    if (body.background) throw notMetered("a background response");
    for (const name of REFUSED_FIELDS[this.api] ?? []) {
      if (body[name] != null) throw notMetered(`a request with the field ${name}`);
    }
    const advisors = objects(body.tools).filter((tool) => toolName(tool) === "advisor");
    const models = [...objects(body.fallbacks), ...advisors].map((each) => each.model);
    for (const model of [...models, ...asList(body.models)]) {
      if (model != null && model !== this.model) {
        throw notMetered(`a request that also uses the model ${JSON.stringify(model)}`);
      }
    }
  }

  #ownLimit(): number | undefined {
    if (this.api === "embeddings") return 0;
    const fields = this.#limitFields(this.#body);
    // Some servers take zero or less to mean no limit. Anthropic uses zero to fill its cache.
    const minimum = this.api === "messages" ? 0 : 1;
    for (const [options, name] of fields) {
      const limit = options[name];
      if (typeof limit !== "number" || limit < minimum) {
        throw notMetered(`a request whose ${name} is ${JSON.stringify(limit)}`);
      }
    }
    if (fields.every(([, name]) => name === LLAMA_LIMIT)) return undefined;
    return Math.max(...fields.map(([options, name]) => tokenCount(options[name])));
  }

  /** Returns the kinds of output, other than text, that the response can contain. */
  #outputModalities(): string[] {
    const config = object(this.#body.generationConfig);
    const names = [
      ...asList(this.#body.modalities),
      ...asList(config.responseModalities ?? config.response_modalities),
    ].map((name) => String(name).toLowerCase());
    // These models generate images without being asked to.
    if (this.api === "gemini" && this.model.includes("-image")) names.push("image");
    // Gemini also accepts the number of a modality.
    return Object.entries({ image: "2", audio: "3" })
      .filter(([name, number]) => names.includes(name) || names.includes(number))
      .map(([name]) => name);
  }

  /** Returns each object that has an output limit, with the name of the field. */
  #limitFields(body: Json): [Json, string][] {
    const names = [...LIMIT_FIELDS[this.api], ...(this.api === "chat" ? [LLAMA_LIMIT] : [])];
    const owners = this.api === "gemini" ? [object(body.generationConfig)] : attempts(body);
    return owners.flatMap((owner) =>
      names.filter((name) => owner[name] != null).map((name): [Json, string] => [owner, name]),
    );
  }

  #mayReason(): boolean {
    const body = this.#body;
    if (this.api === "messages") return (object(body.thinking).type ?? "disabled") !== "disabled";
    const thinking = object(object(body.generationConfig).thinkingConfig);
    if ((thinking.thinkingBudget ?? thinking.thinking_budget) === 0) return false;
    const effort = body.reasoning_effort || object(body.reasoning).effort;
    return effort ? effort !== "none" : REASONING_MODELS.test(this.model);
  }

  #cacheWrite(): "none" | "default" | "long" {
    const markers = [...walk(this.#body)].map((item) => item.cache_control).filter(Boolean);
    // OpenAI writes to its cache without being asked, and charges for that on newer models.
    if (["chat", "responses"].includes(this.api)) markers.push(this.#body.prompt_cache_options);
    const lifetimes = markers.map((marker) => object(marker).ttl ?? "5m");
    if (lifetimes.some((ttl) => ttl !== "5m" && ttl !== "30m")) return "long";
    return markers.length > 0 ? "default" : "none";
  }

  #readTools(): void {
    const body = this.#body;
    const tools = objects(body.tools);
    for (const item of objects(body.input)) {
      if (item.type === "additional_tools" || item.type === "tool_search_output") {
        tools.push(...objects(item.tools));
      }
    }
    tools.push(...objects(body.mcp_servers).map((server) => ({ ...server, type: "mcp" })));
    if (this.api === "chat" && ("web_search_options" in body || this.model.includes("-search-"))) {
      tools.push({ type: "web_search", max_uses: 1 });
    }
    // The loop also visits the tools that it appends.
    for (const tool of tools) {
      if (tool.type === "namespace") {
        tools.push(...objects(tool.tools));
        continue;
      }
      const uses = tokenCount(tool.max_uses || body.max_tool_calls) || DEFAULT_SEARCHES;
      for (const name of this.api === "gemini" ? geminiToolNames(tool) : [toolName(tool)]) {
        // The usage omits the fee for the images.
        if (name === "image_generation") throw notMetered(`a request with the tool ${name}`);
        if (DEFINED_TOOLS.includes(name)) continue;
        // The provider adds its own definition of the tool to the input.
        this.inputTokens += TOOL_TOKENS;
        if (!CLIENT_TOOLS.includes(name)) this.hostedTools.set(name, uses);
      }
    }
  }
}

/** Returns the fields of a request, a response or its usage that select a price. */
export function priceContext(fields: Json): Record<string, string> {
  const traffic = /^ON_DEMAND_?(.*)/.exec(text(fields.trafficType));
  const tier = fields.serviceTier || (traffic && (traffic[1] || "standard"));
  const options: Json = { service_tier: tier, ...fields };
  const context: Record<string, string> = {};
  for (const name of PRICE_OPTIONS) {
    const value = text(options[name]).toLowerCase();
    if (value) context[name] = value.replace(/^service_tier_/, "");
  }
  return context;
}

/** Returns the type of a tool without its version, as in `web_search_20250305`. */
function toolName(tool: Json): string {
  const kind = text(tool.type).replace(/(_preview)?[\d_]*$/, "");
  if (kind === "mcp" || kind === "mcp_toolset") {
    return `mcp__${text(tool.server_label || tool.mcp_server_name || tool.name)}`;
  }
  if (kind === "shell" && (object(tool.environment).type ?? "local") === "local") {
    return "local_shell";
  }
  return tool.execution === "client" ? "custom" : kind;
}

function geminiToolNames(tool: Json): string[] {
  return Object.entries(tool).flatMap(([key, value]) => {
    const name = key.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
    if (name === "mcp_servers") return objects(value).map((server) => `mcp__${text(server.name)}`);
    return value == null ? [] : [name.startsWith("google_search") ? "web_search" : name];
  });
}

/** Keeps a thinking budget below the output limit, leaving room for the answer. */
function lowerThinkingBudget(thinking: Json, name: string, limit: number, minimum: number): void {
  const budget = tokenCount(thinking[name]);
  if (budget > 0 && budget >= limit) {
    const answer = Math.min(1024, Math.floor(limit / 2));
    thinking[name] = Math.min(budget, Math.max(minimum, limit - answer));
  }
}

/** Returns a request and its fallbacks, each of which can have its own limits and options. */
function attempts(body: Json): Json[] {
  return [body, ...objects(body.fallbacks)];
}
