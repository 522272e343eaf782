/** Tests of the retries while a cluster is overloaded. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Connections } from "../src/connections.js";
import { Transport } from "../src/transport.js";

/** Sends a request with a timeout of one minute to a cluster of two nodes. */
function send(fetch: typeof globalThis.fetch): Promise<void> {
  const connections = new Connections({ endpoints: "https://a,https://b", apiKey: "key", fetch });
  return new Transport(connections, 60_000).send({ method: "POST", path: "/" }, () => {});
}

test("a full queue keeps the client on its node for half of the timeout", async (t) => {
  const urls: string[] = [];
  // Each attempt takes 11 seconds.
  t.mock.method(performance, "now", () => urls.length * 11_000);
  const problem = { code: "DAEMON_UNAVAILABLE", detail: "reached the limit `queue`: retry" };
  await send(async (url) => {
    urls.push(String(url));
    return String(url) === urls[0] ? Response.json(problem, { status: 503 }) : Response.json({});
  });
  assert.equal(urls.length, 4);
});

test("an attempt that runs out of time does not hide an earlier error", async (t) => {
  let attempts = 0;
  t.mock.method(performance, "now", () => (attempts > 1 ? attempts * 60_000 : 0));
  const request = send(async () => {
    if (++attempts === 1) throw new Error("not a Haltgate node");
    return Response.json({});
  });
  await assert.rejects(request, /not a Haltgate node/);
});
