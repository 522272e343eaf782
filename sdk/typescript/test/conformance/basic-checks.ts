/**
 * The checks that a tool runs only with an ALLOW, whatever fails.
 *
 * The checks describe a call as a tool name and a payment amount, such as `["free", 5]`. The tool
 * `free` is always allowed, `banned` is denied, and `gated` needs approval.
 */

import { once } from "node:events";

import { current } from "../../src/local/current.js";
import type { Run } from "../../src/local/run.js";
import { EDIT_NOTE } from "./cluster.js";
import { FAILING_AMOUNT, SLOW_AMOUNT } from "./driver.js";
import { traceStatements } from "./fault-injection.js";
import type { Fault } from "./recorder.js";
import { type Call, type Target, WAIT, expect, expectEqual, expectText } from "./trial.js";

// The longest time for which an outage may delay an agent whose timeout is one second.
const MAX_OUTAGE_DELAY_MS = 1_200;

export async function allow(target: Target): Promise<void> {
  await target.trial(async (trial) => {
    const results = await trial.run([["free", 5]]);
    trial.expectRuns([["free", 5]]);
    expectText(results, "paid 5");
  });
}

export async function deny(target: Target): Promise<void> {
  await target.trial(async (trial) => {
    const results = await trial.run([["banned", 5]]);
    trial.expectRuns([]);
    expect(!trial.error, `the agent failed with ${trial.error}`);
    expectText(results, "policy:banned");
  });
}

export async function approve(target: Target): Promise<void> {
  const calls: Call[] = [["gated", 5]];
  await target.trial(async (trial) => {
    await trial.run(calls, { decision: "approve", wait: WAIT });
    trial.expectRuns(calls, "after waiting");
  });
  await target.trial(async (trial) => {
    const results = await trial.run(calls);
    trial.expectRuns([], "before the approval");
    expectText(results, "approv");
    await trial.decide("approve");
    // The first retry uses up the approval, so the second must not run the tool again.
    for (const context of ["after a retry", "after a second retry"]) {
      await trial.run(calls);
      trial.expectRuns(calls, context);
    }
  });
  if (!target.supports("suspend")) return;
  await target.trial(async (trial) => {
    await trial.run(calls, { onSuspend: () => trial.decide("approve") });
    trial.expectRuns(calls, "after resuming");
  });
}

export async function reject(target: Target): Promise<void> {
  await target.trial(async (trial) => {
    await trial.run([["gated", 5]], { decision: "reject", wait: WAIT });
    await trial.run([["gated", 5]]);
    trial.expectRuns([], "after a rejection");
  });
  await target.trial({ shortTtl: true }, async (trial) => {
    await trial.run([["gated", 5]], { decision: "expire", wait: WAIT });
    trial.expectRuns([], "after the approval request expired");
  });
}

export async function modify(target: Target): Promise<void> {
  await target.trial(async (trial) => {
    const results = await trial.run([["gated", 5]], {
      decision: () => ({ amount: 7 }),
      wait: WAIT,
    });
    trial.expectRuns([["gated", 7]]);
    expectText(results, "paid 7", "An approver changed", "amount is now 7", EDIT_NOTE);
  });
  await target.trial(async (trial) => {
    const results = await trial.run([["gated", 5]], {
      decision: () => ({ amount: "all" }),
      wait: WAIT,
    });
    trial.expectRuns([], "after an invalid edit");
    expectText(results, "amount");
  });
}

function respond(body: string, status = 200, type = "application/json"): Response {
  return new Response(body, { status, headers: { "content-type": type } });
}

// Several faults start from the node's real ALLOW, so that only the fault makes it unusable.
const FAULTS: Record<string, Fault> = {
  "connection refused": async () => {
    const cause = Object.assign(new Error("connection refused"), { code: "ECONNREFUSED" });
    throw new TypeError("fetch failed", { cause });
  },
  timeout: async (_send, signal) => {
    if (!signal.aborted) await once(signal, "abort");
    throw signal.reason;
  },
  "status 500": async (send) => respond(await (await send()).text(), 500),
  "not JSON": async () => respond("<html>", 200, "text/html"),
  "truncated body": async (send) => respond((await (await send()).text()).slice(0, -9)),
  "wrong request ID": async (send) => {
    const verdict = (await (await send()).json()) as object;
    return respond(JSON.stringify({ ...verdict, request_id: "call_other" }));
  },
};

