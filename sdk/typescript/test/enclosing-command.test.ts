/** The budgets of a program that `haltgate run` starts on a cluster. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { toNanos } from "../src/units.js";
import { Fixture } from "./model-fixture.js";

// Each request costs 0.05 USD.
const PRELUDE = `
import { init, run } from "${import.meta.resolve("../src/index.ts")}";
const request = (count) => ({
  method: "POST",
  body: JSON.stringify({ model: "gpt-4o", messages: [{ role: "user", content: "Say " + count }] }),
  headers: { "content-type": "application/json" },
});
async function spend() {
  let count = 0;
  try {
    for (; ; count++) await fetch(process.env.OPENAI_BASE_URL + "/chat/completions", request(count));
  } catch (error) {
    if (error.name !== "RunStopped") throw error;
  }
  return count;
}`;

describe("inside haltgate run on a cluster", () => {
  const fixture = new Fixture({ input_tokens: 19_996, output_tokens: 1 });
  // The command fails if it reaches its budget.
  const output = (code: string) =>
    fixture
      .runProgram(PRELUDE + code, ["--budget", "0.40"])
      .catch((error) => error.stdout || error.stderr);

  test("each request is charged once", async () => {
    assert.equal(await output("await init(); console.log(await run(spend));"), "8\n");
    assert.equal(await fixture.amount("spent"), toNanos("0.40"));
  });

  test("the budgets of init and of a run apply", async () => {
    const code = `await init({ budgetUsd: "0.25" });
      console.log(await run({ budgetUsd: "0.10" }, spend), await spend());`;
    assert.equal(await output(code), "2 3\n");
  });
});
