/**
 * The metering of the model calls that Claude Code makes for the Claude Agent SDK.
 *
 * Claude Code is a separate process and has no hook for model calls. It does run a hook after a
 * prompt and after each batch of tools, and its next step is then a request to the model. `Turn`
 * authorizes that request in the hook, and reads its usage from the forwarded stream events.
 *
 * The model's name is known only from a response. The first request, and the requests of subagents,
 * are therefore only checked beforehand, and are authorized when their response arrives. They are
 * charged even if they are denied then.
 */

import { setImmediate } from "node:timers/promises";

import type { Options, SDKAssistantMessage, SDKMessage } from "@anthropic-ai/claude-agent-sdk";
import type { SDKPartialAssistantMessage } from "@anthropic-ai/claude-agent-sdk";

import { Meter, afterDenial, checkRun } from "../adapter-metering.js";
import { type Authorizer } from "../adapter.js";
import { Denied } from "../errors.js";
import { type ModelCall, warnEachTime, warnOnce } from "../models/call.js";
import { lostOutput, textTokens } from "../models/estimate.js";
import { ESTIMATE_WARNING } from "../models/constants.js";
import { object } from "../models/json.js";
import { type Usage, estimateInputTokens } from "../models/usage.js";
import { resolvesWithin } from "../transport.js";
import {
  FALLBACK_WARNING,
  MAX_LOST_OUTPUT,
  NO_FALLBACK,
  TOTALS_TIMEOUT,
  TOTALS_WARNING,
} from "./estimates.js";
import { Totals, type TotalsByModel } from "./totals.js";
import { Subagents, UnansweredRequests } from "./unanswered.js";

/** The `usage` of a response of Anthropic's Messages API. */
type Counts = Record<string, any>;

// The URL that Claude Code uses unless `ANTHROPIC_BASE_URL` is set.
const DEFAULT_URL = "https://api.anthropic.com";
/** Matches the values of a variable that Claude Code takes as true. */
export const TRUE = /^(1|true|yes|on)$/i;

/** The state of the current turn of one Claude Code process. */
export class Turn {
  /** The reason why the turn must end, if any. */
  denial: Denied | undefined;
  private meter: Meter | ModelCall | undefined;
  // The model and the usage of the main agent's latest response.
  private model: string | undefined;
  private counts: Counts = {};
  // How far the response to the open request has progressed.
  private progress: "none" | "started" | "counted" = "none";
  private receivedTokens = 0;
  // Only the charges for responses are recorded here, because the totals omit other requests.
  private totals: Totals | undefined;
  // Whether there may be usage that only the totals of the next result show.
  private needsTotals = false;
  // The ID of the latest response, by the tool call that started its subagent.
  private readonly responseIds = new Map<string | null, string>();
  private readonly unanswered: UnansweredRequests;
  private readonly subagents: Subagents;
  private readonly url: string;
  private observing: Promise<void> = Promise.resolve();

  /** @param requestTotals Asks Claude Code for its totals, if it may resume a session. */
  constructor(
    private readonly authorizer: Authorizer,
    env: NonNullable<Options["env"]>,
    private readonly interrupt: () => void,
    systemPrompt: Options["systemPrompt"],
    private requestTotals: (() => Promise<TotalsByModel>) | undefined,
  ) {
    this.totals = requestTotals ? undefined : new Totals({});
    const canFallBack = !TRUE.test(env[NO_FALLBACK] ?? "");
    this.unanswered = new UnansweredRequests(systemPrompt, canFallBack);
    this.subagents = new Subagents(this.unanswered);
    this.url = env["ANTHROPIC_BASE_URL"] ?? DEFAULT_URL;
  }

  /** Whether the model is working on a request of the main agent. */
  get isResponding(): boolean {
    return this.progress === "started" || this.unanswered.isWaiting;
  }

  /** Interrupts the turn if the session is halted. Returns a function that stops watching. */
  watchHalts(): () => void {
    return this.authorizer.session.onHalt(() =>
      checkRun(this.authorizer).catch((error: unknown) => this.stop(error)),
    );
  }

  /** Reads the totals that a resumed session starts with. Call this before any request. */
  async readInitialTotals(): Promise<void> {
    // This request is experimental. If it fails, the first result causes a warning.
    const totals = this.requestTotals?.()
      .then((initial) => new Totals(initial))
      .catch(() => undefined);
    this.requestTotals = undefined;
    if (totals && (await resolvesWithin(totals, TOTALS_TIMEOUT * 1000))) this.totals = await totals;
  }