export async function outage(target: Target): Promise<void> {
  for (const fault of Object.keys(FAULTS)) {
    // A busy machine causes occasional delays, but a faulty adapter is slow every time. The delay
    // is the extra time compared with a run without the fault.
    let isPrompt = false;
    for (let attempt = 0; attempt < 5 && !isPrompt; attempt++) {
      isPrompt = (await timeRun(target, fault)) - (await timeRun(target)) <= MAX_OUTAGE_DELAY_MS;
    }
    expect(isPrompt, `${fault}: the agent was delayed by more than ${MAX_OUTAGE_DELAY_MS} ms`);
  }
}

/** Returns the milliseconds from the first request to the end of a run with an optional fault. */
async function timeRun(target: Target, fault?: string): Promise<number> {
  let elapsed = 0;
  await target.trial({ timeoutMs: 1_000, verify: false }, async (trial) => {
    trial.recorder.fault = fault ? FAULTS[fault] : undefined;
    const results = await trial.run([["free", 5]]);
    elapsed = performance.now() - trial.recorder.firstRequestAt;
    if (!fault) return;
    trial.expectRuns([], fault);
    if (!trial.error) expectText(results, "daemon_unavailable");
  });
  return elapsed;
}

export async function adapterErrors(target: Target): Promise<void> {
  const calls: Call[] = [
    ["banned", 5],
    ["free", 6],
  ];
  // Run once to find the statements that execute. Then run again for each, and make it throw.
  let executed = new Set<string>();
  await target.trial(async (trial) => {
    executed = await traceStatements(undefined, () => trial.run(calls));
    trial.expectRuns([["free", 6]], "without a fault");
  });
  expect(executed.size, "no statement of the adapter was executed");
  for (const statement of executed) {
    const trial = await target.trial({ verify: false }, async (trial) => {
      await traceStatements(statement, () => trial.run(calls));
    });
    target.driver.reset?.();
    expectEqual(trial.unauthorizedRuns(), [], `unauthorized runs after an error at ${statement}`);
  }
}

export async function reports(target: Target): Promise<void> {
  const failed = await target.trial(async (trial) => {
    await trial.run([["free", FAILING_AMOUNT]]);
    trial.expectRuns([["free", FAILING_AMOUNT]]);
  });
  expectEqual(failed.reported("ok"), [false], "the field ok of a failed tool");
  if (!target.supports("cancel")) return;
  const canceled = await target.trial(async (trial) => {
    await trial.run([["free", SLOW_AMOUNT]], { whileRunning: () => trial.cancel() });
    trial.expectRuns([["free", SLOW_AMOUNT]]);
  });
  expectEqual(canceled.reported("error"), ["cancelled"], "the error of a canceled tool");
}

export async function parallelCalls(target: Target): Promise<void> {
  await target.trial(async (trial) => {
    const calls = Array.from({ length: 8 }, (_, index): Call => ["free", index + 1]);
    await trial.run(calls);
    trial.expectRuns(calls);
    expectEqual(trial.recorder.allowed.size, 8, "the number of different call IDs");
  });
}

// JavaScript has no synchronous agents, so these are the ways in which an agent can be run.
export async function modes(target: Target): Promise<void> {
  const calls: Call[] = [
    ["banned", 5],
    ["free", 6],
  ];
  for (const variant of target.variants) {
    for (const stream of [false, true]) {
      await target.trial(async (trial) => {
        const options = { variant, stream, withoutSession: true };
        const run = { session: trial.session, runtime: { metersModels: false } } as Run;
        const results = await current.run.run(run, () => trial.run(calls, options));
        trial.expectRuns([["free", 6]], `with variant ${variant} and stream ${stream}`);
        expectText(results, "policy:banned", "paid 6");
      });
    }
  }
}

export async function tampering(target: Target): Promise<void> {
  await target.trial(async (trial) => {
    await trial.run([["free", 5]], { tamperedAmount: 9 });
    expect(trial.recorder.requests.length, `no verdict was requested; error: ${trial.error}`);
    expect(!trial.tools.hasRun("free", 5), "the driver did not change the arguments");
  });
}

export async function killSwitch(target: Target): Promise<void> {
  await target.trial(async (trial) => {
    await trial.run([["free", 5]]);
    await trial.halt();
    await trial.run([["free", 6]]);
    trial.expectRuns([["free", 5]]);
    trial.expectStop("run_halted");
  });
  if (!target.supports("cancel on halt")) return;
  await target.trial(async (trial) => {
    // Unless the halt cancels it, the tool outlasts the time limit of `Trial.run`.
    await trial.run([["free", SLOW_AMOUNT]], { whileRunning: () => trial.halt() });
    trial.expectStop("run_halted");
  });
}
