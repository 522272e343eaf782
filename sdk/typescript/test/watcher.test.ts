/** Tests of the event stream that watches for halts. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Connections } from "../src/connections.js";
import { Transport } from "../src/transport.js";
import { EventStream } from "../src/watcher.js";

test("a poll delivers a halt if the stream cannot connect", { timeout: 30_000 }, async (t) => {
  const connections = new Connections({ endpoints: "https://a", apiKey: "key", fetch });
  // The stream fails before its request is sent, as it does if the connection is refused.
  connections.fetch = async (_endpoint, { path }) => {
    if (path !== "/v1/events/poll") throw new Error("connection refused");
    return Response.json({ events: [{ event: "halt", data: { session: "s", reason: "drill" } }] });
  };
  const events = new EventStream(new Transport(connections, 60_000));
  t.after(() => events.close());

  const listener = { setHalted(_reason?: string) {}, abortCall() {} };
  const halted = new Promise((resolve) => (listener.setHalted = resolve));
  const watcher = events.watch("s", listener);
  assert.equal(await halted, "drill");
  // This also keeps the listener from being garbage collected during the test.
  assert.equal(watcher.listener, listener);
});
