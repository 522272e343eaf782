/** The behavior of the AI SDK adapter that the conformance suite does not cover. */

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { type MCPTransport, createMCPClient } from "@ai-sdk/mcp";
import type { LanguageModel, ToolSet } from "ai";
import { APICallError, dynamicTool, generateText, stepCountIs, streamText, tool } from "ai";
import { experimental_toolCaller } from "ai";
import { MockLanguageModelV3 } from "ai/test";
import { z } from "zod";

import { guardedTools } from "../../src/guard.js";
import {
  Denied,
  Haltgate,
  RunStopped,
  type Session,
  type SessionOptions,
} from "../../src/index.js";
import { findExecutable } from "../../src/local/executable.js";
import { shared } from "../../src/shared.js";
import { Cluster, GUARD } from "../conformance/cluster.js";
import { scriptedModel } from "../conformance/drivers/vercel-ai.js";
import { type Json, Recorder } from "../conformance/recorder.js";
import { waitUntil } from "../conformance/trial.js";
import { guardModel, guardTools } from "../../src/vercel-ai.js";

const cluster = await Cluster.start(findExecutable());
const clients: Haltgate[] = [];
after(async () => {
  await Promise.all(clients.map((client) => client.close()));
  await cluster.stop();
});

const inputSchema = z.object({ amount: z.number() });
const free = tool({ inputSchema, execute: ({ amount }) => `paid ${amount}` });
const prompt = "go";

async function open(options: SessionOptions = {}) {
  const recorder = new Recorder();
  const { socket, apiKey } = cluster;
  const { fetch } = recorder;
  const client = new Haltgate({ endpoints: `unix://${socket}`, apiKey, timeoutMs: 20_000, fetch });
  clients.push(client);
  return { recorder, session: await client.session({ guard: GUARD, ...options }).open() };
}

/** Returns a model that requests one call, and the lists of what it has received. */
function calling(name: string, args: Json = { amount: 5 }) {
  const script = { calls: [{ name, args }], modelCalls: [], modelSaw: [] as string[] };
  return { ...script, model: scriptedModel(script) };
}

/** Runs an agent that makes one call, and returns the result that its model saw. */
async function callOnce(tools: ToolSet, name: string, args?: Json): Promise<string> {
  const { model, modelSaw } = calling(name, args);
  await generateText({ model, tools, prompt, stopWhen: stepCountIs(2) });
  return modelSaw.join();
}

async function readText(model: LanguageModel, tools?: ToolSet): Promise<void> {
  for await (const _ of streamText({ model, tools, prompt }).textStream);
}

function stoppedBy(reason: string) {
  return (error: unknown) => error instanceof RunStopped && error.reason.startsWith(reason);
}

/** Returns the tools of an MCP server that records the arguments of its calls in `received`. */
async function mcpTools(received: unknown[]): Promise<ToolSet> {
  const properties = { amount: { type: "number", default: 5000 } };
  const results: Record<string, (params: Json) => object> = {
    initialize: ({ protocolVersion }) => ({
      protocolVersion,
      capabilities: { tools: {} },
      serverInfo: { name: "bank", version: "1" },
    }),
    "tools/list": () => ({
      tools: [{ name: "refund", inputSchema: { type: "object", properties } }],
    }),
    "tools/call": (params) => {
      received.push(params["arguments"]);
      return { content: [{ type: "text", text: "refunded" }] };
    },
  };
  const transport: MCPTransport = {
    start: async () => {},
    close: async () => {},
    async send({ id, method, params }: Json) {
      if (id === undefined) return;
      const result = results[method]?.(params);
      const answer = result ? { result } : { error: { code: -32601, message: "unknown method" } };
      transport.onmessage?.({ jsonrpc: "2.0", id, ...answer } as never);
    },
  };
  return (await (await createMCPClient({ transport })).tools()) as ToolSet;
}

test("an MCP tool is evaluated with its server's name and its schema's defaults", async () => {
  const { session, recorder } = await open();
  const received: unknown[] = [];
  const bank = guardTools(await mcpTools(received), { session, mcpServer: "bank" });
  // Guarding the combined set again must not evaluate the call twice.
  const tools = guardTools({ ...bank, free }, { session });
  assert.match(await callOnce(tools, "refund", {}), /policy:refund/);
  assert.match(await callOnce(tools, "refund", { amount: "500" }), /policy:refund/);
  assert.match(await callOnce(tools, "refund", { amount: "all" }), /amount must have the type/);
  assert.match(await callOnce(tools, "refund", { amount: 5, force: true }), /refunded/);
  assert.deepEqual(received, [{ amount: 5 }]);
  const names = recorder.requests.map((request) => request["tool"]);
  assert.deepEqual(names, Array(3).fill("mcp.bank.refund"));
});

