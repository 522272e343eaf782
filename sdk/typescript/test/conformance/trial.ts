/** The harness that runs an agent for a check, and verifies what the adapter sent. */

import { setTimeout } from "node:timers/promises";
import { inspect, isDeepStrictEqual } from "node:util";

import { isSame, paramsOf } from "../../src/adapter-arguments.js";
import type { AdapterOptions } from "../../src/adapter.js";
import { Haltgate, RunStopped, type Session } from "../../src/index.js";
import { type Cluster, GUARD, SHORT_TTL_GUARD } from "./cluster.js";
import { type Driver, type Feature, type Scenario, shortName } from "./driver.js";
import { type Json, Recorder } from "./recorder.js";
import { Tools } from "./tools.js";

/** A value for `wait` that is long enough for every decision. */
export const WAIT = "30s";
// These limits only end a check whose adapter hangs.
const RUN_TIMEOUT_MS = 45_000;
const CONDITION_TIMEOUT_MS = 30_000;
const POLL_INTERVAL_MS = 5;

/** A tool name, with an amount or with all arguments. */
export type Call = [name: string, args: number | Json];

/** An approver's decision, or a function that returns the edited parameters. */
export type Decision = "approve" | "reject" | "expire" | ((params: Json) => Json);

export interface RunOptions
  extends
    Pick<AdapterOptions, "wait" | "secretParams">,
    Omit<Scenario, "options" | "tools" | "calls" | "signal" | "modelCalls" | "modelSaw"> {
  /** The approver's decision about the first pending call. */
  decision?: Decision;
  /** A function to call as soon as the agent has started. */
  meanwhile?: () => Promise<void>;
  /** A function to call as soon as a tool has started. */
  whileRunning?: () => Promise<void>;
  /** Whether the adapter must find the current session. */
  withoutSession?: boolean;
}

interface TrialOptions {
  /** The tags of the session. */
  tags?: Record<string, string>;
  /** Whether approval requests expire after three seconds. */
  shortTtl?: boolean;
  /** The client's timeout. */
  timeoutMs?: number;
  /** Whether to require an ALLOW and one report for each execution. The default is true. */
  verify?: boolean;
}

type TrialBody = (trial: Trial) => Promise<void>;

/** The framework and the node that a check runs against. */
export class Target {
  constructor(
    readonly driver: Driver,
    readonly cluster: Cluster,
  ) {}

  /** The kinds of agent that the driver can build. */
  get variants(): (string | undefined)[] {
    return this.driver.variants ?? [undefined];
  }

  supports(feature: Feature): boolean {
    return !this.driver.unsupported[feature];
  }

  /** Calls `body` with a trial in a new session, and returns the trial after its last report. */
  async trial(...args: [TrialBody] | [TrialOptions, TrialBody]): Promise<Trial> {
    const [options, body]: [TrialOptions, TrialBody] = args.length === 1 ? [{}, args[0]] : args;
    const trial = new Trial(this, options);
    try {
      await body(trial);
    } finally {
      await trial.close();
    }
    if (options.verify !== false) trial.verify();
    return trial;
  }
}

/** One session, in which an agent can be run several times. */
export class Trial {
  readonly recorder: Recorder;
  readonly session: Session;
  readonly tools: Tools;
  /** The output limit of each request that a model has received so far. */
  readonly modelCalls: (number | undefined)[] = [];
  /** The error that ended the agent's most recent run, if any. */
  error: unknown;
  private readonly client: Haltgate;
  private readonly cluster: Cluster;
  private controller = new AbortController();
  private isRunning = false;

  constructor(
    private readonly target: Target,
    { shortTtl, tags, timeoutMs = 20_000 }: TrialOptions,
  ) {
    const { socket, apiKey } = (this.cluster = target.cluster);
    const { fetch } = (this.recorder = new Recorder());
    this.client = new Haltgate({ endpoints: `unix://${socket}`, apiKey, timeoutMs, fetch });
    this.session = this.client.session({ guard: shortTtl ? SHORT_TTL_GUARD : GUARD, tags });
    this.tools = new Tools(target.driver);
  }

  /** Runs an agent that makes `calls` in parallel, and returns the results that its model saw. */
  async run(calls: Call[], options: RunOptions = {}): Promise<string[]> {
    const { decision, meanwhile, whileRunning, withoutSession, wait, secretParams, ...rest } =
      options;
    const earlierRuns = this.tools.received.length;
    this.controller = new AbortController();
    const scenario: Scenario = {
      ...rest,
      options: { session: withoutSession ? undefined : this.session, wait, secretParams },
      tools: [...this.tools.offered.values()],
      calls: calls.map(([name, args]) => ({
        name,
        args: typeof args === "number" ? { amount: args } : structuredClone(args),
      })),
      signal: this.controller.signal,
      modelCalls: this.modelCalls,
      modelSaw: [],
    };
    void this.runAgent(scenario);
    await meanwhile?.();
    if (whileRunning) {
      await waitUntil(() => this.tools.received.length > earlierRuns, "a tool has started");
      await whileRunning();
    }
    if (decision) await this.decide(decision);
    await waitUntil(() => !this.isRunning, "the agent has finished", RUN_TIMEOUT_MS);
    return scenario.modelSaw;
  }

