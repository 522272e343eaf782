/** The client switches to the leader, and only if it can reach it. */

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { Connections } from "../src/connections.js";
import { Transport } from "../src/transport.js";

/** Returns a function that sends a request and returns the host that answered it. */
function client(t: TestContext, isLeaderReachable: boolean) {
  t.mock.method(Math, "random", () => 0);
  const probed: string[] = [];
  const fetch = async (url: string | URL | Request) => {
    const { host, pathname } = new URL(String(url));
    if (pathname.startsWith("/problems/")) probed.push(host);
    if (host === "leader" && !isLeaderReachable) await new Promise(() => {});
    const headers = host === "leader" ? undefined : { "haltgate-not-leader": "1" };
    return Response.json({ host }, { headers });
  };
  const endpoints = ["https://follower-1", "https://follower-2", "https://leader"];
  const transport = new Transport(new Connections({ endpoints, apiKey: "hg_test", fetch }), 20_000);
  const send = () => transport.send({ method: "GET", path: "/v1/test" }, (body) => body.host);
  return { send, probed };
}

test("the client switches to the leader", async (t) => {
  const { send, probed } = client(t, true);
  const hosts = new Set();
  for (let count = 0; count < 100; count++) hosts.add(await send());
  assert.deepEqual([...hosts], ["follower-1", "leader"]);
  assert.deepEqual(probed, ["follower-2", "leader"]);
});

test("the client stays on a follower if the leader does not respond", async (t) => {
  const { send, probed } = client(t, false);
  for (let count = 0; count < 100; count++) assert.equal(await send(), "follower-1");
  assert.ok(probed.includes("leader"));
});
