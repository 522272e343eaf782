/** Tests the proxy that the SDK starts: its secret, and what happens when it dies. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import { text } from "node:stream/consumers";
import { afterEach, describe, test } from "node:test";
import { inspect } from "node:util";

import * as haltgate from "../src/index.js";
import { proxyRoute } from "../src/models/proxy.js";
import { collect, Fixture, MESSAGES, until } from "./model-fixture.js";

const CHAT = { model: "gpt-4o", messages: MESSAGES };
const PATH = "/v1/chat/completions";

describe("the proxy", () => {
  const fixture = new Fixture();
  const environment = { ...process.env };
  afterEach(async () => {
    await haltgate.shutdown();
    delete process.env.HALTGATE_URL;
    delete process.env.HALTGATE_API_KEY;
    Object.assign(process.env, environment);
  });

  async function init(isLocal: boolean): Promise<void> {
    const cluster = `unix://${fixture.cluster.socket}`;
    const variables = { HALTGATE_URL: cluster, HALTGATE_API_KEY: fixture.cluster.apiKey };
    if (!isLocal) Object.assign(process.env, variables);
    await haltgate.init({ providers: { [fixture.url]: "openai", "http://127.0.0.1:2": "openai" } });
  }

  /** Each function sends one request without retries, and reads the whole response. */
  const SENDERS: Record<string, (body: object, reply?: object, url?: string) => Promise<unknown>> =
    {
      async fetch(body, reply = {}, url = fixture.url) {
        const headers = { "x-reply": JSON.stringify(reply) };
        const options = { method: "POST", headers, body: JSON.stringify(body) };
        return (await fetch(url + PATH, options)).text();
      },
      async "node:http"(body, reply = {}, url = fixture.url) {
        const headers = { "x-reply": JSON.stringify(reply) };
        const request = http.request(url + PATH, { method: "POST", headers }).on("error", () => {});
        return text((await once(request.end(JSON.stringify(body)), "response"))[0]);
      },
      async openai(body, reply, url) {
        const { completions } = fixture.clients(reply, url).openai.chat;
        const response = completions.create(body as never, { maxRetries: 0 });
        return "stream" in body ? collect(response as never) : response;
      },
    };
  const senders = Object.values(SENDERS);
  const received = async () => (await fixture.stats()).received;
  const proxyUrl = async () => (await proxyRoute(haltgate.currentSession(), fixture.url)).url;

  /** Kills a child process, and waits until this process has seen its exit. */
  async function kill(command: string): Promise<void> {
    const pid = Number(execFileSync("pgrep", ["-P", `${process.pid}`, "-f", command]));
    process.kill(pid, "SIGKILL");
    await until(() => !execFileSync("ps", ["-eo", " %p "]).includes(` ${pid} `));
  }

  for (const [owner, isLocal] of [
    ["a private node", true],
    ["a cluster", false],
  ] as const) {
    test(`of ${owner} has a secret that is in no error and no command line`, async () => {
      await init(isLocal);
      const secret = new URL(await proxyUrl()).pathname.slice(1);
      assert(secret.length >= 16);
      const failures: Parameters<(typeof senders)[0]>[] = [
        [{ ...CHAT, max_tokens: -1 }],
        [CHAT, {}, "http://127.0.0.1:2"],
        [CHAT, { fault: "disconnect" }],
        [{ ...CHAT, stream: true }, { fault: "disconnect" }],
      ];
      const errors = [await SENDERS.openai!(CHAT, { status: 400 }).catch((error) => error)];
      const fail = (request: Promise<unknown>) =>
        assert.rejects(request, (error) => errors.push(error) > 0);
      for (const send of senders) for (const args of failures) await fail(send(...args));
      assert(!execFileSync("ps", ["-eww", "-o", "args"]).includes(secret));

      const before = await received();
      const open = senders.map((send) => fail(send(CHAT, { fault: "stall" })));
      await until(async () => (await received()) === before + open.length);
      await kill(isLocal ? "private-node" : "private-proxy");
      await Promise.all(open);
      assert(!inspect(errors, { depth: 8, showHidden: true }).includes(secret));
    });

    test(`of ${owner} charges concurrent runs separately`, async () => {
      await init(isLocal);
      const runs = [...senders, ...senders].map((send, index) =>
        haltgate.run({ budgetUsd: "1" }, async (session) => {
          // These tokens cost 0.01 USD, and 0.01 USD more for each later run.
          const reply = { input_tokens: 4000 * (index + 1) - 4, output_tokens: 1 };
          await Promise.all([send(CHAT, reply), send({ ...CHAT, stream: true }, reply)]);
          return (await session.state()).budgetRemaining;
        }),
      );
      const remaining = (await Promise.all(runs)).map(Number);
      assert.deepEqual(remaining, [0.98, 0.96, 0.94, 0.92, 0.9, 0.88]);
    });
  }

  for (const [name, send] of Object.entries(SENDERS)) {
    test(`cuts a stream of ${name} with RunStopped at a halt, and denies the next`, async () => {
      await init(false);
      const stream = send({ ...CHAT, stream: true }, { fault: "stall" });
      const isCut = assert.rejects(stream, haltgate.RunStopped);
      await until(async () => (await fixture.stats()).open_streams === 1);
      await fixture.cluster.halt(haltgate.currentSession().id);
      await isCut;
      await assert.rejects(send(CHAT), haltgate.RunStopped);
      await until(async () => (await fixture.stats()).open_streams === 0);
    });
  }

  test("of a private node is not replaced, so nothing is sent after it dies", async () => {
    await init(true);
    for (const send of senders) await send(CHAT);
    const before = await received();
    await kill("private-node");
    const error = { name: "Unavailable", message: /private node has exited; restart the program/ };
    for (const send of senders) await assert.rejects(send(CHAT), error);
    assert.equal(await received(), before);
  });

  test("of a cluster is restarted after it dies, and nothing is sent if that fails", async () => {
    await init(false);
    for (const send of senders) await send(CHAT);
    const [before, executable] = [await received(), process.env.HALTGATE_BIN];
    await kill("private-proxy");
    // This executable exits at once.
    process.env.HALTGATE_BIN = "false";
    const error = {
      name: "Unavailable",
      reason: "proxy_unavailable",
      message: /install.*HALTGATE_PROXY_URL.*modelCall/,
    };
    for (const send of senders) await assert.rejects(send(CHAT), error);
    assert.equal(await received(), before);
    process.env.HALTGATE_BIN = executable;
    for (const send of senders) await send(CHAT);
    assert.equal((await haltgate.currentSession().state()).calls, 2 * senders.length);
  });

  test("is not needed for tools, or for a request that a mock answers", async (t) => {
    t.mock.method(console, "warn", () => {});
    process.env.HALTGATE_BIN = "/missing";
    await init(false);
    assert.equal(await haltgate.guard("search", () => "found")(), "found");
    const original = fetch;
    t.after(() => void (globalThis.fetch = original));
    globalThis.fetch = async () => new Response("mock");
    assert.equal(await SENDERS.fetch!(CHAT), "mock");
  });
});
