/** Tests the charge for an aborted request that is not streamed and that only an adapter sees. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { createOpenAI } from "@ai-sdk/openai";
import { generateText } from "ai";

import { Authorizer } from "../src/adapter.js";
import { Meter } from "../src/adapter-metering.js";
import { shared } from "../src/shared.js";
import { guardModel } from "../src/vercel-ai.js";
import { FakeNode, reply } from "./support/fake-node.js";

const RESPONSE = {
  choices: [{ index: 0, message: { role: "assistant", content: "Hi." } }],
  usage: { prompt_tokens: 5, completion_tokens: 7 },
};

const LATE_HALT = "a halt after the end of its session";

for (const ending of [
  "a response",
  "a halt",
  "an operator ends the session",
  LATE_HALT,
  "a poll fails",
]) {
  test(`an aborted request stays open until ${ending}`, async (t) => {
    // An idle program would cut the request.
    t.mock.method(process, "getActiveResourcesInfo", () => Array(9).fill("Timeout"));
    const node = await FakeNode.start(t);
    const [session, controller] = [node.client().session(), new AbortController()];
    let respond!: (response: Response) => void;
    const fetch = (_: unknown, init?: RequestInit) =>
      new Promise<Response>((resolve, reject) => {
        respond = resolve;
        init!.signal!.addEventListener("abort", () => reject(init!.signal!.reason));
        controller.abort();
      });
    const provider = createOpenAI({ baseURL: "http://127.0.0.1:2/v1", apiKey: "key", fetch });
    const model = guardModel(provider.chat("gpt-4o"), { session });
    const options = { prompt: "Hi.", maxOutputTokens: 1000, abortSignal: controller.signal };
    await assert.rejects(generateText({ model, ...options }), /aborted/);
    await node.waitFor("events");
    const isHalted = ending !== "a response";
    if (ending === LATE_HALT) {
      // Only the last of these events cuts the request.
      const events = ["abort", "pause", "halt"];
      node.on.poll = (_, response) =>
        reply(response, {
          events: [{ event: events.shift() ?? "halt", data: { session: session.id } }],
        });
      await session.end();
      await node.waitFor("outcome");
      assert.deepEqual(events, []);
    } else if (ending === "a poll fails") {
      node.on.poll = (_, response) => reply(response, {}, 401);
      await session.end();
      await node.waitFor("outcome");
    } else if (isHalted) {
      const halted = new Promise((resolve) => session.onHalt(resolve));
      if (ending === "a halt") node.send("halt", { reason: "run_halted:session" });
      else node.send("abort", { reason: "session_terminated" });
      await halted;
    }
    respond(Response.json(RESPONSE));
    assert.equal((await node.waitFor("outcome")).body.tokens_out, isHalted ? 1000 : 7);
  });
}

test("the warning about a whole output limit is repeated without a flood", async (t) => {
  shared("costWarnings", () => new Map()).clear();
  const { mock } = t.mock.method(console, "warn", () => {});
  const session = (await FakeNode.start(t)).client().session();
  const begin = () => session.modelCall("m", { inputTokens: 1 });
  const calls = await Promise.all(Array.from({ length: 12 }, begin));
  await Promise.all(calls.map((call) => call.interrupted()));
  assert.equal(mock.calls.filter((call) => /whole output/.test(call.arguments[0])).length, 10);
});

const url = "http://127.0.0.1:2/v1";
for (const [name, options, warnings] of [
  ["a model with a URL", { url }, 1],
  ["a hosted provider", { provider: "amazon_bedrock" }, 1],
  ["a request that fetch sees", { url }, 0],
  ["an adapter that sees retries", { url, seesRetries: true }, 0],
  ["a fake model", {}, 0],
] as const) {
  test(`${name} causes ${warnings} warning(s) about uncharged retries`, async (t) => {
    shared("costWarnings", () => new Map()).clear();
    const { mock } = t.mock.method(console, "warn", () => {});
    const authorizer = new Authorizer({ session: (await FakeNode.start(t)).client().session() });
    for (const prompt of ["Hi.", "Bye."]) {
      const meter = await Meter.begin(authorizer, { model: "m", prompt, ...options });
      if (name.includes("fetch")) await meter.handOver("m");
      await meter.done({ inputTokens: 5, outputTokens: 7 });
    }
    assert.equal(
      mock.calls.filter((call) => /last attempt/.test(call.arguments[0])).length,
      warnings,
    );
  });
}
