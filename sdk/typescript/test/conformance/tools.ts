/** The payment tools that the checks offer to an agent. */

import { once } from "node:events";
import { z } from "zod";

import type { Driver, ScenarioTool } from "./driver.js";
import { FAILING_AMOUNT, FAILURE_RESULT_AMOUNT, MCP_ERROR_AMOUNT, SLOW_AMOUNT } from "./driver.js";
import type { Json } from "./recorder.js";

/** A set of tools that record each execution. It starts with `free`, `banned` and `gated`. */
export class Tools {
  /** The tools by name. */
  readonly offered = new Map<string, ScenarioTool>();
  /** The tool name and the arguments of each execution. */
  readonly received: { name: string; args: Json }[] = [];
  private readonly released = new AbortController();

  constructor(private readonly driver: Driver) {
    for (const name of ["free", "banned", "gated"]) this.offer(name);
  }

  /** Adds a tool whose parameters are `amount` and those in `shape`. */
  offer(name: string, shape: z.ZodRawShape = {}): void {
    this.offered.set(name, {
      name,
      description: "Pays an amount.",
      schema: z.object({ amount: z.number(), ...shape }),
      execute: (args, signal) => this.execute(name, args, signal),
    });
  }

  /** Returns whether the tool `name` has run with this amount. */
  hasRun(name: string, amount: number): boolean {
    return this.received.some((run) => run.name === name && run.args["amount"] === amount);
  }

  /** Ends the slow executions that are still running. */
  release(): void {
    this.released.abort();
  }

  private async execute(name: string, args: Json, signal?: AbortSignal): Promise<unknown> {
    this.received.push({ name, args: structuredClone(args) });
    const { amount } = args;
    if (amount === FAILING_AMOUNT) throw new Error("simulated tool failure");
    if (amount === FAILURE_RESULT_AMOUNT) return this.driver.failureResult("simulated failure");
    if (amount === MCP_ERROR_AMOUNT) {
      return { content: [{ type: "text", text: "no funds" }], isError: true };
    }
    if (amount === SLOW_AMOUNT) {
      const stop = AbortSignal.any([this.released.signal, ...(signal ? [signal] : [])]);
      if (!stop.aborted) await once(stop, "abort");
      throw stop.reason;
    }
    return `paid ${amount}`;
  }
}