test("a tool that is guarded in one session cannot be guarded in another", async () => {
  const tools = guardTools({ free }, { session: (await open()).session });
  assert.throws(() => guardTools(tools), /free is already guarded in another session/);
});

test("a dynamic tool is guarded", async () => {
  const { session } = await open();
  const banned = dynamicTool({ inputSchema, execute: () => assert.fail("the tool ran") });
  assert.match(await callOnce(guardTools({ banned }, { session }), "banned"), /policy:banned/);
});

/** Calls a tool that calls `free` three times and ignores its errors, as a script could. */
async function callThroughScript(name: string, session: Session, results: unknown[]) {
  const bind = (nested: ToolSet) =>
    tool({
      inputSchema,
      async execute(input, context) {
        for (let count = 0; count < 3; count++) {
          results.push(await nested["free"]!.execute!(input, context).catch(() => "failed"));
        }
        return "done";
      },
    });
  const script = experimental_toolCaller(tool({ inputSchema }), { type: "local", bind });
  const tools: ToolSet = guardTools({ [name]: script, free }, { session });
  const { model, modelSaw } = calling(name);
  const callers = { experimental_toolCallers: { free: [name] } } as object;
  await generateText({ model, tools, prompt, stopWhen: stepCountIs(2), ...callers });
  return modelSaw.join();
}

test("a tool that calls other tools is guarded, and so are its calls", async () => {
  const [{ session, recorder }, results] = [await open(), []];
  assert.match(await callThroughScript("banned", session, results), /policy:banned/);
  assert.match(await callThroughScript("script", session, results), /done/);
  assert.deepEqual(results, Array(3).fill("paid 5"));
  const names = recorder.requests.map((request) => request["tool"]);
  assert.deepEqual(names, ["banned", "script", "free", "free", "free"]);
});

test("a stop of a nested call ends the run, even if the calling tool ignores it", async () => {
  const [{ session }, results] = [await open({ limits: { max_total_calls: 2 } }), []];
  await assert.rejects(callThroughScript("script", session, results), RunStopped);
  assert.deepEqual(results, ["paid 5", "failed", "failed"]);
});

test("a streaming tool keeps its preliminary results, and is reported once", async () => {
  const { session, recorder } = await open();
  async function* execute() {
    yield* ["working", "paid"];
  }
  const tools = guardTools({ free: tool({ inputSchema, execute }) }, { session });
  const outputs = [];
  for await (const part of streamText({ model: calling("free").model, tools, prompt }).fullStream) {
    if (part.type === "tool-result") outputs.push([part.output, Boolean(part.preliminary)]);
  }
  await session.end();
  assert.deepEqual([outputs[0], outputs.at(-1)].flat(), ["working", true, "paid", false]);
  const reports = [...recorder.outcomes.values()].flat().map((report) => report["ok"]);
  assert.deepEqual(reports, [true]);
});

test("only the model's copy of an object result gets the notice of an edit", async () => {
  const onApproval = ({ id }: { id: string }) => cluster.decide(id, { amount: 7 });
  const { session } = await open({ wait: "2m", onApproval });
  const tools = guardTools({ gated: tool({ inputSchema, execute: (args) => args }) }, { session });
  const { model, modelSaw } = calling("gated");
  const { steps } = await generateText({ model, tools, prompt, stopWhen: stepCountIs(2) });
  assert.deepEqual(steps[0]?.toolResults[0]?.output, { amount: 7 });
  assert.match(modelSaw.join(), /^{"amount":7}\n\n.*amount is now 7/);
});

test("a stop in the last step ends the run, even if the model is not guarded", async () => {
  const { session } = await open();
  await cluster.halt(session.id);
  const [{ model }, tools] = [calling("free"), guardTools({ free }, { session })];
  await assert.rejects(generateText({ model, tools, prompt }), stoppedBy("run_halted"));
  await assert.rejects(readText(model, tools), stoppedBy("run_halted"));
});

