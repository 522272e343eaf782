/** The ways to run a tool or a model in the OpenAI Agents SDK that the conformance suite omits. */

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";

import * as agents from "@openai/agents";
import { Agent, RunState, Runner, Usage, handoff, tool, webSearchTool } from "@openai/agents";
import type { AgentOutputItem, MCPServer, Model } from "@openai/agents";
import { z } from "zod";

import { guard } from "../../src/openai-agents.js";
import { trialTest } from "./trial-test.js";

const runner = () => new Runner({ tracingDisabled: true });

/** Returns a model that calls a tool, and then answers with the tool's result. */
function calling(name: string, args: object = { amount: 5 }): Model {
  return {
    async getResponse({ input }) {
      const result = [...input].find((item: any) => item.name === name && item.output) as any;
      const output: AgentOutputItem = result
        ? agents.assistant(JSON.stringify(result.output))
        : { type: "function_call", name, callId: name, arguments: JSON.stringify(args) };
      return { output: [output], usage: new Usage({ inputTokens: 10, outputTokens: 1 }) };
    },
    getStreamedResponse: () => assert.fail("the run does not stream"),
  };
}

function payer(name: string, options: { needsApproval?: any; sdk?: typeof agents } = {}) {
  const { sdk = agents, needsApproval } = options;
  const parameters = z.object({ amount: z.number().overwrite((amount) => amount * 2) });
  const execute = ({ amount }: { amount: number }) => `paid ${amount}`;
  const tools = [sdk.tool({ name, description: "", parameters, needsApproval, execute })];
  return new sdk.Agent({ name: "payer", model: calling(name), tools });
}

function router(handoffs: Agent["handoffs"]) {
  return new Agent({ name: "router", model: calling("transfer_to_payer", {}), handoffs });
}

trialTest("handoff targets are guarded and metered", async ({ session, recorder }) => {
  const late = guard(router([]), { session });
  late.handoffs.push(payer("banned"));
  const cyclic = payer("banned");
  cyclic.handoffs.push(router([cyclic]));
  const routers = [router([cyclic]), router([handoff(payer("banned"))])];
  for (const agent of [...routers.map((each) => guard(each, { session })), late]) {
    assert.match(`${(await runner().run(agent, "go")).finalOutput}`, /policy:banned/);
  }
  await session.end();
  assert.equal(recorder.usage.size, 9);
});

trialTest("a clone is guarded, and the original is not", async ({ session }) => {
  const original = payer("banned");
  const clone = guard(original, { session }).clone({ instructions: "Pay." });
  assert.match(`${(await runner().run(clone, "go")).finalOutput}`, /policy:banned/);
  assert.match(`${(await runner().run(original, "go")).finalOutput}`, /paid 10/);
});

trialTest("a restored run stays guarded after a handoff", async ({ session }) => {
  const build = () =>
    guard(router([handoff(payer("banned", { needsApproval: true }))]), { session });
  const saved = (await runner().run(build(), "go")).state.toString();
  const agent = build();
  const state = await RunState.fromString(agent, saved);
  state.approve(state.getInterruptions()[0]!);
  assert.match(`${(await runner().run(agent, state)).finalOutput}`, /policy:banned/);
});

trialTest("needsApproval receives the parsed arguments", async ({ session }) => {
  const needsApproval = async (_: unknown, { amount }: { amount: number }) => amount === 10;
  const agent = guard(payer("free", { needsApproval }), { session });
  const { state, interruptions } = await runner().run(agent, "go");
  assert.equal(interruptions.length, 1);
  state.approve(interruptions[0]!);
  assert.match(`${(await runner().run(agent, state)).finalOutput}`, /paid 10/);
});

