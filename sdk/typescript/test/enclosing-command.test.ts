/** The budgets of a program that `haltgate run` starts on a cluster. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { toNanos } from "../src/units.js";
import { Fixture } from "./model-fixture.js";

// Each request costs 0.05 USD.
const PRELUDE = `
import { Haltgate, init, run } from "${import.meta.resolve("../src/index.ts")}";
const request = (count) => ({
  method: "POST",
  body: JSON.stringify({ model: "gpt-4o", messages: [{ role: "user", content: "Say " + count }] }),
  headers: { "content-type": "application/json" },
});
async function spend() {
  let count = 0;
  while ((await fetch(process.env.OPENAI_BASE_URL + "/chat/completions", request(count))).ok)
    count++;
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

  test("the budget of init is refused, unless it is only for tools", async () => {
    const code = `await init({ budgetUsd: "0.10" }).catch((error) => console.log(error.message));
      await init({ budgetUsd: "0.10", meterModels: false });
      console.log("started");`;
    assert.match(await output(code), /^init cannot have its own budget.*\nstarted/);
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