  /** Sets `denial` unless the next request may be sent. */
  async beforeRequest(newInput: unknown, subagent: string | undefined): Promise<void> {
    await this.readInitialTotals();
    // The SDK runs a hook at once, even if earlier messages have not been observed yet.
    for (let observed; observed !== this.observing; await setImmediate()) {
      await (observed = this.observing);
    }
    this.needsTotals = true;
    try {
      if (subagent || !this.model || this.meter) {
        await checkRun(this.authorizer);
      } else if (!this.denial) {
        const { inputTokens, outputTokens } = usageOf(this.counts, this.model);
        this.meter = await this.begin(this.model, newInput, inputTokens + outputTokens);
      }
      if (this.denial) return;
      if (subagent) this.subagents.expect(subagent, newInput);
      else this.unanswered.expect(newInput);
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      this.denial ??= error;
    }
  }

  /** Meters a message of Claude Code. Call this for each message, in order. */
  observe(message: SDKMessage): Promise<void> {
    return (this.observing = this.meterMessage(message).catch((error) => this.stop(error)));
  }

  /** Reports the open requests, because Claude Code has exited. */
  async close(): Promise<void> {
    if (this.needsTotals) warnAboutMissedCost(TOTALS_WARNING, warnEachTime);
    await this.settle();
    await this.charge(this.subagents.endAll());
  }

  private async charge(usages: Usage[]): Promise<void> {
    for (const usage of usages) {
      // One input token is a placeholder, used to charge the last blocks of a complete response.
      if (usage.estimated && usage.inputTokens > 1) warnAboutMissedCost(ESTIMATE_WARNING);
      const meter = await this.authorizeSentRequest(usage.model ?? this.unanswered.model, usage);
      await meter?.done(usage);
    }
  }

  /** Reports the main agent's open request, and those that got no response. */
  private async settle(): Promise<void> {
    if (this.progress !== "none") await this.settleOpen();
    for (const usage of this.unanswered.take(usageOf(this.counts, this.model))) {
      warnAboutMissedCost(ESTIMATE_WARNING);
      const meter = this.meter ?? (await this.authorizeSentRequest(this.unanswered.model, usage));
      this.meter = undefined;
      await meter?.done(usage);
    }
    await this.settleOpen();
  }

  private async settleOpen(): Promise<void> {
    const { meter, progress } = this;
    [this.meter, this.progress] = [undefined, "none"];
    if (progress === "none") return meter?.notStarted();
    let usage = usageOf(this.counts, this.model);
    if (progress === "started") {
      warnAboutMissedCost(ESTIMATE_WARNING);
      // The first event has the exact input, most of which is usually read from the cache.
      const seen = Math.max(usage.outputTokens, this.receivedTokens);
      const lost = lostOutput(usage, seen);
      usage = { ...usage, outputTokens: seen + Math.min(lost, MAX_LOST_OUTPUT), estimated: true };
    }
    if (meter) this.totals?.recordCharge(usage);
    await meter?.done(usage);
  }

  private stop(error: unknown): void {
    if (!(error instanceof Denied)) throw error;
    if (!this.denial) this.interrupt();
    this.denial ??= error;
  }

  private async chargeInternalRequests(totals: TotalsByModel): Promise<void> {
    if (!this.totals) warnAboutMissedCost(TOTALS_WARNING);
    this.totals ??= new Totals(totals);
    for (const usage of this.totals.takeUncharged(totals, this.subagents.isAnyRunning)) {
      // The turn is complete, so a denial of these charges does not withhold its result.
      const meter = await this.authorizeSentRequest(usage.model!, usage, { endsTurn: false });
      await meter?.done(usage);
    }
  }

  private async meterMessage(message: SDKMessage): Promise<void> {
    const { subtype, status, api_error_status } = object(message);
    // A slash command starts a turn without the hook for prompts.
    this.needsTotals ||= subtype === "init" || status === "compacting";
    if (api_error_status && this.unanswered.canFallBack) warnAboutMissedCost(FALLBACK_WARNING);
    this.unanswered.observe(message);
    await this.charge(this.subagents.observe(message));
    if (message.type === "stream_event" && !message.parent_tool_use_id) {
      await this.meterEvent(message.event);
    } else if (message.type === "assistant") {
      await this.meterUnstreamed(message);
    } else if (message.type === "result") {
      this.responseIds.clear();
      await this.settle();
      const hasTotals = Object.keys(message.modelUsage ?? {}).length > 0;
      if (hasTotals || subtype !== "error_during_execution") {
        this.needsTotals = this.subagents.isAnyRunning;
      }
      if (hasTotals) await this.chargeInternalRequests(message.modelUsage);
    } else if (message.type === "conversation_reset") {
      this.totals = new Totals({});
    }
  }

