/** Tests that `init` meters, refuses or warns about a request, however the program sends it. */

import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import http from "node:http";
import http2 from "node:http2";
import type { AddressInfo } from "node:net";
import type { Readable } from "node:stream";
import { json, text } from "node:stream/consumers";
import { afterEach, test, type TestContext } from "node:test";
import { gzipSync } from "node:zlib";

import { createGateway, generateText } from "ai";
import OpenAI from "openai";
import { fetch as undiciFetch } from "undici";

import * as haltgate from "../src/index.js";
import { guardModel } from "../src/vercel-ai.js";
import { until } from "./model-fixture.js";

const PATH = "/v1/chat/completions";
const CHAT = { model: "gpt-4o", messages: [] };
// This answer costs 0.25 USD.
const ANSWER = { choices: [], usage: { prompt_tokens: 99_996, completion_tokens: 1 } };

const CLIENTS = {
  async http(url: string, body: object, options: http.RequestOptions = {}): Promise<Readable> {
    const headers = { "accept-encoding": "gzip" };
    const request = http.request(url, { method: "POST", headers, ...options });
    request.on("error", () => {}).end(JSON.stringify(body));
    return (await once(request, "response"))[0];
  },
  async http2(
    url: string,
    body: object,
    { signal }: { signal?: AbortSignal } = {},
  ): Promise<Readable> {
    const { origin, pathname } = new URL(url);
    const session = http2.connect(origin).on("error", () => {});
    const request = session.request({ ":method": "POST", ":path": pathname }, { signal });
    request.on("close", () => session.close()).end(JSON.stringify(body));
    await once(request, "response");
    return request;
  },
};

afterEach(() => haltgate.shutdown());

