/** Finds the usage that only Claude Code's running totals show, such as that of a compaction. */

import type { ModelUsage } from "@anthropic-ai/claude-agent-sdk";

import type { Usage } from "../models/usage.js";
import { MODEL_AFFIXES } from "./estimates.js";

export type TotalsByModel = Record<string, ModelUsage>;

const FIELDS = [
  "inputTokens",
  "outputTokens",
  "cacheReadInputTokens",
  "cacheCreationInputTokens",
  "cacheCreationEphemeral1hInputTokens",
  "webSearchRequests",
] as const;
type Counts = Record<(typeof FIELDS)[number], number>;

/** Compares each model's totals with its charges. */
export class Totals {
  private readonly previous = new Map<string, Counts>();
  private readonly charged = new Map<string, Counts>();

  /** @param initial The totals of earlier processes. */
  constructor(initial: TotalsByModel) {
    for (const [model, total] of Object.entries(initial)) this.previous.set(model, counts(total));
  }

  recordCharge(usage: Usage): void {
    const { cacheReadTokens = 0, cacheWriteTokens = 0 } = usage;
    const charged = entry(this.charged, nameOf(usage.model ?? ""));
    charged.inputTokens += usage.inputTokens - cacheReadTokens - cacheWriteTokens;
    charged.outputTokens += usage.outputTokens;
    charged.cacheReadInputTokens += cacheReadTokens;
    charged.cacheCreationInputTokens += cacheWriteTokens;
    charged.cacheCreationEphemeral1hInputTokens += usage.details?.["cache_write_1h_tokens"] ?? 0;
  }

  /** Returns the increase in the totals that has not been charged yet. */
  takeUncharged(totals: TotalsByModel, hasOpenRequests: boolean): Usage[] {
    // A gateway's response can use a different model name from Claude Code's totals.
    const names = Object.keys(totals).map(nameOf);
    const aliases = [...this.charged.keys()].filter((name) => !names.includes(name));
    const usages: Usage[] = [];
    for (const [model, total] of Object.entries(totals)) {
      const [uncharged, previous] = [counts(total), entry(this.previous, model)];
      const charges = [nameOf(model), ...aliases].map((name) => entry(this.charged, name));
      for (const field of FIELDS) {
        uncharged[field] = Math.max(0, uncharged[field] - previous[field]);
        previous[field] += uncharged[field];
        for (const charged of charges) {
          const covered = Math.min(uncharged[field], charged[field]);
          uncharged[field] -= covered;
          charged[field] -= covered;
        }
      }
      if (FIELDS.some((field) => uncharged[field] > 0)) usages.push(usageOf(uncharged, model));
    }
    // An overestimate in this turn must not offset the usage of later turns.
    if (!hasOpenRequests) this.charged.clear();
    return usages;
  }
}

function usageOf(uncharged: Counts, model: string): Usage {
  const { cacheReadInputTokens: reads, cacheCreationInputTokens: writes } = uncharged;
  return {
    inputTokens: Math.max(uncharged.inputTokens + reads + writes, 1),
    outputTokens: uncharged.outputTokens,
    cacheReadTokens: reads,
    cacheWriteTokens: writes,
    details: {
      cache_write_1h_tokens: uncharged.cacheCreationEphemeral1hInputTokens,
      web_searches: uncharged.webSearchRequests,
    },
    model: model.split("[")[0],
  };
}

function entry(table: Map<string, Counts>, name: string): Counts {
  if (!table.has(name)) table.set(name, counts({}));
  return table.get(name)!;
}

function counts(total: Partial<Counts>): Counts {
  return Object.fromEntries(FIELDS.map((field) => [field, total[field] ?? 0])) as Counts;
}

function nameOf(model: string): string {
  return model.replace(new RegExp(MODEL_AFFIXES, "g"), "");
}
