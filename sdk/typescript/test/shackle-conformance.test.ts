/**
 * The SDK's part of `docs/reference/shackle-conformance.md`. The Python SDK's
 * `test_shackle_conformance.py` describes the shared cases.
 */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";
import type { Denied } from "../src/errors.js";
import { FakeNode, mustNotRun, reply, verdict } from "./support/fake-node.js";

const CASES: { name: string; body?: string; fields?: object; expected?: string[] }[] = JSON.parse(
  readFileSync(new URL("../../../tests/data/verdicts/cases.json", import.meta.url), "utf8"),
);

describe("only a valid ALLOW runs the tool", { concurrency: true }, () => {
  for (const { name, body, fields, expected } of CASES) {
    test(name, async (t) => {
      const node = await FakeNode.start(t);
      node.on.calls = (request, response) =>
        node.received("calls").length > 1 && !expected
          ? reply(response, verdict(request, { verdict: "DENY", reason: "second_attempt" }))
          : reply(response, body ?? verdict(request, fields));
      let hasRun = false;
      const received = await node
        .client()
        .session()
        .call("pay", {}, (call) => {
          hasRun = true;
          return call.verdict;
        })
        .catch((denial: Denied) => denial.verdict);
      assert.deepEqual(
        [received?.verdict, received?.reason],
        expected ?? ["DENY", "second_attempt"],
      );
      assert.equal(hasRun, received?.verdict === "ALLOW");
    });
  }
});

test("a tool does not run without a node", async (t) => {
  const node = await FakeNode.start(t);
  const session = node.client({ endpoints: "unix:///nonexistent", timeoutMs: 200 }).session();
  await assert.rejects(session.guard("pay", mustNotRun)(), { reason: "daemon_unavailable" });
});

test("an estimator error stops the call", async (t) => {
  const node = await FakeNode.start(t);
  const pay = node
    .client()
    .session()
    .guard("pay", mustNotRun, { estimate: () => BigInt("free") });
  await assert.rejects(pay(), SyntaxError);
  assert.deepEqual(node.received("calls"), []);
});

test("an invalid estimate stops the call", async (t) => {
  const node = await FakeNode.start(t);
  const session = node.client().session();
  for (const cost of [null, true, "free", "-0.5", -1n, NaN, Infinity, undefined]) {
    const pay = session.guard("pay", mustNotRun, { estimate: () => cost as string });
    await assert.rejects(pay(), /estimate/, String(cost));
  }
  assert.deepEqual(node.received("calls"), []);
});

test("the tool receives the evaluated copy of a custom container", async (t) => {
  const node = await FakeNode.start(t);
  let reads = 0;
  const items = Object.defineProperty([0], 0, { get: () => ++reads });
  const echo = node
    .client()
    .session()
    .guard("echo", (params: { items: number[] }) => params);
  assert.deepEqual(await echo({ items }), node.received("calls")[0]!.body.params);
});

test("a wrapper has no property that exposes the function", async (t) => {
  const pay = (await FakeNode.start(t)).client().session().guard("pay", mustNotRun);
  assert.ok(Reflect.ownKeys(pay).every((key) => Reflect.get(pay, key) !== mustNotRun));
});
