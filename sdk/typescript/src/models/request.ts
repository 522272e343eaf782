/**
 * The requests of the model APIs, as far as they affect the cost.
 *
 * This module performs no I/O. It is a port of the request side of `crates/model-api`, which
 * explains the numbers. It leaves out the checks that protect the proxy from a hostile caller.
 */

import { Denied } from "../errors.js";
import { endUserTags, type Tags } from "../tags.js";
import { DEFAULT_OUTPUT_TOKENS, LIMIT_ERROR, type ModelCallOptions } from "./call.js";
import * as constants from "./constants.js";
import * as estimate from "./estimate.js";
import { asList, isEmpty, items, type Json, members, object, objects } from "./json.js";
import { parseObject, sum, text, tokenCount, walk } from "./json.js";
import type { Api, Endpoint } from "./routes.js";
import type { Usage } from "./usage.js";

/** The body of a request, which is either JSON text or a form. */
export interface RequestBody {
  text: string;
  form?: { fields: Json; files: { size: number; start: Buffer }[] };
}

// llama-server's own output limit overrides the standard ones. Other servers ignore it.
const LLAMA_LIMIT = "n_predict";
const OPENAI_CLIENT_TOOLS = /^((local_)?shell|apply_patch|computer(_use)?)$/;
const REASONING_MODELS = /(^|\/)(o[1-9]|gpt-[5-9]|gemini-[2-9]|grok-[4-9])[^/]*$/;
const BILLED_TOOLS = new Map([
  ["web_search", "web_searches"],
  ["file_search", "storage_searches"],
]);

// The longest output of current models is held for a request whose output cannot be limited.
const MAX_MODEL_OUTPUT = 128_000;

/** Returns the error for a request that can cost money but cannot be metered. */
export function notMetered(what: string): Denied {
  return new Denied(
    `Haltgate cannot meter ${what}, so it was not sent; to count it yourself, get a call from ` +
      "session.modelCall and make the request inside call.send, or exempt its URL with the " +
      "option providers of init (not_metered)",
    { reason: "not_metered" },
  );
}

/** A request to one of the metered APIs. */
export class ModelRequest {
  readonly api: Api;
  /** The model, without the rest of an ARN. */
  readonly model: string;
  /** Whether `model` is more specific than the name in the response, as it is at Bedrock. */
  readonly isModelFinal: boolean;
  /** The model that a router's tool asks, and the router's presets. */
  readonly otherModels: string[] = [];
  /** The messages about costs that are not charged. */
  readonly warnings = new Set<string>();
  /** The IDs of the containers that the request names, which have been paid for. */
  readonly containers = new Set<string>();
  readonly isEmbedding: boolean;
  isStreamed: boolean;
  /** Whether the stream gets an event with the usage that the application did not ask for. */
  addsUsageChunk = false;
  inputTokens = 0;
  /** The most input tokens that any tokenizer can count. */
  maxInputTokens = 0;
  hasOnlyText = false;
  /** The application's own output limit, if it set one. */
  maxOutputTokens: number | undefined;
  candidates = 1;
  /** How often the model may read its whole context window. It is zero if the hold is a bound. */
  contextReads = 0;
  feeNanos = 0;
  mayReason = false;
  cacheWrite: "none" | "default" | "long" = "none";
  /** The usage that is charged unless the response reports one, if the output is not text. */
  unreportedUsage: Usage | undefined;
  readonly hostedTools = new Set<string>();
  readonly usageDetails: Record<string, number> = {};
  readonly priceContext: Record<string, string> = {};
  readonly #text: string;
  readonly #tags: Tags | undefined;
  readonly #requestedName: string;
  #minOutputTokens = constants.USEFUL_OUTPUT;
  /** The field that limits the output of Chat Completions, or `none` if the body must not change. */
  #limitField: string;
  #mustWriteLimit = false;

