/** Tests a tool call that a proxy checks before the SDK does. */

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { describe, test } from "node:test";

import { Fixture, until } from "./model-fixture.js";

const GUARD = `rules = [
  { id = "ask", effect = "ask", tools = ["refund"] },
  { id = "price", effect = "cost", tools = ["refund"], cost_usd = 0.25 },
]`;
const PROGRAM = `
  import * as haltgate from ${JSON.stringify(new URL("../src/index.ts", import.meta.url))};
  import OpenAI from "openai";
  await haltgate.init();
  const refund = haltgate.guard("refund", ({ order }) => console.log(order), { estimate: "0.50" });
  const chat = { model: "gpt-4o", messages: [{ role: "user", content: "Refund order 7." }] };
  const { choices } = await new OpenAI({ apiKey: "key" }).chat.completions.create(chat);
  await refund(JSON.parse(choices[0].message.tool_calls[0].function.arguments));
  await haltgate.shutdown();
`;
/** The price of the tool, and of 1,000 input and 100 output tokens, in nano-USD. */
const COST = 500_000_000n + 3_500_000n;

describe("a tool call is counted, charged and approved once", () => {
  const fixture = new Fixture({
    tool_call: ["refund", { order: 7 }],
    input_tokens: 1000,
    output_tokens: 100,
  });

  for (const mode of ["central", "run"]) {
    test(`with the ${mode} proxy`, async (t) => {
      const guard = join(fixture.directory, "refunds.toml");
      await writeFile(guard, GUARD);
      await fixture.cli("guard", "set", "org/acme", guard);
      await fixture.cli("budget", "set", mode, "1", "--unit=calls", "--where=tool=refund");
      t.after(() => fixture.cli("budget", "delete", mode));
      if (mode === "central") process.env.HALTGATE_PROXY_URL = await fixture.startProxy(t);
      t.after(() => delete process.env.HALTGATE_PROXY_URL);

      const before = await fixture.amount("spent");
      const output = fixture.runProgram(PROGRAM, mode === "run" ? [] : undefined);
      await until(async () => {
        const list = await fixture.cluster.cli("approver", "approvals", "list", "--output=json");
        const [pending] = JSON.parse(list);
        return pending && fixture.cluster.decide(pending.approval, "approve").then(() => true);
      });
      assert.equal(await output, "7\n");
      assert.equal((await fixture.amount("spent")) - before, COST);
    });
  }
});