  private async meterEvent(event: SDKPartialAssistantMessage["event"]): Promise<void> {
    if (event.type === "message_start") {
      this.unanswered.started();
      // Claude Code repeats a request whose stream has failed.
      if (this.progress !== "none") await this.settle();
      const { id, model, usage } = event.message;
      [this.model, this.counts, this.progress] = [model, { ...usage }, "started"];
      this.responseIds.set(null, id);
      this.receivedTokens = 0;
      this.meter ??= await this.authorizeSentRequest(model, usageOf(usage, model));
    } else if (event.type === "content_block_delta") {
      const { type: _, ...content } = event.delta;
      this.receivedTokens += textTokens(Object.values(content).join(""));
    } else if (event.type === "message_delta") {
      // The counts are totals, and a count that is absent has not changed.
      for (const [name, count] of Object.entries(event.usage)) if (count) this.counts[name] = count;
      // After an interrupt, Claude Code adds this event itself, without the output count.
      if (!event.delta.stop_reason) return;
      this.progress = "counted";
      this.unanswered.answered({ isStreamed: true });
    } else if (event.type === "message_stop") {
      await this.settle();
    }
  }

  /** Reports a response that had no stream events, and whose output count can be partial. */
  private async meterUnstreamed({
    message,
    parent_tool_use_id: parent,
    agent_id: agent = "",
  }: SDKAssistantMessage) {
    // Claude Code repeats the received part of a broken stream under a longer ID.
    const latest = this.responseIds.get(parent);
    if (latest && message.id.endsWith(latest)) {
      const outputTokens = this.subagents.continued(agent, message.content);
      return this.totals?.recordCharge({ inputTokens: 0, outputTokens, model: message.model });
    }
    this.responseIds.set(parent, message.id);
    const usage = usageOf(message.usage ?? {}, message.model);
    // Claude Code's own error messages have no usage.
    if (!usage.inputTokens) return;
    if (!parent) this.unanswered.answered({ isStreamed: false });
    let meter: Meter | ModelCall | undefined;
    const isLatest = !parent && this.progress === "none";
    if (isLatest) {
      [meter, this.meter] = [this.meter, undefined];
      [this.model, this.counts] = [message.model, { ...message.usage }];
    }
    const outputTokens = Math.max(usage.outputTokens, estimateInputTokens(message.content));
    this.totals?.recordCharge({ ...usage, outputTokens });
    const estimate = this.subagents.answered(agent, { ...usage, outputTokens, estimated: true });
    meter ??= await this.authorizeSentRequest(message.model, estimate);
    await meter?.done(estimate);
    if (isLatest) await this.settle();
  }

  /** Returns the call that charges a sent request, even after a denial, which can end the turn. */
  private async authorizeSentRequest(
    model: string,
    usage: Usage,
    { endsTurn = true } = {},
  ): Promise<Meter | ModelCall | undefined> {
    try {
      return await this.begin(model, undefined, usage.inputTokens);
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      if (endsTurn) this.stop(error);
      return afterDenial(this.authorizer.session, model, { url: this.url }, error);
    }
  }

  private begin(model: string, prompt: unknown, inputTokens: number): Promise<Meter> {
    const { url } = this;
    return Meter.begin(this.authorizer, {
      model,
      prompt,
      inputTokens,
      canLimit: false,
      seesRetries: true,
      url,
    });
  }
}

function warnAboutMissedCost(warning: string, warn = warnOnce): void {
  // The proxy of `haltgate run` sees every request.
  if (!process.env.HALTGATE_PROXY_URL) warn(warning);
}

function usageOf(counts: Counts, model: string | undefined): Usage {
  const cacheReadTokens = counts["cache_read_input_tokens"] ?? 0;
  const cacheWriteTokens = counts["cache_creation_input_tokens"] ?? 0;
  const longWrites = counts["cache_creation"]?.ephemeral_1h_input_tokens;
  return {
    inputTokens: (counts["input_tokens"] ?? 0) + cacheReadTokens + cacheWriteTokens,
    outputTokens: counts["output_tokens"] ?? 0,
    cacheReadTokens,
    cacheWriteTokens,
    details: longWrites ? { cache_write_1h_tokens: longWrites } : undefined,
    model,
  };
}
