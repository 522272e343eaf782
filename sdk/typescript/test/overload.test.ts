/** Tests of the retries while a cluster is overloaded. */

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { Connections } from "../src/connections.js";
import { Transport } from "../src/transport.js";
import { FakeNode, type Handler, reply } from "./support/fake-node.js";

/** Returns a function that sends a request to a cluster. */
function connect(endpoints: string, timeoutMs?: number, fetch?: typeof globalThis.fetch) {
  const transport = new Transport(new Connections({ endpoints, apiKey: "key", fetch }), timeoutMs);
  return (path = "/calls") => transport.send({ method: "POST", path }, (body) => body);
}

/** Simulates two nodes that take `elapsedMs` for each response, and records the URLs. */
function simulate(t: TestContext, elapsedMs: number, respond: (count: number) => Response) {
  const urls: string[] = [];
  t.mock.method(performance, "now", () => urls.length * elapsedMs);
  const fetch = async (url: unknown) => respond(urls.push(String(url)));
  return { urls, send: connect("https://a,https://b", undefined, fetch) };
}

const refusal = (status: number, code: string, retryAfterMs: number) =>
  Response.json({ code, detail: "no", retry_after_ms: retryAfterMs }, { status });

/** Sends interim responses for `ms` milliseconds, and then the final one. */
const slowly =
  (ms: number, body: object, status = 200): Handler =>
  (_, response) => {
    const progress = setInterval(() => response.writeProcessing(), 100);
    const timer = setTimeout(() => {
      clearInterval(progress);
      reply(response, body, status);
    }, ms);
    response.on("close", () => [progress, timer].forEach(clearTimeout));
  };

test("a node that sends interim responses is waited for", async (t) => {
  const node = await FakeNode.start(t);
  // The silence limit is three seconds.
  node.on.outcome = slowly(4000, { ok: true });
  // A single Unix socket would have no silence limit.
  const send = connect(`${node.url},${node.url}`);
  assert.equal((await send("/outcome")).ok, true);
  assert.equal(node.requests.length, 1);
});

test("interim responses do not extend the deadline", { timeout: 60_000 }, async (t) => {
  const node = await FakeNode.start(t);
  node.on.calls = slowly(30_000, { verdict: "DENY" });
  await assert.rejects(connect(`${node.url},${node.url}`, 1000)(), /no response arrived/);
});

test("a silent node is left", async (t) => {
  const nodes = [await FakeNode.start(t), await FakeNode.start(t)];
  let count = 0;
  for (const node of nodes) node.on.outcome = (_, response) => count++ && reply(response, {});
  await connect(nodes.map((node) => node.url).join())("/outcome");
  assert.deepEqual(
    nodes.map((node) => node.requests.length),
    [1, 1],
  );
});

test("a single Unix socket has no silence limit", async (t) => {
  const node = await FakeNode.start(t);
  node.on.outcome = (_, response) => setTimeout(reply, 4000, response, {});
  await connect(node.url)("/outcome");
  assert.equal(node.requests.length, 1);
});

test("waiting for a free connection does not count toward the timeout", async (t) => {
  const node = await FakeNode.start(t);
  node.on.outcome = (_, response) => setTimeout(reply, 500, response, {});
  // With 32 requests at a time, the last ones wait for more than seven seconds.
  const send = connect(node.url, 6000);
  await Promise.all(Array.from({ length: 500 }, () => send("/outcome")));
  assert.equal(node.requests.length, 500);
});

for (const header of ["1500", "2000", undefined, "1499", "2001", "-1", "2e3", "1900, 1900"]) {
  const isFresh = header === "1500" || header === "2000";
  const outcome = isFresh ? "accepted" : "requested again";
  test(`an ALLOW that took 2000 ms and was checked after ${header} is ${outcome}`, async (t) => {
    const headers: Record<string, string> = header ? { "haltgate-checked-after-ms": header } : {};
    const { urls, send } = simulate(t, 2000, (count) =>
      Response.json({ verdict: count < 3 ? "ALLOW" : "DENY" }, { headers }),
    );
    assert.equal((await send()).verdict, isFresh ? "ALLOW" : "DENY");
    assert.deepEqual(
      urls.map((url) => url === urls[0]),
      isFresh ? [true] : [true, true, false],
    );
  });
}

test("a refusal after a long wait ends the call, and the client stays on its node", async (t) => {
  const nodes = [await FakeNode.start(t), await FakeNode.start(t)];
  const problem = { code: "DAEMON_UNAVAILABLE", detail: "overloaded", retry_after_ms: 1 };
  for (const node of nodes) node.on.calls = slowly(5500, problem, 503);
  const send = connect(nodes.map((node) => node.url).join());
  await assert.rejects(send(), /overloaded/);
  await send("/outcome");
  assert.deepEqual(nodes.map((node) => node.requests.length).sort(), [0, 2]);
});

for (const [elapsedMs, status, code, retryAfterMs, stays] of [
  [4000, 503, "DAEMON_UNAVAILABLE", 1, false],
  [7500, 503, "DAEMON_UNAVAILABLE", 0, false],
  [1, 429, "RATE_LIMITED", 1, true],
] as const) {
  test(`${code} after ${elapsedMs} ms is retried on ${stays ? "the same" : "another"} node`, async (t) => {
    const { urls, send } = simulate(t, elapsedMs, (count) =>
      count === 1 ? refusal(status, code, retryAfterMs) : Response.json({ verdict: "DENY" }),
    );
    await send();
    assert.deepEqual(
      urls.map((url) => url === urls[0]),
      [true, stays],
    );
  });
}

test("an attempt that runs out of time does not hide an earlier error", async () => {
  let attempts = 0;
  const send = connect("https://a,https://b", 500, async () => {
    if (++attempts === 1) throw new Error("not a Haltgate node");
    return new Promise<never>(() => {});
  });
  await assert.rejects(send(), /not a Haltgate node/);
});
