/** Estimates the requests that end before Claude Code forwards a response. */

import type { Options, SDKMessage } from "@anthropic-ai/claude-agent-sdk";

import { TIMEOUT_STATUSES, UNDELIVERED_OUTPUT } from "../models/constants.js";
import { object } from "../models/json.js";
import { type Usage, estimateInputTokens } from "../models/usage.js";
import {
  BASE_TOKENS,
  MAX_LOADED_TOOLS,
  PRESET_PROMPT_TOKENS,
  SUBAGENT_PROMPT_TOKENS,
  TOKENS_PER_TOOL,
  UNSENT_ERROR,
} from "./estimates.js";

const UNSENT = new RegExp(UNSENT_ERROR);

/** The requests of the main agent. */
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
  private isRetryingStream = false;

  /** @param canFallBack Whether Claude Code may send an unstreamed request after a stream fails. */
  constructor(
    private readonly systemPrompt: Options["systemPrompt"],
    readonly canFallBack: boolean,
  ) {}

  /** Whether a request is waiting for its response. */
  get isWaiting(): boolean {
    return this.sentAt <= performance.now();
  }

  /** Announces a request that adds `newInput` to the conversation. */
  expect(newInput: unknown): void {
    [this.isExpected, this.isRetryingStream] = [true, false];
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
      this.isRetryingStream = message.error_status === null;
      if (isOpen && mayBeBilled(message.error_status)) this.lost++;
      this.sentAt = performance.now() + message.retry_delay_ms;
    } else if (message.type === "assistant" && message.error && !message.parent_tool_use_id) {
      const status = Number(object(message).api_error_status);
      const isRejected = status || !["server_error", "unknown"].includes(message.error);
      // Only the last attempt shows its error, which the earlier ones probably had too.
      if (UNSENT.test(JSON.stringify(message.message.content))) this.lost = 0;
      // No message shows whether an unstreamed request has failed too, so assume that one has.
      else if (!isRejected) this.lost += Number(isOpen) + Number(this.canFallBack);
      else if (isOpen) {
        this.lost += Number(TIMEOUT_STATUSES.includes(status));
        // A stream has probably failed again, and only the unstreamed request got the status.
        this.lost += Number(this.isRetryingStream && this.canFallBack);
      }
      [this.isExpected, this.sentAt] = [false, Infinity];
    }
  }

  /** Returns and forgets the usage of each request. `latest` is that of the latest response. */
  take(latest: Usage): Usage[] {
    const length = this.lost + Number(this.isWaiting);
    [this.sentAt, this.lost] = [Infinity, 0];
    const inputTokens = latest.inputTokens || this.initialTokens();
    return estimateNext({ ...latest, inputTokens, model: this.model }, this.newTokens, length);
  }

  /** Returns the input that Claude Code adds to a first request. */
  initialTokens(): number {
    const preset = object(this.systemPrompt).type === "preset" ? PRESET_PROMPT_TOKENS : 0;
    const tools = Math.min(this.tools, MAX_LOADED_TOOLS) * TOKENS_PER_TOOL;
    return BASE_TOKENS + preset + tools + estimateInputTokens(this.systemPrompt);
  }
}

interface Subagent {
  /** The usage of its latest response, or the estimated size of its system prompt. */
  latest: Usage;
  newTokens: number;
  unanswered: number;
  /** The tokens of the blocks that arrived after their response had been charged. */
  unchargedOutput: number;
}

/** The running subagents. Claude Code forwards their responses, but not their stream events. */
export class Subagents {
  private readonly running = new Map<string, Subagent>();

  constructor(private readonly main: UnansweredRequests) {}

  get isAnyRunning(): boolean {
    return this.running.size > 0;
  }

  /** Announces a request that adds `newInput` to a subagent's conversation. */
  expect(id: string, newInput: unknown): void {
    const subagent = this.running.get(id);
    if (!subagent) return;
    subagent.unanswered++;
    subagent.newTokens += estimateInputTokens(newInput);
  }

  /** Records the first block of a response, and returns the usage to charge for it. */
  answered(id: string, usage: Usage): Usage {
    const subagent = this.running.get(id);
    if (!subagent) return usage;
    [subagent.latest, subagent.newTokens] = [usage, 0];
    subagent.unanswered--;
    return withUnchargedOutput(subagent, usage);
  }

  /** Records a further block of a response, and returns the tokens that it will be charged. */
  continued(id: string, content: unknown): number {
    const subagent = this.running.get(id);
    if (!subagent) return 0;
    const tokens = estimateInputTokens(content);
    subagent.unchargedOutput += tokens;
    return tokens;
  }

  /** Returns the usage of each request without a response, if the message ends a subagent. */
  observe(message: SDKMessage): Usage[] {
    if (message.type === "tool_progress" && message.subagent_retry) {
      const retry = message.subagent_retry;
      if (mayBeBilled(retry.error_status)) this.expect(retry.agent_id, undefined);
    } else if (message.type === "system" && message.subtype === "task_started") {
      if (message.task_type !== "local_agent" || this.running.has(message.task_id)) return [];
      const inputTokens = this.main.initialTokens() + SUBAGENT_PROMPT_TOKENS;
      const latest = { inputTokens, outputTokens: 0 };
      const newTokens = estimateInputTokens(message.prompt);
      this.running.set(message.task_id, { latest, newTokens, unanswered: 1, unchargedOutput: 0 });
    } else if (message.type === "system" && message.subtype === "task_notification") {
      return this.end(message.task_id, message.status === "failed" ? message.summary : "");
    }
    return [];
  }

  /** Returns and forgets the usage of all requests without a response. */
  endAll(): Usage[] {
    return [...this.running.keys()].flatMap((id) => this.end(id, ""));
  }

  private end(id: string, error: string): Usage[] {
    const ended = this.running.get(id);
    this.running.delete(id);
    if (!ended) return [];
    const status = Number(/HTTP (\d+)/.exec(error)?.[1]);
    if (UNSENT.test(error)) ended.unanswered = 0;
    else if (status) ended.unanswered -= Number(!mayBeBilled(status));
    else if (error) ended.unanswered += Number(this.main.canFallBack);
    const usages = estimateNext(ended.latest, ended.newTokens, ended.unanswered);
    if (ended.unchargedOutput > 0 && usages.length === 0) {
      usages.push({ inputTokens: 1, outputTokens: 0, model: ended.latest.model, estimated: true });
    }
    return usages.map((usage) => withUnchargedOutput(ended, usage));
  }
}

function mayBeBilled(errorStatus: number | null): boolean {
  return errorStatus === null || TIMEOUT_STATUSES.includes(errorStatus);
}

function withUnchargedOutput(subagent: Subagent, usage: Usage): Usage {
  const outputTokens = usage.outputTokens + subagent.unchargedOutput;
  subagent.unchargedOutput = 0;
  return { ...usage, outputTokens };
}

/** Estimates `length` attempts of a request from the usage of the request before it. */
function estimateNext(latest: Usage, newTokens: number, length: number): Usage[] {
  const inputTokens = latest.inputTokens + latest.outputTokens + newTokens;
  const cacheReadTokens = (latest.cacheReadTokens ?? 0) + (latest.cacheWriteTokens ?? 0);
  const cacheWriteTokens = cacheReadTokens && inputTokens - cacheReadTokens;
  const input = { inputTokens, cacheReadTokens, cacheWriteTokens, model: latest.model };
  return Array.from({ length }, () => ({
    ...input,
    outputTokens: UNDELIVERED_OUTPUT,
    estimated: true,
  }));
}