  /**
   * @param isSigned Whether a signature covers the body, which therefore cannot be changed.
   * @throws Denied if the request has an option whose cost a hold cannot cover.
   */
  constructor(
    readonly endpoint: Endpoint,
    query: URLSearchParams,
    content: RequestBody,
    isSigned = false,
  ) {
    const { api, provider, family } = endpoint;
    const body = content.form?.fields ?? parseObject(content.text);
    const name = endpoint.model ?? (text(body.model) || (api === "images" ? "dall-e-2" : ""));
    this.api = api;
    this.#text = content.text;
    this.#tags = endUserTags(body);
    this.#requestedName = name;
    this.model = name.startsWith("arn:") ? name.split("/").at(-1)! : name;
    this.isModelFinal =
      family === "bedrock" && this.model.includes(".") && !name.includes("prompt-router");
    this.isEmbedding = api === "embeddings" || api === "embed_content";
    this.isStreamed = endpoint.isStreamed ?? body.stream === true;
    const version = query.get("api-version");
    const isOld = version !== null && version < (provider.max_tokens_before_api_version ?? "");
    this.#limitField = (!isOld && provider.output_limit) || "max_tokens";
    if (isSigned || api === "compaction" || this.isEmbedding) this.#limitField = "none";
    if (isEmpty(body) && !content.form) throw notMetered("a request whose body is not JSON");
    if (!this.model) throw notMetered("a request that names no model");
    if (family === "gemini") this.#checkGoogleQuery(query);

    const files = content.form?.files ?? [];
    const readers: Record<Api, () => void> = {
      chat_completions: () => this.#readChat(body),
      completions: () => this.#readCompletions(body),
      responses: () => this.#readResponses(body),
      compaction: () => this.#readResponses(body),
      embeddings: () => this.#readEmbeddings(embeddingTokens(body.input)),
      images: () => this.#readImages(body, files.length),
      speech: () => this.#readSpeech(body),
      transcription: () => this.#readTranscription(body, files),
      messages: () => this.#readMessages(body),
      generate_content: () => this.#readGenerateContent(body),
      embed_content: () => this.#readEmbeddings(googleEmbeddingTokens(this.model, body)),
      converse: () => this.#readConverse(body),
    };
    readers[api]();
    this.#readRouterOptions(body);
    const isModel = (start: string) => this.model.split("/").at(-1)!.startsWith(start);
    if (constants.GOOGLE_MODELS_WITHOUT_REASONING.some(isModel)) this.mayReason = false;
    // This API has no output limit, so one in the request proves nothing.
    if (api === "compaction") this.maxOutputTokens = undefined;
    if (!this.unreportedUsage) this.#estimateInput(body);
    this.addsUsageChunk &&= this.#canLimit;
    if (this.maxOutputTokens === undefined && !this.#canLimit) this.#mayReadContext(1);
  }

  /** Reads the parts of the path and the headers that raise the price at a cloud. */
  readCloudOptions(path: string, headers: Headers): void {
    if (headers.has("x-amzn-bedrock-guardrailidentifier")) {
      this.warnings.add(constants.GUARDRAIL_WARNING);
    }
    for (const [name, option] of constants.BEDROCK_PRICE_HEADERS) {
      const value = headers.get(name!);
      if (value === "optimized" || value === "priority") this.priceContext[option!] = value;
    }
    const isRegional =
      path.includes("/publishers/anthropic/") && !path.includes("/locations/global/");
    const isModel = (start: string) => `${this.model}@`.startsWith(start);
    if (isRegional && !constants.CLAUDE_WITHOUT_REGIONAL_PRICE.some(isModel)) {
      this.warnings.add(constants.REGIONAL_PRICE_WARNING);
    }
  }

  /** Returns the options for `Session.modelCall`. */
  modelCallOptions(): ModelCallOptions {
    const [own, limit] = [this.maxOutputTokens, DEFAULT_OUTPUT_TOKENS];
    return {
      inputTokens: this.inputTokens,
      maxOutputTokens: own ?? (this.#canLimit ? limit : MAX_MODEL_OUTPUT),
      minOutputTokens: this.#canLimit ? this.#usefulOutput : (own ?? limit),
      provider: this.endpoint.provider.price_provider ?? this.endpoint.provider.id,
      candidates: this.candidates,
      cacheWrite: this.cacheWrite,
      maxInputTokens: this.maxInputTokens,
      contextReads: this.contextReads,
      feeNanos: this.feeNanos,
      priceContext: this.priceContext,
      hostedTools: [...this.hostedTools],
      usageDetails: this.usageDetails,
      tags: this.#tags,
    };
  }

  /**
   * Returns the body with limits on output and on hosted tools, and with the option that reports the
   * usage. It returns `undefined` if the body needs no change.
   *
   * @param limit The output limit, or `undefined` to leave that of the request unchanged.
   * @param coveredInput The input tokens that the hold pays for, or 0 if it covers the worst case.
   */
  limitedBody(limit: number | undefined, coveredInput: number): string | undefined {
    const keepsLimit =
      limit === undefined || (limit === this.maxOutputTokens && !this.#mustWriteLimit);
    const limitsTools = coveredInput > 0 && this.hostedTools.size > 0;
    if (!this.#canLimit || (keepsLimit && !this.addsUsageChunk && !limitsTools)) return undefined;
    const body = parseObject(this.#text);
    if (!keepsLimit) this.#setLimit(body, limit);
    if (limitsTools) this.#limitTools(body, coveredInput);
    if (this.addsUsageChunk) member(body, "stream_options").include_usage = true;
    return JSON.stringify(body);
  }

  /** Returns a lower limit to try if the provider's `error` rejects a limit that was added. */
  limitAfterError(sent: number, error: string): number | undefined {
    const isAdded = this.maxOutputTokens === undefined && this.#canLimit;
    if (!isAdded || !LIMIT_ERROR.test(error)) return undefined;
    const numbers = error.split(/[^A-Za-z0-9-]/).map(Number);
    const stated = Math.max(...numbers.filter((n) => n >= constants.MODEL_OUTPUT_MIN && n < sent));
    // An error about the context gives the length of the prompt, but no maximum for the output.
    const limit = stated > 0 && !/context.length/i.test(error) ? stated : Math.floor(sent / 2);
    return limit >= this.#usefulOutput ? limit : undefined;
  }

  get #canLimit(): boolean {
    return this.#limitField !== "none";
  }

  get #usefulOutput(): number {
    return Math.max(
      this.#minOutputTokens,
      this.mayReason ? constants.USEFUL_OUTPUT_WITH_REASONING : 0,
    );
  }

  #readChat(body: Json): void {
    this.#readChatOptions(body);
    // OpenAI does not support an output limit together with a predicted output.
    const needsOnlyLimit = this.maxOutputTokens === undefined && !this.addsUsageChunk;
    if (body.prediction != null && this.model.startsWith("gpt-4") && needsOnlyLimit) {
      this.#limitField = "none";
    }
    // OpenAI's search models search once for every request, even without the options.
    if (body.web_search_options != null || this.model.includes("-search-")) {
      this.#addHostedTool("web_search", 1);
    }
    for (const tool of objects(body.tools)) {
      const kind = toolKind(tool);
      if (kind === "mcp") this.#addHostedTool(`mcp__${text(tool.server_label)}`);
      else if (!["", "function", "custom"].includes(kind)) this.#addHostedTool(kind);
    }
  }

  #readCompletions(body: Json): void {
    const hasDefaultLimit = constants.COMPLETION_MODELS.some((part) => this.model.includes(part));
    if (this.#canLimit) this.#limitField = "max_tokens";
    this.#readChatOptions(body);
    if (hasDefaultLimit) this.maxOutputTokens ??= constants.COMPLETION_LIMIT_DEFAULT;
    // Each prompt gets its own responses. A list of numbers is one prompt that has been tokenized.
    this.candidates *= items(body.prompt).filter((each) => typeof each !== "number").length || 1;
  }

  #readChatOptions(body: Json): void {
    this.#readOpenAiOptions(body, body.reasoning_effort);
    for (const name of constants.CHAT_LIMIT_FIELDS) this.#readLimit(body, name);
    const llamaLimit = positive(body, LLAMA_LIMIT) ?? 0;
    this.maxOutputTokens &&= Math.max(this.maxOutputTokens, llamaLimit);
    this.candidates = Math.max(
      ...constants.CANDIDATE_FIELDS.map((name) => positive(body, name) ?? 1),
    );
    const reportsUsage =
      object(body.stream_options).include_usage || this.endpoint.provider.always_streams_usage;
    this.addsUsageChunk = this.isStreamed && !reportsUsage;
    this.#mustWriteLimit = this.#limitField === "max_tokens" && body.max_tokens == null;
  }

  #readOpenAiOptions(body: Json, effort: unknown): void {
    if (body.background) throw notMetered("a background response");
    items(body.modalities).forEach((modality) => this.#addModality(modality));
    // OpenAI writes to its cache without being asked, and charges for that on newer models.
    const isLong = (object(body.prompt_cache_options).ttl ?? "30m") !== "30m";
    this.cacheWrite = isLong || cacheWrite(body) === "long" ? "long" : "default";
    this.mayReason = effort ? effort !== "none" : REASONING_MODELS.test(this.model);
    this.#readPriceOption("service_tier", body.service_tier);
  }

  #readResponses(body: Json): void {
    // With these fields, a server could generate more output than the hold covers.
    const foreign = [
      ...constants.CHAT_LIMIT_FIELDS,
      LLAMA_LIMIT,
      ...constants.CANDIDATE_FIELDS,
    ].find((name) => body[name] != null);
    if (foreign) throw notMetered(`a request with the field ${foreign}`);
    this.#readOpenAiOptions(body, object(body.reasoning).effort);
    this.#readLimit(body, "max_output_tokens");
    const input = objects(body.input);
    for (const each of walk([body.input, body.tools])) {
      const id = text(each.container_id ?? each.container);
      if (id) this.containers.add(id);
    }
    const isReference = ({ type, id, role }: Json) =>
      type === "item_reference" || (id != null && (type ?? role) == null);
    const stored = body.previous_response_id ?? body.conversation ?? body.prompt;
    if (stored != null || input.some(isReference)) this.inputTokens += constants.STORED_INPUT;
    // A compaction reads the input again, and the pro mode reads it once for each of its attempts.
    const isPro = (object(body.reasoning).mode ?? "standard") !== "standard";
    if (body.context_management != null || isPro) this.#mayReadContext(2);

    const uses = positive(body, "max_tool_calls");
    const read = (tool: Json) => {
      const kind = toolKind(tool);
      const isRemote = kind === "shell" && (object(tool.environment).type ?? "local") !== "local";
      if (kind === "function" || kind === "custom" || tool.execution === "client") return;
      if (kind === "namespace") objects(tool.tools).forEach(read);
      else if (kind === "mcp") this.#addHostedTool(`mcp__${text(tool.server_label)}`);
      else if (isRemote) this.#addHostedTool(kind, uses, billedGigabytes(tool.environment));
      else if (kind === "code_interpreter")
        this.#addHostedTool(kind, uses, billedGigabytes(tool.container));
      else if (!OPENAI_CLIENT_TOOLS.test(kind)) this.#addHostedTool(kind, uses);
      else this.inputTokens += constants.BUILT_IN_TOOL;
    };
    const lists = input.filter(({ type }) =>
      /^(additional_tools|tool_search_output)$/.test(`${type}`),
    );
    for (const { tools } of [body, ...lists]) objects(tools).forEach(read);
  }