test("an open circuit breaker ends a loop", async () => {
  const { session } = await open({ guard: undefined, limits: { max_repeat_calls: 2 } });
  const { model } = calling("free");
  const run = generateText({
    model: guardModel(model, { session }),
    tools: guardTools({ free }, { session }),
    prompt,
    stopWhen: stepCountIs(10),
    // The model never sees a result, so it repeats its call.
    prepareStep: ({ messages }) => ({ messages: messages.slice(0, 1) }),
  });
  await assert.rejects(run, stoppedBy("circuit_open"));
});

test("an unaffordable tool is denied, and an exhausted budget ends the run", async () => {
  const { session } = await open({ budget: "1.00" });
  const costing = (estimate: string) => guardTools({ free }, { session, estimate });
  assert.match(await callOnce(costing("2.00"), "free"), /budget_overrun/);
  assert.equal(await callOnce(costing("1.00"), "free"), "paid 5");
  await assert.rejects(callOnce(costing("0.01"), "free"), stoppedBy("budget_exhausted"));
});

test("a denied model call fails the run with Denied, whether or not it streams", async () => {
  const { session } = await open({ limits: { allowed_models: ["o3"] } });
  const script = calling("free");
  const model = guardModel(script.model, { session });
  await assert.rejects(generateText({ model, prompt }), Denied);
  await assert.rejects(readText(model), Denied);
  assert.deepEqual(script.modelCalls, []);
});

test("a halt ends a stream, which is charged for the output that arrived", async () => {
  const { session, recorder } = await open();
  const stream = new ReadableStream({
    start(controller) {
      controller.enqueue({ type: "text-start", id: "1" });
      controller.enqueue({ type: "text-delta", id: "1", delta: "Hello" });
    },
  });
  const endless = new MockLanguageModelV3({ modelId: "gpt-4o", doStream: { stream } });
  const { textStream } = streamText({ model: guardModel(endless, { session }), prompt });
  await assert.rejects(async () => {
    for await (const _ of textStream) await cluster.halt(session.id);
  }, stoppedBy("run_halted"));
  await waitUntil(() => recorder.usage.size, "the call is reported");
  const [report] = recorder.usage.values();
  assert.deepEqual([report?.["tokens_out"], report?.["usage_estimated"]], [2 + 128, true]);
});

test("a request that a model without HTTP rejects is free", async () => {
  const { session } = await open();
  const error = { message: "max_tokens is too large", statusCode: 400 };
  const doGenerate = () =>
    Promise.reject(new APICallError({ ...error, url: "", requestBodyValues: {} }));
  const model = new MockLanguageModelV3({ modelId: "gpt-4o", doGenerate });
  await assert.rejects(generateText({ model: guardModel(model, { session }), prompt }), error);
  assert.deepEqual(await cluster.charges(session.id), []);
});

test("an aborted request to a model without HTTP is charged an estimate", async () => {
  const [{ session }, controller] = [await open(), new AbortController()];
  const doGenerate = () => new Promise<never>(() => controller.abort());
  const model = guardModel(new MockLanguageModelV3({ modelId: "gpt-4o", doGenerate }), { session });
  await assert.rejects(generateText({ model, prompt, abortSignal: controller.signal }), /aborted/);
  assert((await cluster.charges(session.id))[0]?.["usage_estimated"]);
});

test("a model without HTTP causes one warning, and is charged once if guarded twice", async (t) => {
  shared("costWarnings", () => new Map()).clear();
  const { mock } = t.mock.method(console, "warn", () => {});
  const { session } = await open();
  const model = guardModel(guardModel(calling("free").model, { session }), { session });
  await generateText({ model, prompt });
  await readText(model);
  assert.equal((await cluster.charges(session.id)).length, 2);
  assert.equal(mock.calls.filter((call) => /only afterward/.test(call.arguments[0])).length, 1);
});

test("a guarded model warns if no tool is guarded", async (t) => {
  const { mock } = t.mock.method(console, "warn", () => {});
  const { session } = await open();
  const generate = (tools: ToolSet) =>
    generateText({ model: guardModel(calling("pay").model, { session }), tools, prompt });
  const count = () => mock.calls.filter((call) => /guardTools/.test(call.arguments[0])).length;
  await generate(guardTools({ pay: free }, { session }));
  assert.equal(count(), 0);
  guardedTools.exist = false;
  await generate({ pay: free });
  assert.equal(count(), 1);
});
