/** The budgets of a program that `haltgate run` starts on a cluster. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { toNanos } from "../src/units.js";
import { Fixture } from "./model-fixture.js";

// Each request costs 0.05 USD.
const PRELUDE = `
import { Haltgate, init, run } from "${import.meta.resolve("../src/index.ts")}";
const body = '{"model": "gpt-4o", "messages": []}';
const request = { method: "POST", body, headers: { "content-type": "application/json" } };
async function spend() {
  let count = 0;
  while ((await fetch(process.env.OPENAI_BASE_URL + "/chat/completions", request)).ok) count++;
  return count;
}`;

describe("inside haltgate run on a cluster", () => {
  const fixture = new Fixture({ input_tokens: 19_996, output_tokens: 1 });
  // The command fails if it reaches its budget.
  const output = (code: string) =>
    fixture
      .runProgram(PRELUDE + code, ["--budget", "0.40"])
      .catch((error) => error.stdout || error.stderr);

  test("the budget of init applies, and each request is charged once", async () => {
    const code = 'await init({ budgetUsd: "0.10" }); console.log(await run(spend));';
    assert.equal(await output(code), "2\n");
    assert.equal(await fixture.amount("spent"), toNanos("0.10"));
  });

  test("a session with its own budget gets a warning", async () => {
    const code = 'console.warn = console.log; Haltgate.fromEnv().session({ budget: "0.10" });';
    assert.match(await output(code), /the budget of this session does not apply/);
  });

  test("a run with its own budget is refused", async () => {
    const code = 'await init(); console.log(await run({ budgetUsd: "0.10" }, spend));';
    assert.match(await output(code), /a run cannot have its own budget/);
  });
});
