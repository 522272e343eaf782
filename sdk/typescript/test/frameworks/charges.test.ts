/** Compares what each adapter charges with the bill of the model server, however a stream ends. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { createOpenAI } from "@ai-sdk/openai";
import { type Options, query } from "@anthropic-ai/claude-agent-sdk";
import { ChatOpenAI } from "@langchain/openai";
import { Agent, OpenAIChatCompletionsModel, Runner } from "@openai/agents";
import { streamText } from "ai";
import { createAgent } from "langchain";
import { fetch as undiciFetch } from "undici";

import { Meter } from "../../src/adapter-metering.js";
import { Authorizer } from "../../src/adapter.js";
import { guard as guardQuery } from "../../src/claude-agent.js";
import { Turn } from "../../src/claude-agent/turn.js";
import { RunStopped, type Session } from "../../src/index.js";
import { haltgateCallback, haltgateMiddleware } from "../../src/langchain.js";
import { guard } from "../../src/openai-agents.js";
import { shared } from "../../src/shared.js";
import { guardModel } from "../../src/vercel-ai.js";
import { collect, Fixture, SONNET, until, used } from "../model-fixture.js";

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
  // The server bills 1.7 tokens for each one that arrives.
  "loses much output": {
    text: "word ".repeat(700),
    output_tokens: 1190,
    fault: "disconnect",
    fault_after: 450,
  },
  "is aborted": { fault: "stall", fault_after: READ + 20 },
  "is abandoned": {},
  // Some frameworks read on, so this response ends, but soon enough for an estimate to cover it.
  "is canceled": { text: "word ".repeat(READ + 100), output_tokens: READ + 100 },
};

function checkRatio(ratio: number, ending: string): void {
  const hasUsage = ["completes", "is abandoned"].includes(ending);
  assert(ratio >= 1 && ratio <= (hasUsage ? 1 : 3), `the charge is ${ratio} times the bill`);
}

describe("the charge of an adapter", () => {
  const fixture = new Fixture();
  const headers = (reply: object) => ({ "x-reply": JSON.stringify(reply) });
  const chatModel = (reply: object, fetch?: typeof globalThis.fetch) => {
    const configuration = { fetch, baseURL: `${fixture.url}/v1`, defaultHeaders: headers(reply) };
    return new ChatOpenAI({ model: MODEL, apiKey: "key", maxRetries: 1, configuration });
  };
  const vercel =
    (fetch?: typeof globalThis.fetch): Open =>
    async (session, reply, abortSignal) => {
      const options = { baseURL: `${fixture.url}/v1`, apiKey: "key", headers: headers(reply) };
      const model = guardModel(createOpenAI({ ...options, fetch }).chat(MODEL), { session });
      return streamText({ model, prompt: PROMPT, abortSignal, onError() {} }).textStream;
    };
  const middleware =
    (fetch?: typeof globalThis.fetch): Open =>
    (session, reply, signal) =>
      createAgent({
        model: chatModel(reply, fetch),
        middleware: [haltgateMiddleware({ session })],
      }).stream({ messages: PROMPT }, { streamMode: "messages", signal });
  const callback =
    (fetch?: typeof globalThis.fetch): Open =>
    (session, reply, signal) =>
      chatModel(reply, fetch).stream(PROMPT, {
        callbacks: [haltgateCallback({ session })],
        signal,
      });
  const adapters: Record<string, Open> = {
    "vercel-ai": vercel(),
    "vercel-ai with its own fetch": vercel(undiciFetch as never),
    "langchain middleware": middleware(),
    "langchain middleware with its own fetch": middleware(undiciFetch as never),
    "langchain callback": callback(),
    "langchain callback with its own fetch": callback(undiciFetch as never),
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
            if (count === READ && ending === "is canceled") return void parts.return!();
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
        checkRatio(ratio, ending);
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

  for (const cause of ["the budget", "a halt", "the end of the session"]) {
    test(`includes a request that fetch did not see and that ${cause} denies`, async () => {
      const session = fixture.session({ budget: cause === "the budget" ? "0.001" : "1" });
      const [authorizer, before] = [new Authorizer({ session }), await fixture.amount("spent")];
      const begin = () => Meter.begin(authorizer, { model: MODEL, prompt: PROMPT, fetch });
      const [complete, broken] = [await begin(), await begin()];
      if (cause === "a halt") await fixture.cluster.halt(session.id);
      if (cause === "the end of the session") await session.end();
      await assert.rejects(complete.done({ inputTokens: 20, outputTokens: 30 }), RunStopped);
      assert.equal((await fixture.amount("spent")) - before, 350_000n);
      broken.received("word");
      await assert.rejects(broken.failed(new Error("disconnected")), RunStopped);
      assert((await fixture.amount("spent")) - before > 1_000_000n);
    });
  }
});

describe("the charge of the adapter for the Claude Agent SDK", () => {
  const fixture = new Fixture();
  const start = (session: Session, reply: object, extra: Options = {}, prompt = PROMPT) => {
    const env = {
      PATH: process.env.PATH,
      HOME: fixture.directory,
      ANTHROPIC_BASE_URL: fixture.url,
      ANTHROPIC_API_KEY: "key",
      ANTHROPIC_CUSTOM_HEADERS: `x-reply: ${JSON.stringify({ ...REPLY, ...reply })}`,
      CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC: "1",
      CLAUDE_CODE_MAX_RETRIES: "0",
      ...extra.env,
    };
    const isolated = { cwd: fixture.directory, env, settingSources: [], persistSession: false };
    const options = { ...isolated, model: SONNET, tools: [], includePartialMessages: true };
    return guardQuery(query, { session })({
      prompt,
      options: { ...options, ...extra, env },
    });
  };
  /** Returns the server's bill in nano-USD. */
  const bill = async () => {
    const { input_tokens, cache_read_tokens, output_tokens } = (await fixture.stats()) as any;
    return (
      (input_tokens - cache_read_tokens) * 3000 + cache_read_tokens * 300 + output_tokens * 15_000
    );
  };

  for (const [ending, fault] of Object.entries(ENDINGS)) {
    test(`follows the bill if the response ${ending}`, async () => {
      const [session, before] = [fixture.session(), await bill()];
      const turn = start(session, { input_tokens: 50_100, cache_read_tokens: 50_000, ...fault });
      const read = async () => {
        for (let count = 1; !(await turn.next()).done; count++) {
          if (count !== READ) continue;
          if (ending === "is aborted") await turn.interrupt();
          if (ending === "is canceled") await turn.return();
          if (ending === "is abandoned") return;
        }
      };
      await read().catch((error) => assert("fault" in fault, error));
      await until(async () => fixture.reports.length > 0 && (await fixture.held()) === 0n);
      await turn.return();
      const ratio = Number(await used(session)) / ((await bill()) - before);
      checkRatio(ratio, ending);
    });
  }

  const preset = { type: "preset", preset: "claude_code" } as const;
  for (const [ending, options] of Object.entries<Options>({
    fails: {},
    "fails twice": {
      env: { CLAUDE_CODE_MAX_RETRIES: "1" },
      systemPrompt: "Be brief. ".repeat(2000),
    },
    "is aborted": { tools: preset, systemPrompt: preset },
    "is canceled": { tools: preset },
  })) {
    test(`follows the bill if the request ${ending} before its response`, async () => {
      const [session, before] = [fixture.session(), await bill()];
      const fault = ending.startsWith("fails") ? "disconnect" : "stall";
      const turn = start(session, { fault, fault_after: 0 }, options);
      await until(async () => (await bill()) > before);
      if (ending === "is aborted") await turn.interrupt();
      if (ending === "is canceled") await turn.return();
      await collect(Promise.resolve(turn)).catch(() => {});
      checkRatio(Number(await used(session)) / ((await bill()) - before), ending);
      assert.equal(await fixture.held(), 0n);
    });
  }

  test("follows the bill if a later request fails before its response", async () => {
    const [session, before] = [fixture.session(), await bill()];
    const after_tool = { fault: "disconnect", fault_after: 0 };
    const reply = { input_tokens: 50_100, cache_read_tokens: 50_000, after_tool };
    await assert.rejects(collect(Promise.resolve(start(session, reply, { tools: ["Glob"] }))));
    checkRatio(Number(await used(session)) / ((await bill()) - before), "fails");
    const charges = fixture.reports.filter((report) => report.tokens_in);
    assert.deepEqual([charges.length, await fixture.held()], [2, 0n]);
  });

  const unanswered = { fault: "disconnect", fault_after: 0 };
  const empty = { fault: "error_event", fault_after: 0 };
  for (const [name, attempts, canFallBack] of [
    ["an unstreamed request replaces an empty stream", [empty, {}], true],
    ["an unstreamed request replaces a broken stream", [{ ...empty, fault_after: 1 }, {}], true],
    ["the retry of a broken stream completes", [ENDINGS.fails, {}], true],
    ["the retry of a broken stream gets no response", [ENDINGS.fails, unanswered], false],
    [
      "the retry and the unstreamed request both fail",
      [ENDINGS.fails, unanswered, unanswered],
      true,
    ],
  ] as const) {
    test(`follows the bill if ${name}`, async () => {
      const [session, before] = [fixture.session(), await bill()];
      const env = {
        CLAUDE_CODE_MAX_RETRIES: "1",
        CLAUDE_CODE_DISABLE_NONSTREAMING_FALLBACK: canFallBack ? "" : "1",
      };
      const systemPrompt = "Be brief. ".repeat(2000);
      const turn = start(session, { attempts }, { env, systemPrompt });
      await collect(Promise.resolve(turn)).catch(() => {});
      checkRatio(Number(await used(session)) / ((await bill()) - before), "fails");
      const charges = fixture.reports.filter((report) => report.tokens_in);
      assert.deepEqual([charges.length, await fixture.held()], [attempts.length, 0n]);
    });
  }

  test("includes an empty first stream whose retry is rejected", async () => {
    const attempts = [empty, ...Array(4).fill({ status: 400 })];
    const env = { CLAUDE_CODE_MAX_RETRIES: "1" };
    await assert.rejects(collect(Promise.resolve(start(fixture.session(), { attempts }, { env }))));
    assert.equal(fixture.reports.filter((report) => report.tokens_in).length, 1);
  });

  test("causes a warning if a rejection can hide a failed stream", async (t) => {
    shared("costWarnings", () => new Map()).clear();
    const { mock } = t.mock.method(console, "warn", () => {});
    for (const [warnings, value] of ["1", "0"].entries()) {
      const env = { CLAUDE_CODE_DISABLE_NONSTREAMING_FALLBACK: value };
      const turn = start(fixture.session(), { status: 400 }, { env });
      await assert.rejects(collect(Promise.resolve(turn)));
      assert.equal(mock.callCount(), warnings);
    }
  });

  test("includes a compaction, but not the earlier turns of a resumed session", async () => {
    for (const prompt of [PROMPT, "Continue.", "/compact"]) {
      const [session, before] = [fixture.session(), await bill()];
      const options = { persistSession: true, continue: prompt !== PROMPT };
      await collect(Promise.resolve(start(session, {}, options, prompt)));
      checkRatio(Number(await used(session)) / ((await bill()) - before), "completes");
    }
  });

  test("causes a warning at each close before the result", async (t) => {
    const { mock } = t.mock.method(console, "warn", () => {});
    shared("costWarnings", () => new Map()).clear();
    for (const hasResult of [false, true, false]) {
      mock.resetCalls();
      const authorizer = new Authorizer({ session: fixture.session() });
      const turn = new Turn(authorizer, {}, () => {}, undefined, undefined);
      await turn.observe({ type: "system", subtype: "init", model: SONNET, tools: [] } as never);
      if (hasResult) await turn.observe({ type: "result" } as never);
      await turn.close();
      const hasWarned = mock.calls.some((call) => /token totals/.test(String(call.arguments)));
      assert.equal(hasWarned, !hasResult);
    }
  });

  test("leaves a compaction to the proxy of haltgate run", async (t) => {
    process.env.HALTGATE_PROXY_URL = fixture.url;
    t.after(() => delete process.env.HALTGATE_PROXY_URL);
    const [session, env] = [fixture.session(), { ANTHROPIC_BASE_URL: `${fixture.url}/` }];
    for (const prompt of [PROMPT, "Continue.", "/compact"]) {
      const options = { env, persistSession: true, continue: prompt !== PROMPT };
      await collect(Promise.resolve(start(session, {}, options, prompt)));
    }
    assert.equal(await used(session), 0n);
  });

  test("has the session's tags at the proxy, or causes a warning", (t) => {
    const { mock } = t.mock.method(console, "warn", () => {});
    const session = fixture.session({ tags: { customer: "c1" } });
    process.env.HALTGATE_PROXY_URL = "http://127.0.0.1:2";
    t.after(() => delete process.env.HALTGATE_PROXY_URL);
    const own = "a: 1\nX-Haltgate-Tags: job=a";
    const proxied = { ANTHROPIC_BASE_URL: "http://127.0.0.1:2/anthropic" };
    const showHeaders: typeof query = ({ options }) => {
      throw new Error(options?.env?.ANTHROPIC_CUSTOM_HEADERS);
    };
    for (const [env, message, warnings] of [
      [proxied, "a: 1\nx-haltgate-tags: job=a,customer=c1", 0],
      [{ ...proxied, CLAUDE_CODE_USE_BEDROCK: "1" }, own, 1],
      [{}, own, 1],
    ] as const) {
      const options = { env: { ...env, ANTHROPIC_CUSTOM_HEADERS: own } };
      assert.throws(() => guardQuery(showHeaders, { session })({ prompt: "", options }), {
        message,
      });
      assert.equal(mock.callCount(), warnings);
    }
  });

  test("includes a failed stream whose unstreamed replacement is rejected", async () => {
    const attempts = [unanswered, unanswered, ...Array(4).fill({ status: 400 })];
    const env = { CLAUDE_CODE_MAX_RETRIES: "1", CLAUDE_CODE_DISABLE_NONSTREAMING_FALLBACK: "" };
    await assert.rejects(collect(Promise.resolve(start(fixture.session(), { attempts }, { env }))));
    assert.equal(fixture.reports.filter((report) => report.tokens_in).length, 2);
  });

  for (const [ending, replies] of Object.entries({
    completes: [{}],
    "fails twice": [unanswered, unanswered],
  })) {
    test(`follows the bill if the request of a subagent ${ending}`, async () => {
      const [session, before] = [fixture.session(), await bill()];
      const attempts = [{ subagent: true }, ...replies, {}];
      const options = { tools: ["Agent", "Glob"], env: { CLAUDE_CODE_MAX_RETRIES: "1" } };
      for await (const message of start(session, { attempts }, options)) {
        assert(message.type !== "assistant" || !message.parent_tool_use_id);
      }
      checkRatio(Number(await used(session)) / ((await bill()) - before), "fails");
      assert.equal(fixture.reports.filter((report) => report.tokens_in).length, attempts.length);
    });
  }

  for (const isSubagent of [false, true]) {
    test(`includes each timeout status of ${isSubagent ? "a subagent" : "the agent"}`, async () => {
      const timeouts = [{ status: 408 }, { status: 504 }];
      const attempts = isSubagent ? [{ subagent: true }, ...timeouts, {}] : timeouts;
      const options = { tools: ["Agent", "Glob"], env: { CLAUDE_CODE_MAX_RETRIES: "1" } };
      const turn = start(fixture.session(), { attempts }, options);
      await collect(Promise.resolve(turn)).catch(() => {});
      assert.equal(fixture.reports.filter((report) => report.tokens_in).length, attempts.length);
    });
  }

  test("includes each sent request that is denied", async () => {
    const [spent, before] = [await fixture.amount("spent"), await bill()];
    const session = fixture.session({ limits: { allowed_models: [MODEL] } });
    const env = { CLAUDE_CODE_MAX_RETRIES: "1" };
    const turn = start(session, { fault: "disconnect", fault_after: 0 }, { env });
    await assert.rejects(collect(Promise.resolve(turn)));
    const charge = Number((await fixture.amount("spent")) - spent);
    checkRatio(charge / ((await bill()) - before), "fails");
  });

  test("is zero for a request that is rejected or cannot connect", async () => {
    const session = fixture.session();
    for (const url of [fixture.url, "http://127.0.0.1:2"]) {
      const env = { ANTHROPIC_BASE_URL: url, CLAUDE_CODE_MAX_RETRIES: "1" };
      await assert.rejects(collect(Promise.resolve(start(session, { status: 500 }, { env }))));
    }
    assert.equal(await used(session), 0n);
  });

  test("interrupts the response before it closes the process", async (t) => {
    const turn = start(fixture.session(), ENDINGS["is aborted"]);
    const { mock } = t.mock.method(Object.getPrototypeOf(turn), "interrupt");
    for await (const message of turn) if (message.type === "stream_event") break;
    assert.equal(mock.callCount(), 1);
  });

  test("includes a first request that exceeds the budget, so that no other follows", async () => {
    const [session, before] = [fixture.session({ budget: "0.05" }), await fixture.stats()];
    for (let count = 0; count < 2; count++) {
      await assert.rejects(async () => {
        for await (const _ of start(session, { input_tokens: 50_000 }));
      }, RunStopped);
    }
    assert.equal((await fixture.stats()).received - before.received, 1);
  });
});
