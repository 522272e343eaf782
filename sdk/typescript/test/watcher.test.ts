/** Tests of the event stream that watches for halts. */

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { Connections } from "../src/connections.js";
import { resolvesWithin, Transport } from "../src/transport.js";
import { EventStream } from "../src/watcher.js";

const HALT = { events: [{ event: "halt", data: { session: "s", reason: "drill" } }] };

/** Watches a session through `send`, and waits for its halt. */
async function expectHalt(t: TestContext, send: Connections["fetch"]): Promise<void> {
  const connections = new Connections({ endpoints: "https://a", apiKey: "key", fetch });
  connections.fetch = send;
  const events = new EventStream(new Transport(connections, 60_000));
  t.after(() => events.close());

  const listener = { setHalted(_reason?: string) {}, abortCall() {} };
  const halted = new Promise((resolve) => (listener.setHalted = resolve));
  const watcher = events.watch("s", listener);
  assert.ok(await resolvesWithin(halted, 60_000));
  assert.equal(await halted, "drill");
  // This also keeps the listener from being garbage collected during the test.
  assert.equal(watcher.listener, listener);
}

test("a poll delivers a halt if the stream cannot connect", async (t) => {
  // The stream fails before its request is sent, as it does if the connection is refused.
  await expectHalt(t, async (_endpoint, { path }) => {
    if (path !== "/v1/events/poll") throw new Error("connection refused");
    return Response.json(HALT);
  });
});

test("a failed poll is repeated while the stream is buffered", async (t) => {
  let polls = 0;
  await expectHalt(t, async (_endpoint, { path }, _signal, onSend) => {
    onSend?.();
    if (path !== "/v1/events/poll") return new Promise<never>(() => {});
    return ++polls === 1 ? Response.json({}, { status: 400 }) : Response.json(HALT);
  });
});
