// The JavaScript workloads. workloads.py lists them, and describes their interface.

import { createRequire } from "node:module";

const require = createRequire(new URL("../../../sdk/typescript/", import.meta.url));

const WORKLOADS = {
  // Source: anthropics/anthropic-sdk-typescript, examples/thinking-stream.ts, with the model's
  // highest output limit.
  async long_thinking() {
    const client = new (require("@anthropic-ai/sdk").Anthropic)();
    const solve = async (i) => {
      const stream = client.messages.stream({
        model: "claude-opus-4-6",
        max_tokens: 128_000,
        thinking: { type: "enabled", budget_tokens: 120_000 },
        messages: user(`Prove theorem ${i}. <out=19000 secs=1>`),
      });
      const { stop_reason: reason, content } = await stream.finalMessage();
      if (reason !== "end_turn") return reason;
      return content[0].signature ? "ok" : "the thinking has no signature";
    };
    return serial(5, solve);
  },

  // Source: the hedged requests of https://northtekdevs.github.io/lemmas/primitives/race/, canceled
  // as in anthropics/anthropic-sdk-typescript, examples/cancellation.ts.
  async race_of_streams() {
    const openai = new (require("openai").OpenAI)();
    const anthropic = new (require("@anthropic-ai/sdk").Anthropic)();
    const race = async (i) => {
      const controller = new AbortController();
      const options = { signal: controller.signal };
      const fast = user(`Question ${i} <out=300 secs=3>`);
      const slow = user(`Question ${i} <out=2400 hidden=2000 secs=40>`);
      const thinking = { type: "enabled", budget_tokens: 4000 };
      const claude = { model: "claude-sonnet-4-5", max_tokens: 8000, thinking, messages: slow };
      const streams = [
        openai.chat.completions.create({ model: "gpt-4o", messages: fast, stream: true }, options),
        openai.responses.create({ model: "gpt-5", input: slow, stream: true }, options),
        anthropic.messages.create({ ...claude, stream: true }, options),
      ];
      try {
        const last = await Promise.race(streams.map(lastEvent));
        return last.choices?.[0]?.finish_reason === "stop" ? "ok" : `the winner sent ${last.type}`;
      } finally {
        controller.abort();
      }
    };
    const results = [];
    for (let round = 0; round < 3; round++) results.push(...(await parallel(5, race)));
    return results;
  },

  // Source: vercel/ai, content/docs/03-agents/06-subagents.mdx.
  async subagents_as_tools() {
    const { ToolLoopAgent } = require("ai");
    const model = require("@ai-sdk/openai").openai("gpt-5");
    const researcher = new ToolLoopAgent({ model, tools: lookup(() => "No results.") });
    const results = [];
    const research = async ({ job }) => {
      const prompt = `Research ${job} <calls=3 out=200 secs=1>`;
      results.push(await attempt(async () => checkSteps(await researcher.generate({ prompt }), 4)));
      return "Done.";
    };
    const lead = new ToolLoopAgent({ model, tools: lookup(research) });
    const prompt = "Compare the databases. <calls=1 parallel=6 out=600 secs=1>";
    const result = await attempt(async () => checkSteps(await lead.generate({ prompt }), 2));
    return [...results, results.length === 6 ? result : `${results.length} subagents: ${result}`];
  },

  // Source: vercel/ai, content/docs/03-ai-sdk-core/25-settings.mdx, which aborts a stalled stream
  // with `chunkMs: 5000`. The model writes a long document as the input of a tool.
  async streamed_tool_input() {
    const { streamText } = require("ai");
    const write = async () => {
      const { fullStream } = streamText({
        model: require("@ai-sdk/openai").openai("gpt-5"),
        prompt: "Write the report, and save it. <calls=1 out=1000 secs=12>",
        tools: lookup(() => "Saved."),
        timeout: { chunkMs: 5000 },
      });
      let last;
      for await (last of fullStream) if (last.type === "tool-result") return "ok";
      return `the stream ended with ${JSON.stringify(last)}`;
    };
    return serial(1, write);
  },
};

const [name, mode] = process.argv.slice(2);
// By default, `fetch` ignores HTTPS_PROXY, through which the scripted provider is reached.
const { EnvHttpProxyAgent, setGlobalDispatcher } = require("undici");
setGlobalDispatcher(new EnvHttpProxyAgent());
if (mode === "init") {
  const { init } = await import("../../../sdk/typescript/dist/index.js");
  // The runner reads the charge from this directory.
  await init({ budgetUsd: "5", dataDir: "data" });
}
const results = {};
for (const result of await WORKLOADS[name]()) results[result] = (results[result] ?? 0) + 1;
console.log(JSON.stringify({ results }));

async function serial(count, task) {
  const results = [];
  for (let i = 0; i < count; i++) results.push(await attempt(task, i));
  return results;
}

function parallel(count, task) {
  return Promise.all(Array.from({ length: count }, (_, i) => attempt(task, i)));
}

function attempt(task, index) {
  return task(index).catch(String);
}

async function lastEvent(stream) {
  let last;
  for await (last of await stream);
  return last;
}

function lookup(execute) {
  const { z } = require("zod");
  return { lookup: require("ai").tool({ inputSchema: z.object({ job: z.string() }), execute }) };
}

function checkSteps({ steps, finishReason, text }, expected) {
  if (steps.length === expected && finishReason === "stop") return "ok";
  return `${finishReason} after ${steps.length} of ${expected} steps: ${text}`;
}

function user(content) {
  return [{ role: "user", content }];
}
