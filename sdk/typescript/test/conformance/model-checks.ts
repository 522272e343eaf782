/** The checks that model calls are metered, and that a stop ends the run. */

import { CACHED_TOKENS, INPUT_TOKENS, MODEL, OUTPUT_TOKENS } from "./driver.js";
import { type Target, expect, expectEqual } from "./trial.js";

// This is enough for two runs of two model calls each, but not for three.
const TOKEN_CAP = 5_500;

export async function metering(target: Target): Promise<void> {
  for (const variant of target.variants) {
    for (const stream of [false, true]) {
      const trial = await target.trial(async (trial) => {
        await trial.run([["free", 5]], { stream, variant });
        trial.expectRuns([["free", 5]]);
        expect(!trial.error, `the agent failed with ${trial.error}`);
      });
      const reported = (await target.cluster.charges(trial.session.id)).map((report) => [
        ...["model", "tokens_in", "tokens_cached", "tokens_out"].map((field) => report[field]),
        Boolean(report["usage_estimated"]),
      ]);
      const expected = [MODEL, INPUT_TOKENS, CACHED_TOKENS, OUTPUT_TOKENS, false];
      expectEqual(reported, [expected, expected], `the usage with stream ${stream} (${variant})`);
    }
  }
}

export async function modelBudget(target: Target): Promise<void> {
  for (const stream of [false, true]) {
    const tags = await target.cluster.capTokens(TOKEN_CAP);
    const { modelCalls } = await target.trial({ tags }, async (trial) => {
      // With all tools, a request would have more input than the scripted model reports.
      const { offered } = trial.tools;
      for (const name of offered.keys()) if (name !== "free") offered.delete(name);
      for (let amount = 1; amount <= 5 && !trial.error; amount++) {
        await trial.run([["free", amount]], { stream });
      }
      trial.expectStop("");
    });
    // A model without HTTP is charged afterward, so the last call can exceed the cap.
    const [count, tokens] = [modelCalls.length, INPUT_TOKENS + OUTPUT_TOKENS];
    expect(4 <= count && count <= TOKEN_CAP / tokens + 1, `the model received ${count} requests`);
    // For the other adapters, `charges.test.ts` checks the limits of HTTP requests.
    if (!target.driver.usesHttp) continue;
    const fits = modelCalls.every((limit, index) => limit && limit <= TOKEN_CAP - index * tokens);
    expect(fits, `the requests had the output limits ${modelCalls}`);
  }
}

export async function modelHalt(target: Target): Promise<void> {
  for (const variant of target.variants) {
    for (const stream of [false, true]) {
      await target.trial(async (trial) => {
        trial.recorder.fault = async (send) => {
          trial.recorder.fault = undefined;
          await trial.halt();
          return send();
        };
        // The first run finds the halt at its tool call, and the second at its model call.
        for (let run = 0; run < 2; run++) {
          await trial.run([["free", 5]], { stream, variant });
          trial.expectStop("run_halted");
          trial.expectRuns([]);
          expectEqual(trial.modelCalls.length, 1, "the number of requests to the model");
        }
      });
    }
  }
}

export async function countedOnce(target: Target): Promise<void> {
  const previous = process.env["HALTGATE_PROXY_URL"];
  if (!target.driver.usesHttp) process.env["HALTGATE_PROXY_URL"] = "http://127.0.0.1:1";
  try {
    const trial = await target.trial(async (trial) => {
      await trial.run([["free", 5]]);
      trial.expectRuns([["free", 5]]);
      await trial.halt();
      await trial.run([["free", 6]]);
      trial.expectStop("run_halted");
      expectEqual(trial.modelCalls.length, 2, "the number of requests to the model");
    });
    expectEqual((await target.cluster.charges(trial.session.id)).length, 2, "the charges");
  } finally {
    if (previous === undefined) delete process.env["HALTGATE_PROXY_URL"];
    else process.env["HALTGATE_PROXY_URL"] = previous;
  }
}