  #readMessages(body: Json): void {
    if (this.endpoint.family === "bedrock" && !(this.model.includes("claude") && body.messages)) {
      throw notMetered("Bedrock's invoke, except for Claude's Messages format");
    }
    this.cacheWrite = cacheWrite(body);
    // A limit of zero is valid here. It fills the cache without generating anything.
    if (body.max_tokens === 0) this.maxOutputTokens = 0;
    for (const attempt of [body, ...objects(body.fallbacks)]) {
      this.#checkModel(attempt.model);
      if (body.max_tokens != null && attempt.max_tokens !== 0)
        this.#readLimit(attempt, "max_tokens");
      this.#readThinking(attempt.thinking);
      for (const name of constants.PRICE_OPTIONS) {
        const isOpen = (this.priceContext[name] ?? "standard") === "standard";
        if (isOpen) this.#readPriceOption(name, attempt[name]);
      }
    }
    if (object(body.thread).previous_message_id) this.inputTokens += constants.STORED_INPUT;
    // A compaction and a fallback each read the input again.
    const edits = objects(object(body.context_management).edits);
    if (body.fallbacks != null || edits.some((edit) => text(edit.type).startsWith("compact"))) {
      this.#mayReadContext(2);
    }
    this.#readAnthropicTools(body);
  }

  #readThinking(thinking: unknown): void {
    this.mayReason ||= thinking != null && object(thinking).type !== "disabled";
    if (object(thinking).budget_tokens)
      this.#minOutputTokens = 2 * constants.CLAUDE_THINKING_BUDGET_MIN;
  }

  #readAnthropicTools(body: Json): void {
    for (const tool of objects(body.tools)) {
      const kind = toolKind(tool);
      if (kind === "advisor") this.#checkModel(tool.model);
      if (kind === "" || kind === "custom") continue;
      if (kind === "mcp_toolset") this.#addHostedTool(`mcp__${text(tool.mcp_server_name)}`);
      else if (constants.ANTHROPIC_CLIENT_TOOLS.includes(kind))
        this.inputTokens += constants.BUILT_IN_TOOL;
      else this.#addHostedTool(kind, positive(tool, "max_uses"));
    }
    for (const { name } of objects(body.mcp_servers)) this.#addHostedTool(`mcp__${text(name)}`);
  }

  #readConverse(body: Json): void {
    const fields = object(body.additionalModelRequestFields);
    this.#readLimit(object(body.inferenceConfig), "maxTokens");
    const [name] =
      [fields, ...Object.values(fields)]
        .flatMap(members)
        .find(([key]) => /^(max.*(token|len).*|n|num_?(generations|results))$/i.test(key)) ?? [];
    if (name) throw notMetered(`a request with ${name} instead of inferenceConfig.maxTokens`);
    this.cacheWrite = cacheWrite(body);
    this.#readPriceOption("service_tier", object(body.serviceTier).type);
    this.#readPriceOption("latency", object(body.performanceConfig).latency);
    if (body.guardrailConfig != null) this.warnings.add(constants.GUARDRAIL_WARNING);
    this.mayReason = Object.keys(fields).some((key) => /^(thinking$|reasoning)/.test(key));
    for (const name of constants.THINKING_FIELDS) this.#readThinking(fields[name]);
    this.#readAnthropicTools(fields);
    for (const { systemTool } of objects(object(body.toolConfig).tools)) {
      if (!systemTool) continue;
      const tool = text(object(systemTool).name);
      this.#addHostedTool(tool);
      if (!this.#toolFee(tool)) this.warnings.add(constants.SYSTEM_TOOL_WARNING);
    }
  }

  #readGenerateContent(body: Json): void {
    const field = (owner: unknown, name: string) => object(owner)[spelling(object(owner), name)];
    const config = object(field(body, "generationConfig"));
    this.#readLimit(config, spelling(config, "maxOutputTokens"));
    this.candidates = positive(config, spelling(config, "candidateCount")) ?? 1;
    for (const modality of asList(field(config, "responseModalities"))) {
      // An enumeration can also be given by its number.
      this.#addModality(modality === 2 ? "image" : modality === 3 ? "audio" : modality);
    }
    // These models generate images without being asked to.
    if (this.model.includes("-image")) this.#addModality("image");
    this.mayReason = field(field(config, "thinkingConfig"), "thinkingBudget") !== 0;
    this.#readPriceOption("service_tier", field(body, "serviceTier"));
    if (field(body, "cachedContent") != null) this.inputTokens += constants.STORED_INPUT;
    for (const [key, value] of asList(body.tools).flatMap(members)) {
      const kind = snakeCase(key);
      if (value == null || kind === "function_declarations") continue;
      if (kind === "computer_use") this.inputTokens += constants.BUILT_IN_TOOL;
      else if (kind.startsWith("google_search")) this.#addHostedTool("web_search");
      else if (kind !== "mcp_servers") this.#addHostedTool(kind);
      else for (const each of asList(value)) this.#addHostedTool(`mcp__${text(object(each).name)}`);
    }
  }

  /** A parameter such as `fields` could remove the usage from the response. */
  #checkGoogleQuery(query: URLSearchParams): void {
    const name = [...query.keys()].find((each) => !/^(key|\$?(alt|prettyPrint))$/.test(each));
    if (name) throw notMetered(`a request with the query parameter ${name}`);
    const format = query.get("alt") ?? query.get("$alt") ?? "json";
    if (!format.startsWith("json") && !(this.isStreamed && format === "sse")) {
      throw notMetered(`this method with alt=${format}`);
    }
  }

  #readEmbeddings(tokens: number): void {
    [this.inputTokens, this.maxOutputTokens] = [tokens, 0];
  }

  #readImages(body: Json, files: number): void {
    this.candidates = positive(body, "n") ?? 1;
    const images = files + items(body.images).length;
    this.#addModality("image");
    this.#setUnreportedUsage({
      inputTokens: estimate.valueTokens(body.prompt) + images * constants.IMAGE,
      outputTokens: constants.IMAGE_TOKENS_UNREPORTED * this.candidates,
      estimated: true,
    });
    this.maxOutputTokens = constants.IMAGE_TOKENS_HELD;
  }

  #readSpeech({ input, instructions, speed }: Json): void {
    const rate = Number(speed ?? 1);
    const slowdown = rate < 0.5 ? 4 : rate < 1 ? 2 : 1;
    const characters = [...text(input)].length;
    this.#setUnreportedUsage(
      isPricedByToken(this.model)
        ? {
            inputTokens: estimate.textTokens(text(input)) + estimate.valueTokens(instructions),
            outputTokens: characters * constants.SPEECH_TOKENS_PER_CHARACTER * slowdown,
            estimated: true,
          }
        : { inputTokens: 0, outputTokens: 0, details: { input_characters: characters } },
    );
  }

  #readTranscription(body: Json, files: NonNullable<RequestBody["form"]>["files"]): void {
    if (files.length === 0 || (body.url ?? body.file_url ?? body.file_id) != null) {
      throw notMetered("a recording that is not uploaded in the field file");
    }
    const seconds = sum(files, ({ size, start }) => {
      const rate = Math.max(wavByteRate(start), constants.AUDIO_BYTES_PER_SECOND);
      return Math.ceil(size / rate) || 1;
    });
    const tokens = seconds * constants.AUDIO_TOKENS_PER_SECOND;
    const usage: Usage = isPricedByToken(this.model)
      ? {
          inputTokens: tokens + estimate.valueTokens(body.prompt),
          outputTokens: seconds * constants.TRANSCRIPT_TOKENS_PER_SECOND,
          details: { input_audio_tokens: tokens },
        }
      : { inputTokens: 0, outputTokens: 0, details: { input_audio_seconds: seconds } };
    this.#setUnreportedUsage({ ...usage, estimated: true });
  }

  #setUnreportedUsage(usage: Usage): void {
    this.unreportedUsage = usage;
    [this.inputTokens, this.maxOutputTokens] = [usage.inputTokens, usage.outputTokens];
    Object.assign(this.usageDetails, usage.details);
    this.#limitField = "none";
    if (usage.estimated) this.#mayReadContext(1);
  }

  /** Completes the estimate of the input, and decides whether it is a bound. */
  #estimateInput(body: Json): void {
    const { unbounded_models, estimated_models, is_router } = this.endpoint.provider;
    const model = this.model.toLowerCase();
    const isListed = (parts: string[] = []) => parts.some((part) => model.includes(part));
    const schemas = constants.SCHEMA_FIELDS.map((name) => body[name]);
    schemas.push(object(body.output_config).format, object(body.text).format);
    if (items(body.tools).length > 0 || schemas.some((schema) => schema != null)) {
      this.inputTokens += constants.TOOL_INSTRUCTIONS;
    }
    if (this.hostedTools.size > 0) this.inputTokens += constants.HOSTED_TOOL_INPUT;
    const files = estimate.attachments(body);
    const isStored = estimate.hasStoredObjects(body);
    const isEstimated = is_router || isListed(estimated_models);
    const addsInput =
      isListed(unbounded_models) || constants.ADDED_INPUT_FIELDS.some((name) => body[name] != null);
    const hasHiddenInput = addsInput || isStored || this.hostedTools.size > 0;
    if (hasHiddenInput || files.includes("unbounded") || isEstimated) this.#mayReadContext(1);
    if (is_router) {
      const unbounded = files.filter((file) => file === "unbounded").length;
      this.#mayReadContext(2 * Math.max(unbounded, Number(items(body.plugins).length > 0)));
      if (body.preset != null || model.includes("@preset/")) {
        this.#mayReadContext(constants.SECOND_MODEL_READS);
      }
    }
    this.hasOnlyText = !hasHiddenInput && !estimate.hasMedia(body);
    if (model.includes("gpt-4o-mini")) {
      const images = files.filter((file) => file === "image").length;
      this.inputTokens += images * (constants.GPT_4O_MINI_IMAGE - constants.IMAGE);
    }
    this.maxInputTokens = this.inputTokens + constants.TEMPLATE + estimate.maxInputTokens(body);
    if (!this.isEmbedding) this.inputTokens += constants.TEMPLATE + estimate.valueTokens(body);
  }

  /** Reads the options with which a router searches the web or asks further models. */
  #readRouterOptions(body: Json): void {
    const [plugins, isFree] = [objects(body.plugins), /:free|\/free$/i.test(this.model)];
    const gateway = object(object(body.providerOptions).gateway);
    for (const model of [...items(body.models), ...items(gateway.models)]) this.#checkModel(model);
    for (const { type, parameters } of objects(body.tools)) {
      if (!text(type).startsWith("openrouter:")) continue;
      const { model, tools } = object(parameters);
      if (items(tools).length > 0)
        throw notMetered(`a request whose tool ${type} has its own tools`);
      const choosesModel =
        model == null && /:(advisor|subagent|image_generation)$/.test(text(type));
      if (choosesModel || type === "openrouter:fusion") {
        throw notMetered(`a request whose tool ${type} chooses its own model`);
      }
      if (isFree || this.otherModels.length > 0) this.#checkModel(model);
      else if (model != null && model !== this.model) {
        this.otherModels.push(text(model));
        this.#mayReadContext(constants.SECOND_MODEL_READS);
      }
    }
    if (plugins.some(({ id }) => id === "fusion")) {
      throw notMetered("a request with the plugin fusion");
    }
    const names = [...this.otherModels, this.model];
    const presets = names.flatMap((name) => name.match(/@preset\/.*/i) ?? []);
    if (this.endpoint.provider.is_router && body.preset != null) {
      presets.push(text(body.preset).replace(/^(@preset\/)?/, "@preset/"));
    }
    this.otherModels.push(...presets.filter((preset) => preset !== this.model));
    const searches =
      names.some((name) => /:online/i.test(name)) ||
      plugins.some(({ id, enabled }) => id === "web" && enabled !== false);
    if (searches && !this.usageDetails.web_searches) {
      this.#addHostedTool("web_search");
      // The response states the cost of these searches, and not their number.
      delete this.usageDetails.web_searches;
    }
    // Without a fee, the calls of a free model would hold nothing.
    if (isFree && (plugins.length > 0 || this.hostedTools.size > 0)) {
      this.feeNanos = Math.max(this.feeNanos, this.#toolFee("any"));
    }
  }

  #toolFee(name: string): number {
    return Math.round(Number(text(this.endpoint.provider.tool_fees?.[name])) * 1e9);
  }

  #mayReadContext(times: number): void {
    this.contextReads = Math.max(this.contextReads, times);
  }

  #checkModel(model: unknown): void {
    if (model == null || model === this.#requestedName) return;
    throw notMetered(`a request that also uses the model ${JSON.stringify(model)}`);
  }

  /** Servers differ in which spelling of the limit they prefer, so the highest one counts. */
  #readLimit(owner: Json, name: string): void {
    const limit = positive(owner, name);
    if (limit) this.maxOutputTokens = Math.max(this.maxOutputTokens ?? 0, limit);
  }

  #readPriceOption(name: string, value: unknown): void {
    const option = priceOption(value);
    // The hold uses the standard price for a discount that the provider might not grant.
    if (!/^(|auto|flex|standard_only|unspecified)$/.test(option)) this.priceContext[name] = option;
  }

  /** The cluster applies the price of a modality to all output, whatever the count is. */
  #addModality(modality: unknown): void {
    const name = text(modality).toLowerCase();
    if (name === "audio" || name === "image") this.usageDetails[`output_${name}_tokens`] = 1;
  }

  /** Records a tool that the provider runs. `uses` is the request's limit on its calls. */
  #addHostedTool(name: string, uses?: number, feeMultiplier = 1): void {
    this.feeNanos += feeMultiplier * this.#toolFee(name);
    // The usage omits the fee for the images.
    if (name === "image_generation") throw notMetered(`a request with the tool ${name}`);
    // Each use can add another round, in which the model reads everything again.
    const rounds = (uses ?? constants.TOOL_ROUNDS_MAX) + Math.max(this.contextReads, 1);
    this.#mayReadContext(Math.min(rounds, constants.TOOL_ROUNDS_MAX + 1));
    this.hostedTools.add(name);
    const unit = BILLED_TOOLS.get(name);
    const searches = uses ?? constants.SEARCHES_DEFAULT;
    if (unit) this.usageDetails[unit] ??= Math.min(searches, constants.TOOL_ROUNDS_MAX);
  }

  #setLimit(body: Json, limit: number): void {
    const lower = (owner: Json, name: string) => {
      if (tokenCount(owner[name]) > limit) owner[name] = limit;
    };
    // A budget that still fits is kept, because changing it invalidates the prompt cache.
    const lowerThinking = (
      owner: unknown,
      name = "budget_tokens",
      least = constants.CLAUDE_THINKING_BUDGET_MIN,
    ) => {
      const budget = tokenCount(object(owner)[name]);
      const room = Math.max(
        limit - Math.min(constants.ANSWER_RESERVE, Math.floor(limit / 2)),
        least,
      );
      if (budget >= limit && budget > room) object(owner)[name] = room;
    };
    if (this.api === "responses") {
      body.max_output_tokens = limit;
    } else if (this.api === "messages") {
      body.max_tokens ??= limit;
      for (const attempt of [body, ...objects(body.fallbacks)]) {
        lower(attempt, "max_tokens");
        for (const name of constants.THINKING_FIELDS) lowerThinking(attempt[name]);
      }
    } else if (this.api === "converse") {
      member(body, "inferenceConfig").maxTokens = limit;
      const fields = object(body.additionalModelRequestFields);
      for (const name of constants.THINKING_FIELDS) lowerThinking(fields[name]);
    } else if (this.api === "generate_content") {
      const config = member(body, spelling(body, "generationConfig"));
      config[spelling(config, "maxOutputTokens")] = limit;
      const thinking = object(config[spelling(config, "thinkingConfig")]);
      lowerThinking(
        thinking,
        spelling(thinking, "thinkingBudget"),
        constants.GEMINI_THINKING_BUDGET_MIN,
      );
    } else {
      if (this.#mustWriteLimit) delete body.max_completion_tokens;
      if (constants.CHAT_LIMIT_FIELDS.every((name) => body[name] == null))
        body[this.#limitField] = limit;
      for (const name of [...constants.CHAT_LIMIT_FIELDS, LLAMA_LIMIT]) lower(body, name);
    }
  }

  /** After each use of a tool, the model reads the request and all results so far again. */
  #limitTools(body: Json, coveredInput: number): void {
    const result = constants.HOSTED_TOOL_INPUT;
    const total = (n: number) => (n + 1) * (this.inputTokens - result + (n / 2) * result);
    let uses = constants.TOOL_ROUNDS_MAX;
    while (uses > 1 && total(uses) > coveredInput) uses--;
    const limit = (owner: Json, name: string, most: number) => {
      owner[name] = Math.min(tokenCount(owner[name]) || most, most);
    };
    if (this.api === "responses") limit(body, "max_tool_calls", uses);
    if (this.api !== "messages") return;
    const tools = objects(body.tools).filter((tool) =>
      ["web_search", "web_fetch", "advisor"].includes(toolKind(tool)),
    );
    for (const tool of tools) limit(tool, "max_uses", Math.floor(uses / tools.length) || 1);
  }
}

