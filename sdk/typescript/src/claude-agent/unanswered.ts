/** Estimates the main agent's requests that end before their response starts. */

import type { Options, SDKMessage } from "@anthropic-ai/claude-agent-sdk";

import { UNDELIVERED_OUTPUT } from "../models/constants.js";
import { object } from "../models/json.js";
import { type Usage, estimateInputTokens } from "../models/usage.js";

// Claude Code does not show what it adds to a prompt. These sizes were measured and rounded up.
const BASE_TOKENS = 500;
const PRESET_PROMPT_TOKENS = 7500;
const TOKENS_PER_TOOL = 1000;
// If there are many tools, Claude Code loads most of them on demand.
const MAX_LOADED_TOOLS = 30;
// After these errors, the provider has not received the request.
const UNSENT = /ECONNREFUSED|ENOTFOUND|EAI_AGAIN|E(HOST|NET)UNREACH|certificate/;

export class UnansweredRequests {
  /** The model that Claude Code announced at the start of the turn. */
  model = "";
  private tools = 0;
  private newTokens = 0;
  /** Whether a request was announced and has no complete response yet. */
  private isExpected = false;
  /** The time at which the open request was sent, or will be sent again. */
  private sentAt = Infinity;
  private lost = 0;

  /** @param canFallBack Whether Claude Code may send an unstreamed request after a stream fails. */
  constructor(
    private readonly systemPrompt: Options["systemPrompt"],
    private readonly canFallBack: boolean,
  ) {}

  /** Whether a request is waiting for its response. */
  get isWaiting(): boolean {
    return this.sentAt <= performance.now();
  }

  /** Announces a request that adds `newInput` to the conversation. */
  expect(newInput: unknown): void {
    this.isExpected = true;
    this.newTokens += estimateInputTokens(newInput);
  }

  /** Records the start of a response. If its stream breaks, the request can be repeated. */
  started(): void {
    [this.sentAt, this.newTokens] = [Infinity, 0];
  }

  /** Records a complete response. */
  answered({ isStreamed }: { isStreamed: boolean }): void {
    // No message announces the failure of the stream that an unstreamed request replaces.
    if (!isStreamed && this.sentAt < Infinity) this.lost++;
    [this.isExpected, this.sentAt, this.newTokens] = [false, Infinity, 0];
  }

  observe(message: SDKMessage): void {
    if (message.type === "system" && message.subtype === "init") {
      // The suffix selects a context window.
      [this.model, this.tools] = [message.model.replace(/\[.*\]$/, ""), message.tools.length];
    }
    if (message.type === "result") this.isExpected = false;
    if (!this.isExpected) return;
    const isOpen = this.sentAt < Infinity;
    if (message.type === "system" && message.subtype === "status") {
      if (message.status === "requesting") this.sentAt = 0;
    } else if (message.type === "system" && message.subtype === "api_retry") {
      if (isOpen && message.error_status === null) this.lost++;
      this.sentAt = performance.now() + message.retry_delay_ms;
    } else if (message.type === "assistant" && message.error && !message.parent_tool_use_id) {
      const isRejected =
        object(message).api_error_status || !["server_error", "unknown"].includes(message.error);
      // Only the last attempt shows its error, which the earlier ones probably had too.
      if (UNSENT.test(JSON.stringify(message.message.content))) this.lost = 0;
      // No message shows whether an unstreamed request has failed too, so assume that one has.
      else if (!isRejected) this.lost += Number(isOpen) + Number(this.canFallBack);
      [this.isExpected, this.sentAt] = [false, Infinity];
    }
  }

  /** Returns and forgets the usage of each request. `latest` is that of the latest response. */
  take(latest: Usage): Usage[] {
    const length = this.lost + Number(this.isWaiting);
    [this.sentAt, this.lost] = [Infinity, 0];
    return Array.from({ length }, () => this.estimate(latest));
  }

  private estimate(latest: Usage): Usage {
    const inputTokens =
      (latest.inputTokens + latest.outputTokens || this.initialTokens()) + this.newTokens;
    const cacheReadTokens = (latest.cacheReadTokens ?? 0) + (latest.cacheWriteTokens ?? 0);
    const cacheWriteTokens = cacheReadTokens && inputTokens - cacheReadTokens;
    const outputTokens = UNDELIVERED_OUTPUT;
    return { inputTokens, outputTokens, cacheReadTokens, cacheWriteTokens, estimated: true };
  }

  private initialTokens(): number {
    const preset = object(this.systemPrompt).type === "preset" ? PRESET_PROMPT_TOKENS : 0;
    const tools = Math.min(this.tools, MAX_LOADED_TOOLS) * TOKENS_PER_TOOL;
    return BASE_TOKENS + preset + tools + estimateInputTokens(this.systemPrompt);
  }
}