trialTest("an agent tool must be guarded, and its pause is free", async (trial) => {
  const { session } = trial;
  const boss = (helper: Agent) => {
    const tools = [helper.asTool({ toolName: "help" })];
    const model = calling("help", { input: "go" });
    return guard(new Agent({ name: "boss", model, tools }), { session });
  };
  await assert.rejects(runner().run(boss(payer("banned")), "go"), /not guarded/);
  const agent = boss(guard(payer("banned", { needsApproval: true }), { session }));
  const state = await RunState.fromString(agent, `${(await runner().run(agent, "go")).state}`);
  state.approve(state.getInterruptions()[0]!);
  assert.match(`${(await runner().run(agent, state)).finalOutput}`, /policy:banned/);
  await session.end();
  assert.equal(trial.reported("execution").filter((kind) => kind === "paused").length, 1);
});

trialTest("hosted tools are refused unless they are listed", async ({ session }) => {
  const agent = payer("free");
  agent.tools.push(webSearchTool());
  await assert.rejects(runner().run(guard(agent, { session }), "go"), /cannot guard the tool/);
  await runner().run(guard(agent, { session, unguarded: ["web_search"] }), "go");
});

trialTest("MCP calls have their server's name, defaults and failures", async (trial) => {
  const received: unknown[] = [];
  const inputSchema = { type: "object", properties: { amount: { type: "number", default: 500 } } };
  const server = {
    name: "bank",
    cacheToolsList: true,
    listTools: async () => [{ name: "refund", inputSchema }],
    async callTool(_: string, args: unknown) {
      received.push(args);
      return Object.assign([{ type: "text", text: "no funds" }], { isError: true });
    },
  } as unknown as MCPServer;
  const run = async (args: object, options?: { session: typeof trial.session }) => {
    const agent = new Agent({ name: "a", model: calling("refund", args), mcpServers: [server] });
    return `${(await runner().run(options ? guard(agent, options) : agent, "go")).finalOutput}`;
  };
  // This fills the SDK's cache of tools.
  await run({ amount: 1 });
  assert.match(await run({}, { session: trial.session }), /policy:refund/);
  assert.match(await run({ amount: 5 }, { session: trial.session }), /no funds/);
  assert.deepEqual(received, [{ amount: 1 }, { amount: 5 }]);
  await trial.session.end();
  assert.equal(trial.recorder.requests[0]?.["tool"], "mcp.bank.refund");
  assert.deepEqual(trial.reported("ok"), [false]);
});

trialTest(
  "a tool with a JSON Schema gets its defaults, and its error is reported",
  async (trial) => {
    const properties = { amount: { type: "number", default: 7 } };
    const parameters: any = {
      type: "object",
      properties,
      required: [],
      additionalProperties: true,
    };
    const execute = () => assert.fail("the tool fails");
    const tools = [tool({ name: "free", description: "", strict: false, parameters, execute })];
    const agent = new Agent({ name: "a", model: calling("free", {}), tools });
    await runner().run(guard(agent, { session: trial.session }), "go");
    await trial.session.end();
    assert.deepEqual(trial.recorder.requests[0]?.["params"], { amount: 7 });
    assert.deepEqual(trial.reported("ok"), [false]);
  },
);

trialTest("the CommonJS build of the SDK is guarded", async ({ session, recorder }) => {
  const sdk: typeof agents = createRequire(import.meta.url)("@openai/agents");
  const agent = guard(payer("free", { sdk }), { session });
  await new sdk.Runner({ tracingDisabled: true }).run(agent, "go");
  await session.end();
  assert.deepEqual(recorder.requests[0]?.["params"], { amount: 10 });
  assert.equal(recorder.usage.size, 2);
});

test("realtime agents and other objects are refused", async () => {
  const { RealtimeAgent } = await import("@openai/agents/realtime");
  assert.throws(() => guard(new RealtimeAgent({ name: "voice" })), TypeError);
  assert.throws(() => guard({} as Agent), TypeError);
});

trialTest("an agent cannot be guarded again in another session", async ({ session }) => {
  const agent = guard(new Agent({ name: "payer" }));
  assert.equal(guard(agent), agent);
  assert.throws(() => guard(agent, { session }), /already guarded in another session/);
});