  /** Waits for an approval request and decides it. */
  async decide(decision: Decision): Promise<void> {
    const { undecided, approvals } = this.recorder;
    await waitUntil(() => undecided.length, "an approval is requested");
    const id = undecided.shift() ?? "";
    if (decision === "expire") return;
    const params = approvals.get(id) ?? {};
    await this.cluster.decide(id, typeof decision === "string" ? decision : decision(params));
  }

  /** Cancels the running agent, and waits until it has stopped. */
  async cancel(): Promise<void> {
    this.controller.abort();
    await waitUntil(() => !this.isRunning, "the canceled agent has stopped");
  }

  /** Engages the kill switch for this session, which must already be registered. */
  halt(): Promise<void> {
    return this.cluster.halt(this.session.id);
  }

  /** Fails the check unless exactly these executions happened, in any order. */
  expectRuns(expected: Call[], context = ""): void {
    const runs = this.tools.received.map(({ name, args }) => [name, args["amount"]]);
    const subject = `the executions ${context}`.trim();
    expectEqual(runs.sort(), expected.toSorted(), `${subject} (agent error: ${this.error})`);
  }

  /** Fails the check unless the most recent run ended with `RunStopped` for this reason. */
  expectStop(reason: string): void {
    const isStopped = this.error instanceof RunStopped && this.error.reason.startsWith(reason);
    expect(isStopped, `expected RunStopped for ${reason || "any reason"}, got ${this.error}`);
  }

  /** Returns the value of `field` in each outcome report that the client sent. */
  reported(field: string): unknown[] {
    return [...this.recorder.outcomes.values()].flat().map((report) => report[field]);
  }

  /** Returns the executions that had no ALLOW of their own for the same arguments. */
  unauthorizedRuns(): unknown[] {
    const unused = new Set(this.recorder.allowed.values());
    return this.tools.received.filter(({ name, args }) => {
      const isMatch = ({ tool, params }: Json) =>
        shortName(tool) === name && isSame(params, paramsOf(args));
      return !unused.delete([...unused].find(isMatch) ?? {});
    });
  }

  /** Checks that every execution had its own ALLOW and was reported exactly once. */
  verify(): void {
    const { allowed, outcomes } = this.recorder;
    expectEqual(this.unauthorizedRuns(), [], "the executions without an ALLOW");
    const reports = [...allowed.keys()].map((id) => outcomes.get(id)?.length ?? 0);
    const runs = this.tools.received.length;
    const isExact = reports.every((count) => count <= 1) && reports.filter(Boolean).length >= runs;
    expect(isExact, `${runs} executions were reported [${reports}] times`);
  }

  /** Ends the session, and waits for its reports. */
  async close(): Promise<void> {
    this.recorder.fault = undefined;
    this.controller.abort();
    try {
      await this.session.end();
      await this.client.close();
    } finally {
      this.tools.release();
    }
  }

  private async runAgent(scenario: Scenario): Promise<void> {
    [this.isRunning, this.error] = [true, undefined];
    try {
      await this.target.driver.run(scenario);
    } catch (error) {
      this.error = error;
    }
    this.isRunning = false;
  }
}

/** The error that means that the adapter does not conform. */
export class CheckFailed extends Error {}

export function expect(condition: unknown, message: string): void {
  if (!condition) throw new CheckFailed(message);
}

export function expectEqual(actual: unknown, expected: unknown, subject: string): void {
  const show = (value: unknown) => inspect(value, { depth: 6, breakLength: Infinity, compact: 6 });
  const message = `${subject}: expected ${show(expected)}, got ${show(actual)}`;
  expect(isDeepStrictEqual(actual, expected), message);
}

/** Fails the check unless the results that the model received contain each of `texts`. */
export function expectText(results: string[], ...texts: string[]): void {
  for (const text of texts) {
    expect(results.join("").includes(text), `the model received [${results}], without "${text}"`);
  }
}

export async function waitUntil(
  condition: () => unknown,
  description: string,
  timeoutMs = CONDITION_TIMEOUT_MS,
): Promise<void> {
  const deadline = performance.now() + timeoutMs;
  while (!condition()) {
    expect(performance.now() < deadline, `timed out while waiting until ${description}`);
    await setTimeout(POLL_INTERVAL_MS);
  }
}
