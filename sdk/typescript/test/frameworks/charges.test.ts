/** Compares what each adapter charges with the bill of the model server, however a stream ends. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { createOpenAI } from "@ai-sdk/openai";
import { ChatOpenAI } from "@langchain/openai";
import { Agent, OpenAIChatCompletionsModel, Runner } from "@openai/agents";
import { streamText } from "ai";
import { createAgent } from "langchain";
import { fetch as undiciFetch } from "undici";

import { RunStopped, type Session } from "../../src/index.js";
import { haltgateCallback, haltgateMiddleware } from "../../src/langchain.js";
import { guard } from "../../src/openai-agents.js";
import { guardModel } from "../../src/vercel-ai.js";
import { Fixture, until, used } from "../model-fixture.js";

type Open = (
  session: Session,
  reply: object,
  signal: AbortSignal,
) => Promise<AsyncIterable<unknown>>;

const MODEL = "gpt-4o";
const PROMPT = "Please write a long story about a ship.";
const WORDS = 300;
const REPLY = { text: "word ".repeat(WORDS), output_tokens: WORDS, chunk_delay: 0.001 };
// The stream is left, or fails, after this many events.
const READ = 150;
const ENDINGS = {
  completes: {},
  fails: { fault: "disconnect", fault_after: READ },
  "is aborted": { fault: "stall", fault_after: READ + 20 },
  "is abandoned": {},
};

describe("the charge of an adapter", () => {
  const fixture = new Fixture();
  const headers = (reply: object) => ({ "x-reply": JSON.stringify(reply) });
  const chatModel = (reply: object) => {
    const configuration = { baseURL: `${fixture.url}/v1`, defaultHeaders: headers(reply) };
    return new ChatOpenAI({ model: MODEL, apiKey: "key", maxRetries: 1, configuration });
  };
  const vercel =
    (fetch?: typeof globalThis.fetch): Open =>
    async (session, reply, abortSignal) => {
      const options = { baseURL: `${fixture.url}/v1`, apiKey: "key", headers: headers(reply) };
      const model = guardModel(createOpenAI({ ...options, fetch }).chat(MODEL), { session });
      return streamText({ model, prompt: PROMPT, abortSignal, onError() {} }).textStream;
    };
  const adapters: Record<string, Open> = {
    "vercel-ai": vercel(),
    "vercel-ai with its own fetch": vercel(undiciFetch as never),
    "langchain middleware": (session, reply, signal) =>
      createAgent({
        model: chatModel(reply),
        middleware: [haltgateMiddleware({ session })],
      }).stream({ messages: PROMPT }, { streamMode: "messages", signal }),
    "langchain callback": (session, reply, signal) =>
      chatModel(reply).stream(PROMPT, { callbacks: [haltgateCallback({ session })], signal }),
    "openai-agents": async (session, reply, signal) => {
      const model = new OpenAIChatCompletionsModel(fixture.clients(reply).openai as never, MODEL);
      const agent = guard(new Agent({ name: "writer", model }), { session });
      const runner = new Runner({ tracingDisabled: true });
      return (await runner.run(agent, PROMPT, { stream: true, signal })).toTextStream();
    },
  };
  /** Returns the server's bill in nano-USD. A million tokens cost 2.50 as input and 10 as output. */
  const bill = async () => {
    const { input_tokens, output_tokens } = (await fixture.stats()) as any;
    return input_tokens * 2500 + output_tokens * 10_000;
  };

  for (const [name, open] of Object.entries(adapters)) {
    for (const [ending, fault] of Object.entries(ENDINGS)) {
      test(`${name}: follows the bill if the response ${ending}`, async () => {
        const [session, controller, before] = [
          fixture.session(),
          new AbortController(),
          await bill(),
        ];
        const read = async () => {
          const stream = await open(session, { ...REPLY, ...fault }, controller.signal);
          const parts = stream[Symbol.asyncIterator]();
          for (let count = 1; !(await parts.next()).done; count++) {
            if (count === READ && ending === "is aborted") controller.abort();
            if (count === READ && ending === "is abandoned") return;
          }
        };
        await read().catch((error) => assert("fault" in fault, error));
        const charged = () => fixture.reports.filter((report) => !report.execution);
        await until(async () => charged().length > 0 && (await fixture.stats()).open_streams === 0);
        await session.state();
        assert.equal(await fixture.held(), 0n);
        assert.equal(charged().length, 1);
        const ratio = Number(await used(session)) / ((await bill()) - before);
        assert("fault" in fault ? ratio >= 1 && ratio <= 3 : ratio === 1, `the ratio is ${ratio}`);
      });
    }

    test(`${name}: sends nothing that the budget does not cover`, async () => {
      const before = (await fixture.stats()).received;
      await assert.rejects(async () => {
        const session = fixture.session({ budget: "0.001" });
        for await (const _ of await open(session, REPLY, new AbortController().signal));
      }, RunStopped);
      assert.equal((await fixture.stats()).received, before);
    });
  }
});
