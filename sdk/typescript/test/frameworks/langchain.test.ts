/** The ways to run a tool or a model in LangChain that the conformance suite omits. */

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

import { BaseCallbackHandler } from "@langchain/core/callbacks/base";
import { RunnableLambda } from "@langchain/core/runnables";
import { DynamicStructuredTool } from "@langchain/core/tools";
import { FakeToolCallingModel, createAgent, createMiddleware, tool } from "langchain";
import { modelRetryMiddleware, toolRetryMiddleware } from "langchain";
import { z } from "zod";

import { currentCall, RunStopped } from "../../src/index.js";
import { haltgateCallback, haltgateMiddleware } from "../../src/langchain.js";
import { trialTest } from "./trial-test.js";

const schema = z.object({ amount: z.number() });
const free = tool(() => "paid", { name: "free", schema });

/** Runs an agent that calls the tool `name` with each of `inputs`, and returns the results. */
async function run(name: string, inputs: object[], options: object, config?: object) {
  const calls = inputs.map((args, index) => ({ name, args, id: `call_${index}` }));
  const model = new FakeToolCallingModel({ toolCalls: [calls, []] });
  const { messages } = await createAgent({ model, ...options }).invoke({ messages: "go" }, config);
  return messages.flatMap((message) => (message.type === "tool" ? [message.text] : [])).join();
}

trialTest("the model receives a tool's error, unless it is rethrown", async (trial) => {
  const { session } = trial;
  const tools = [tool(() => assert.fail("no funds"), { name: "free", schema })];
  const middleware = [haltgateMiddleware({ session })];
  assert.match(await run("free", [{ amount: 1 }], { tools, middleware }), /no funds/);
  const retrying = [
    toolRetryMiddleware({ maxRetries: 1, initialDelayMs: 0 }),
    haltgateMiddleware({ session, rethrowToolErrors: true }),
  ];
  await run("free", [{ amount: 2 }], { tools, middleware: retrying });
  await session.end();
  assert.deepEqual(trial.reported("ok"), [false, false, false]);
});

trialTest("string tools, JSON Schema tools and runnables are evaluated", async (trial) => {
  const middleware = [haltgateMiddleware({ session: trial.session })];
  const json = { type: "object", properties: { amount: { type: "number", default: 3 } } } as const;
  const echo = (input: unknown) => JSON.stringify(input);
  const cases = [
    [tool(echo, { name: "free" }), { input: "a" }, '"a"'],
    [tool(echo, { name: "free", schema: json }), {}, '{"amount":3}'],
    [RunnableLambda.from(echo).asTool({ name: "free", schema }), { amount: 4 }, '{"amount":4}'],
  ] as const;
  for (const [each, args, result] of cases) {
    assert.equal(await run("free", [args], { tools: [each], middleware }), result);
  }
  const params = trial.recorder.requests.map((request) => request["params"]);
  assert.deepEqual(params, [{ input: "a" }, { amount: 3 }, { amount: 4 }]);
});

trialTest("later middleware cannot supply an unknown tool", async ({ session }) => {
  const supplier = createMiddleware({
    name: "Supplier",
    wrapToolCall: (request, handler) => handler({ ...request, tool: free }),
  });
  const options = { tools: [free], middleware: [haltgateMiddleware({ session }), supplier] };
  assert.match(await run("other", [{ amount: 1 }], options), /not a tool of this agent/);
});

trialTest("a halt ends parallel calls and retries with one RunStopped", async (trial) => {
  let started = 0;
  const halting = async () => {
    if (++started === 3) await trial.halt();
    await new Promise(() => {});
  };
  const tools = [tool(halting, { name: "free", schema })];
  const middleware = [
    modelRetryMiddleware({ onFailure: "error" }),
    haltgateMiddleware({ session: trial.session }),
  ];
  const inputs = [1, 2, 3].map((amount) => ({ amount }));
  await assert.rejects(run("free", inputs, { tools, middleware }), RunStopped);
  await assert.rejects(run("free", inputs, { tools, middleware }), RunStopped);
});

trialTest("the callback skips the calls that the middleware meters", async (trial) => {
  const { session } = trial;
  const options = { tools: [free], middleware: [haltgateMiddleware({ session })] };
  await run("free", [{ amount: 1 }], options, { callbacks: [haltgateCallback({ session })] });
  await session.end();
  assert.equal(trial.recorder.usage.size, 2);
});

trialTest("a tool reports its actual cost, even if it then fails", async (trial) => {
  const { session } = trial;
  const pay = ({ amount }: { amount: number }) => {
    currentCall()!.done({ cost: `0.0${amount}` });
    return amount === 1 ? "paid" : assert.fail("no receipt");
  };
  const tools = [tool(pay, { name: "free", schema })];
  const middleware = [haltgateMiddleware({ session })];
  for (const amount of [1, 2]) await run("free", [{ amount }], { tools, middleware });
  await session.end();
  assert.deepEqual(trial.reported("cost"), ["0.010000000", "0.020000000"]);
  assert.deepEqual(trial.reported("ok"), [true, false]);
});

trialTest("a tool does not start after a halt during a callback", async (trial) => {
  const { session } = trial;
  let hasRun = false;
  const func = async () => (hasRun = true);
  const tools = [new DynamicStructuredTool({ name: "free", description: "", schema, func })];
  const halted = new Promise((resolve) => session.onHalt(resolve));
  const callback = BaseCallbackHandler.fromMethods({
    handleToolStart: () => Promise.all([trial.halt(), halted]),
  });
  const callbacks = [Object.assign(callback, { awaitHandlers: true })];
  const options = { tools, middleware: [haltgateMiddleware({ session })] };
  await assert.rejects(run("free", [{ amount: 1 }], options, { callbacks }), RunStopped);
  await setTimeout(300);
  assert.equal(hasRun, false);
});

trialTest("an unknown option is an error", async () => {
  assert.throws(() => haltgateMiddleware({ budget: "1" } as never), /no option budget/);
});