/** Normalizes the value of an option that selects a price. It is empty if there is none. */
export function priceOption(value: unknown): string {
  return text(value).toLowerCase().replace("service_tier_", "");
}

/** Reads a limit or a count. Some servers take zero or less to mean that there is no limit. */
function positive(owner: Json, name: string): number | undefined {
  const value = owner[name] ?? undefined;
  if (value === undefined || (typeof value === "number" && value >= 1)) return value;
  throw notMetered(`a request whose ${name} is ${JSON.stringify(value)}`);
}

/** Returns the object at `name`, and adds one if there is none. */
function member(owner: Json, name: string): Json {
  return (owner[name] = object(owner[name]));
}

/** Returns the type of a tool without its version, as in `web_search_20250305`. */
function toolKind(tool: Json): string {
  return text(tool.type).replace(/(_preview)?[\d_]*$/, "");
}

/** Returns the memory of a tool's container. One that is given by its ID has been paid for. */
function billedGigabytes(container: unknown): number {
  const { type, memory_limit } = object(container);
  if (typeof container === "string" || type === "container_reference") return 0;
  return Number(/^(\d+)g?$/.exec(text(memory_limit))?.[1]) || 1;
}

/** Returns the bytes per second of an uncompressed WAV file, or 0 for any other file. */
function wavByteRate(start: Buffer): number {
  if (!/^RIFF.{4}WAVEfmt .{20}/s.test(start.toString("latin1"))) return 0;
  const [format, channels] = [start.readUInt16LE(20), start.readUInt16LE(22)];
  const [samples, bits] = [start.readUInt32LE(24), start.readUInt16LE(34)];
  return format === 1 && bits <= 32 ? Math.floor((samples * channels * bits) / 8) : 0;
}

