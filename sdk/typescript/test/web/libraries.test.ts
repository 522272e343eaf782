/** Runs libraries that have no adapter up to the budget of `init`. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { describe, test } from "node:test";
import { promisify } from "node:util";

import { toNanos } from "../../src/units.js";
import { Fixture } from "../model-fixture.js";

const TOOLS = process.env.HALTGATE_WEB_TOOLS!;
const BUDGET = "0.60";
// The prices of an input and an output token, in nano-USD.
const GPT = [2500, 10_000] as const;
const SONNET = [3000, 15_000] as const;

const mastra = (model: string) => `
import { Agent } from "@mastra/core/agent";
import undici from "undici";
const toServer = (dispatch) => (options, handler) => dispatch({ ...options, origin: server.origin }, handler);
undici.setGlobalDispatcher(new undici.Agent().compose(toServer));
const agent = new Agent({ id: "tutor", name: "Tutor", instructions: "Be brief.", model: "${model}" });
const ask = async () => (await agent.generate("Suggest a name.")).text;
`;
const AXIOS = `
import axios from "axios";
const proxy = { protocol: "http", host: server.hostname, port: server.port };
const [url, body] = ["http://api.openai.com/v1/chat/completions", { model: "gpt-4o", messages: [] }];
const ask = async () => (await axios.post(url, body, { proxy })).data.choices[0].message.content;
`;
// The AWS SDK uses HTTP/2. The first request is throttled, and the SDK repeats it.
const AWS = `
import { BedrockRuntime } from "@aws-sdk/client-bedrock-runtime";
const client = new BedrockRuntime({
  region: "us-east-1",
  credentials: { accessKeyId: "id", secretAccessKey: "key" },
  endpoint: server.origin,
});
let sent = 0;
const throttle = (next) => (args) => {
  args.request.headers["x-reply"] = JSON.stringify(sent++ ? { output_tokens: 2000 } : { status: 429 });
  return next(args);
};
client.middlewareStack.addRelativeTo(throttle, { relation: "before", toMiddleware: "httpSigningMiddleware" });
const input = { modelId: "global.anthropic.claude-sonnet-4-6", messages: [], inferenceConfig: { maxTokens: 2000 } };
async function ask(count) {
  if (count % 2) return (await client.converse(input)).output.message.content[0].text;
  const events = await Array.fromAsync((await client.converseStream(input)).stream);
  return events.map((event) => event.contentBlockDelta?.delta.text).join("");
}
`;
const program = (library: string) => `
import { connect } from "node:net";
const server = new URL(process.argv[1]);
${library}
import * as haltgate from "haltgate";
await haltgate.init({ budgetUsd: "${BUDGET}" });
const answers = [];
try {
  while (answers.length < 50) answers.push(await ask(answers.length));
} catch (error) {
  if (![error, error.cause].some((each) => each instanceof haltgate.RunStopped)) throw error;
}
console.log(JSON.stringify([answers, (await haltgate.currentSession().state()).budgetRemaining]));
`;

describe("a library under init", () => {
  const fixture = new Fixture({ output_tokens: 2000 });

  for (const [name, library, [inputPrice, outputPrice]] of [
    ["Mastra on Anthropic", mastra("anthropic/claude-sonnet-4-6"), SONNET],
    ["Mastra on OpenAI", mastra("openai/gpt-4o"), GPT],
    ["axios on OpenAI", AXIOS, GPT],
    ["the AWS SDK on Bedrock", AWS, SONNET],
  ] as const) {
    test(`${name}: the bill is close to the budget and equals the charge`, async (t) => {
      const total = async () => {
        const { input_tokens, output_tokens } = (await fixture.stats()) as any;
        return input_tokens * inputPrice + output_tokens * outputPrice;
      };
      const before = await total();
      const { PATH, HALTGATE_BIN } = process.env;
      const env = { PATH, HALTGATE_BIN, OPENAI_API_KEY: "key", ANTHROPIC_API_KEY: "key" };
      const args = ["--input-type=module", "--eval", program(library), fixture.url];
      const { stdout, stderr } = await promisify(execFile)(process.execPath, args, {
        cwd: TOOLS,
        env,
      });
      const [answers, remaining] = JSON.parse(stdout.trim().split("\n").at(-1)!);
      const [bill, budget] = [(await total()) - before, Number(toNanos(BUDGET))];
      t.diagnostic(`The bill is ${((100 * bill) / budget).toFixed(1)} % of the budget.`);
      assert.deepEqual(answers.slice(0, 2), ["A good name.", "A good name."]);
      assert(bill >= 0.9 * budget && bill <= budget);
      assert.equal(Number(toNanos(remaining)), budget - bill);
      assert.doesNotMatch(stderr, /NOT metered/);
    });
  }
});
