/** Tests of the count from which the cluster computes its availability. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Connections } from "../src/connections.js";
import { Transport } from "../src/transport.js";

const HEADER = "haltgate-unanswered-calls";

test("unanswered calls are reported until a node has counted them", async () => {
  const counts: number[] = [];
  let answer: ResponseInit;
  const fetch: typeof globalThis.fetch = async (_url, init) => {
    counts.push(Number(new Headers(init?.headers).get(HEADER) ?? NaN));
    return Response.json({}, answer);
  };
  const connections = new Connections({ endpoints: "https://a,https://b", apiKey: "key", fetch });
  const transport = new Transport(connections, 60_000);
  const send = async (path: string, response: ResponseInit) => {
    answer = response;
    await transport.send({ method: "POST", path }, () => {}).catch(() => {});
    return counts.splice(0);
  };

  const refusal = { status: 503, headers: { "retry-after": "3600" } };
  assert.deepEqual(await send("/v1/sessions/s/calls", refusal), [0, 0]);
  assert.deepEqual(await send("/v1/sessions/s/calls/c/outcome", refusal), [1, 1]);
  await Promise.all(Array.from({ length: 101 }, () => send("/v1/sessions", refusal)));
  assert.deepEqual(await send("/", {}), [100]);
  for (const count of [100, 2, 0]) {
    assert.deepEqual(await send("/", { headers: { [HEADER]: String(count) } }), [count]);
  }
});