/** Starts a provider whose streams never end, and calls `init` with a budget of 0.60 USD. */
async function start(t: TestContext) {
  const seen = { bodies: [] as any[], openStreams: 0, warnings: "" };
  t.mock.method(console, "warn", (message: string) => (seen.warnings += message));
  const server = http.createServer();
  server.on("connection", (socket) => t.after(() => void socket.destroy()));
  server.on("request", async (request, response) => {
    const body: any = await json(request);
    if (request.url === `/moved${PATH}`) return response.writeHead(307, { location: PATH }).end();
    seen.bodies.push(body);
    if (body.waits) await new Promise((resolve) => server.emit("waiting", resolve));
    if (body.stream || body.streamsAnyway) {
      seen.openStreams++;
      response.setHeader("content-type", "text/event-stream");
      return response.on("close", () => seen.openStreams--).write("data: {}\n\n");
    }
    const answer = JSON.stringify(ANSWER);
    if (!request.headers["accept-encoding"]?.includes("gzip")) return response.end(answer);
    return response.setHeader("content-encoding", "gzip").end(gzipSync(answer));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => void server.close());
  const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const providers = { [`${origin}/v1`]: "openai", [`${origin}/v1/exempt`]: null };
  await haltgate.init({ budgetUsd: "0.60", providers });
  return { server, origin, url: origin + PATH, seen };
}

async function remaining(): Promise<number> {
  return Number((await haltgate.currentSession().state()).budgetRemaining);
}

for (const [module, post] of Object.entries(CLIENTS)) {
  test(`${module}: a request is metered or refused, unless it is exempt`, async (t) => {
    const { origin, url, seen } = await start(t);
    assert.deepEqual(await json(await post(url, CHAT)), ANSWER);
    // The limit is what the budget pays for.
    assert.equal(Math.round(seen.bodies[0].max_completion_tokens / 1000), 60);
    // This provider has only HTTP/1, so a direct request over HTTP/2 fails there.
    const exempt = post(`${origin}/v1/exempt/chat/completions`, CHAT).then(text);
    await (module === "http" ? exempt : assert.rejects(exempt, { code: "ERR_HTTP2_ERROR" }));
    assert.equal(await remaining(), 0.35);
    await assert.rejects(post(`${origin}/v1/batches`, {}), { reason: "not_metered" });
    const unaffordable = haltgate.run({ budgetUsd: "0.001" }, () => post(url, CHAT));
    await assert.rejects(unaffordable, haltgate.RunStopped);
    assert.deepEqual([seen.bodies.length, seen.warnings], [module === "http" ? 2 : 1, ""]);
  });

  test(`${module}: a stream is closed if it is destroyed or its run ends`, async (t) => {
    const { url, seen } = await start(t);
    const open = () => post(url, { ...CHAT, stream: true });
    (await open()).destroy();
    await until(async () => seen.openStreams === 0 && (await remaining()) > 0.59);
    const { cut } = await haltgate.run(async () => {
      return { cut: assert.rejects(text(await open()), haltgate.RunStopped) };
    });
    await cut;
    await until(() => seen.openStreams === 0);
  });

  test(`${module}: a request that cannot connect keeps its error and is free`, async (t) => {
    const { server, url } = await start(t);
    await new Promise((resolve) => server.close(resolve));
    await assert.rejects(post(url, CHAT), /ECONNREFUSED/);
    assert.equal(await remaining(), 0.6);
  });
}

const postWithFetch = (url: string, body: object, options: RequestInit) =>
  fetch(url, { ...options, method: "POST", body: JSON.stringify(body) });

for (const [module, post] of Object.entries({ ...CLIENTS, fetch: postWithFetch })) {
  test(`${module}: an aborted request that is not streamed is charged its usage`, async (t) => {
    const { server, url } = await start(t);
    const controller = new AbortController();
    const response = post(url, { ...CHAT, waits: true }, { signal: controller.signal });
    const [answer] = await once(server, "waiting");
    controller.abort();
    await assert.rejects(response, { name: "AbortError" });
    assert((await remaining()) > 0.35);
    answer();
    await until(async () => (await remaining()) === 0.35);
  });
}

test("a response that is unexpectedly a stream can be aborted", async (t) => {
  const [{ url, seen }, controller] = [await start(t), new AbortController()];
  await postWithFetch(url, { ...CHAT, streamsAnyway: true }, { signal: controller.signal });
  controller.abort();
  await until(() => seen.openStreams === 0);
});

test("http: a request keeps its timeout", async (t) => {
  const { url } = await start(t);
  const request = http.request(url, { method: "POST" }).on("error", () => {});
  await once(request.setTimeout(1).end(JSON.stringify({ ...CHAT, stream: true })), "timeout");
  request.destroy();
});

test("a fetch that is built on Node's HTTP module counts once", async (t) => {
  const { url } = await start(t);
  const original = fetch;
  t.after(() => void (globalThis.fetch = original));
  globalThis.fetch = async () => new Response(await CLIENTS.http(url, CHAT, { headers: {} }));
  await fetch(url, { method: "POST", body: JSON.stringify(CHAT) });
  assert.equal(await remaining(), 0.35);
});

const POST = { method: "POST", body: JSON.stringify(CHAT) };
const FETCH_FORMS: Record<string, (url: string) => Promise<Response>> = {
  "a Request": (url) => fetch(new Request(url, POST)),
  "a Request as its options": (url) => fetch(url, new Request("http://localhost", POST)),
  "a stream": (url) =>
    fetch(url, { ...POST, body: new Blob([POST.body]).stream(), duplex: "half" }),
  "a redirect": (url) => fetch(url.replace(PATH, `/moved${PATH}`), POST),
};

for (const [form, send] of Object.entries(FETCH_FORMS)) {
  test(`fetch with ${form} counts once`, async (t) => {
    const { url, seen } = await start(t);
    assert.deepEqual(await (await send(url)).json(), ANSWER);
    assert.deepEqual([await remaining(), seen.warnings], [0.35, ""]);
  });
}

test("a request that starts when it is awaited belongs to its run or its model call", async (t) => {
  const { url } = await start(t);
  const lazy: PromiseLike<Response> = { then: (...handlers) => fetch(url, POST).then(...handlers) };
  await assert.rejects(
    haltgate.run({ budgetUsd: "0.001" }, () => lazy),
    haltgate.RunStopped,
  );
  const call = await haltgate
    .currentSession()
    .modelCall("gpt-4o", { inputTokens: 1, maxOutputTokens: 4000 });
  await call.send(() => lazy);
  await call.notStarted();
  assert.equal(await remaining(), 0.6);
});

test("an unknown path on a shared host passes with one warning, unless it is counted", async (t) => {
  const { origin, seen } = await start(t);
  const { lookup } = dns;
  t.mock.method(dns, "lookup", (_: string, ...rest: [any]) => lookup("127.0.0.1", ...rest));
  const at = (host: string) => origin.replace("127.0.0.1", host);
  const baseURL = `${at("ai-gateway.vercel.sh")}/v3/ai`;
  const model = createGateway({ baseURL, apiKey: "key" })("openai/gpt-4o");
  const options = { prompt: "Hi", maxRetries: 0, maxOutputTokens: 300 };
  await generateText({ ...options, model: guardModel(model) }).catch(() => {});
  assert.doesNotMatch(seen.warnings, /NOT metered/);
  for (let round = 0; round < 2; round++) {
    await generateText({ ...options, model }).catch(() => {});
    await text(
      await CLIENTS.http(`${at("x.cloud.databricks.com")}/serving-endpoints/x/invocations`, CHAT),
    );
  }
  assert.equal(seen.bodies.length, 5);
  const hosts = seen.warnings.match(/[\w.-]+(?=:\d+ was NOT metered)/g);
  assert.deepEqual(hosts, ["ai-gateway.vercel.sh", "x.cloud.databricks.com"]);
});

for (const [path, warns] of Object.entries({
  "/v1/batches": true,
  "/v1/messages/batches?beta=true": true,
  "/v1/batch/jobs": true,
  "/openai/fine_tuning/jobs": true,
  "/v1/threads/thread_1/runs": true,
  "/v2/rerank": true,
  "/v1beta/models/gemini-2.5-flash:batchGenerateContent": true,
  "/v1/batches/batch_1/cancel": false,
  "/v1/orders/batches": false,
  "/threads/1/runs": false,
})) {
  test(`${path} on an unknown server passes ${warns ? "with" : "without"} a warning`, async (t) => {
    const { origin, seen } = await start(t);
    // `start` assigns /v1 to OpenAI, so the path needs another prefix.
    await postWithFetch(`${origin}/gateway${path}`, {}, {});
    assert.equal(seen.bodies.length, 1);
    assert.equal(/NOT metered/.test(seen.warnings), warns);
  });
}

test("the OpenAI client can stop a job but not start one", async (t) => {
  const { origin, seen } = await start(t);
  const { lookup } = dns;
  t.mock.method(dns, "lookup", (_: string, ...rest: [any]) => lookup("127.0.0.1", ...rest));
  for (const host of ["llm.example.com", "ai-gateway.vercel.sh"]) {
    const baseURL = `${origin.replace("127.0.0.1", host)}/v1`;
    const { jobs } = new OpenAI({ apiKey: "key", baseURL }).fineTuning;
    const created = jobs.create({ model: "gpt-4o", training_file: "file-1" });
    await assert.rejects(created, { reason: "not_metered" });
    // The server of this test expects a body.
    await jobs.pause("job-1", { body: {} });
    await jobs.cancel("job-1", { body: {} });
  }
  assert.equal(seen.bodies.length, 4);
});

test("a request of the package undici causes a warning", async (t) => {
  const { url, seen } = await start(t);
  await undiciFetch(url, POST);
  assert.match(seen.warnings, /NOT metered/);
});
