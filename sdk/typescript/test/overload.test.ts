/** Tests of the retries while a cluster is overloaded. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Connections } from "../src/connections.js";
import { Transport } from "../src/transport.js";

test("a full queue makes the client stay on the same node", async () => {
  const urls: string[] = [];
  const problem = { code: "DAEMON_UNAVAILABLE", detail: "reached the limit `queue`: retry" };
  const fetch: typeof globalThis.fetch = async (url) =>
    urls.push(String(url)) === 1 ? Response.json(problem, { status: 503 }) : Response.json({});
  const connections = new Connections({ endpoints: "https://a,https://b", apiKey: "key", fetch });
  await new Transport(connections, 60_000).send({ method: "POST", path: "/" }, () => {});
  assert.deepEqual(urls, [urls[0], urls[0]]);
});