/** Returns the most expensive cache marker in a request. */
function cacheWrite(body: Json): ModelRequest["cacheWrite"] {
  const markers = [...walk(body)].flatMap((item) => item.cachePoint ?? item.cache_control ?? []);
  if (markers.some((marker) => (object(marker).ttl ?? "5m") !== "5m")) return "long";
  return markers.length > 0 ? "default" : "none";
}

/** Returns the spelling of a field that one of Google's requests uses. */
function spelling(owner: Json, name: string): string {
  return snakeCase(name) in owner ? snakeCase(name) : name;
}

function snakeCase(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

function embeddingTokens(input: unknown): number {
  // A number is the ID of one token.
  if (typeof input === "number") return 1;
  const tokens = Array.isArray(input) ? sum(input, embeddingTokens) : estimate.valueTokens(input);
  return tokens + constants.EMBEDDING_MARKERS;
}

function googleEmbeddingTokens(model: string, body: Json): number {
  // The method `predict` also generates images and videos, which have no usage.
  if (body.instances && (!model.includes("embedding") || model.includes("multimodalembedding"))) {
    throw notMetered(`this method with the model ${model}`);
  }
  const inputs = [...asList(body.requests), ...asList(body.instances)].map(object);
  return sum(inputs.length > 0 ? inputs : [body], (input) => {
    const parts = asList(object(input.content).parts).map((part) => object(part).text ?? part);
    const texts = [input.title, ...(parts.length > 0 ? parts : [input])];
    return sum(texts, estimate.valueTokens) + constants.EMBEDDING_MARKERS;
  });
}

/** The other audio models are priced by character or by second. */
function isPricedByToken(model: string): boolean {
  return /gpt-4o|gemini/.test(model);
}
