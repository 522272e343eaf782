/** The client against the executable in `HALTGATE_BIN`. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { after, before, test } from "node:test";
import { currentCall } from "../src/call.js";
import { Haltgate } from "../src/client.js";
import { ApprovalPending, RunStopped } from "../src/errors.js";
import type { Proposal } from "../src/proposal.js";
import type { SessionOptions } from "../src/session.js";
import { Cluster, EDIT_NOTE, GUARD } from "./conformance/cluster.js";
import { mustNotRun } from "./support/fake-node.js";

const timeoutMs = 20_000;
let cluster: Cluster;
let client: Haltgate;

before(async () => {
  cluster = await Cluster.start(process.env.HALTGATE_BIN ?? "haltgate");
  client = new Haltgate({
    endpoints: `unix://${cluster.socket}`,
    apiKey: cluster.apiKey,
    timeoutMs,
  });
});
after(async () => {
  await client.close(timeoutMs);
  await cluster.stop();
});

/** Returns a session in which the tool `gated` needs approval, and gets `decision`. */
function decidedSession(decision: "approve" | "reject" | object, options: SessionOptions = {}) {
  const onApproval = ({ id }: { id: string }) => cluster.decide(id, decision);
  return client.session({ guard: GUARD, wait: "2m", onApproval, ...options });
}

test("a changed call does not cancel the approval of the original", async () => {
  const run = async (amount: number) => {
    const endpoints = `unix://${cluster.socket}`;
    await using agent = new Haltgate({ endpoints, apiKey: cluster.apiKey, timeoutMs });
    await using session = agent.session({ key: "changed-call", guard: GUARD });
    return await session.ask("gated", { amount }, { id: "a" });
  };
  await cluster.decide((await run(1)).approval!.id, "approve");
  await assert.rejects(run(2), { reason: "REQUEST_CONFLICT" });
  assert.equal((await run(1)).allowed, true);
});

test("a client fails over to a node that it reaches over TLS", async () => {
  const script = readFileSync(join(dirname(cluster.socket), "agent-env"), "utf8");
  const setting = (name: string) => new RegExp(`${name}='?([^'\\s]*)`).exec(script)![1]!;
  const endpoints = ["https://127.0.0.1:2", setting("HALTGATE_URL"), "unix:///missing"];
  const options = { endpoints, apiKey: cluster.apiKey, ca: setting("HALTGATE_CA"), timeoutMs };
  await using secure = new Haltgate(options);
  await using session = secure.session();
  assert.equal(
    await session.call("search", { query: "raft" }, ({ params }) => params.query),
    "raft",
  );
});

test("reported costs replace estimates, and the budget stops an overspend", async () => {
  await using session = client.session({ budget: "1.00" });
  const pay = (n: number) =>
    session.call("pay", { n }, { estimate: "0.60" }, (call) => call.done({ cost: "0.30" }));
  await pay(1);
  await pay(2);
  await assert.rejects(pay(3), { reason: "budget_overrun" });
  assert.equal((await session.ask("pay", {}, { dryRun: true })).budgetRemaining, "0.40");
});

test("a proposal cites earlier calls as evidence, and can raise the blast radius", async () => {
  const rules = [
    { id: "thin", tools: ["deploy"], given: { evidence_below: 2 } },
    { id: "wide", given: { blast_radius_at_least: "critical" } },
  ];
  await using session = client.session({ limits: { rules } });
  const build = await session.begin("build", {});
  build.done();
  await session.call("run_tests", {}, { id: "tests" }, () => "passed");
  const reason = async (proposal: Proposal) =>
    (await session.ask("deploy", {}, { proposal })).reason;
  assert.equal(await reason({ evidence: [build, "tests"] }), "within_thresholds");
  assert.equal(await reason({ evidence: [build, build.verdict] }), "policy:thin");
  const evidence = [build.verdict, "tests"];
  assert.equal(await reason({ evidence, blastRadius: "critical" }), "policy:wide");
});

test("repeats stop the run only if their results are the same", async () => {
  await using progressing = client.session();
  for (let page = 0; page < 6; page++) await progressing.call("next", {}, () => ({ page }));
  await using looping = client.session();
  for (let page = 0; page < 4; page++) await looping.call("next", {}, () => ({ page: 0 }));
  await assert.rejects(looping.call("next", {}, mustNotRun), /repeat/);
  await assert.rejects(looping.call("other", {}, mustNotRun), RunStopped);
});

test("concurrent calls with one ID are allowed once", async () => {
  let runs = 0;
  const sessions = Array.from({ length: 10 }, () => client.session({ key: "once" }));
  const results = await Promise.allSettled(
    sessions.map((session) => session.begin("pay", {}, { id: "a/b?#" }).then(() => runs++)),
  );
  const reasons = results.flatMap((result) => ("reason" in result ? [result.reason.reason] : []));
  assert.deepEqual([runs, reasons], [1, Array(9).fill("already_allowed")]);
});

test("a session serves more concurrent calls than it has connections", async () => {
  await using session = client.session({ guard: GUARD });
  const numbers = Array.from({ length: 50 }, (_, n) => n);
  const echo = session.guard("echo", (n: number) => n);
  assert.deepEqual(await Promise.all(numbers.map((n) => echo(n))), numbers);
});

test("a call waits for its approver's decision", async () => {
  assert.equal(await decidedSession("approve").call("gated", {}, () => "ran"), "ran");
  await assert.rejects(decidedSession("reject").call("gated", {}, mustNotRun), { name: "Denied" });
});

test("a tool runs with the approver's edit, and is charged its estimate", async () => {
  const session = decidedSession({ amount: 2 }, { budget: "10" });
  const pay = session.guard("gated", (amount: number) => [amount, currentCall()?.edit?.note], {
    names: ["amount"],
    estimate: (amount) => `${amount}`,
  });
  assert.deepEqual(await pay(5), [2, EDIT_NOTE]);
  assert.equal((await session.ask("pay", {}, { dryRun: true })).budgetRemaining, "8.00");
});

test("an edit that the tool cannot receive denies the call", async () => {
  const call = decidedSession({ amount: "all" }).call("gated", { amount: 5 }, mustNotRun);
  await assert.rejects(call, { reason: "invalid_edit" });
  const guarded = decidedSession({}).guard("gated", mustNotRun as (amount: number) => void, {
    names: ["amount"],
  });
  await assert.rejects(guarded(5), /amount was removed/);
});

test("a later run resumes a call that was waiting for approval", async () => {
  const run = async () => {
    await using session = client.session({ key: "resumed", guard: GUARD });
    return await session.call("gated", {}, { id: "refund-1" }, () => "ran");
  };
  const pending = await run().catch((error: unknown) => error);
  assert.ok(pending instanceof ApprovalPending);
  await cluster.decide(pending.verdict!.approval!.id, "approve");
  assert.equal(await run(), "ran");
});

test("a key that is reused while its session ends gets a new session", async () => {
  const first = await client.session({ key: "reused" }).open();
  void first.end();
  const second = await client.session({ key: "reused" }).open();
  assert.notEqual(second.id, first.id);
});

test("the kill switch aborts a running tool and denies the next call", async () => {
  await using session = client.session();
  const waiting = await session.begin("later", {});
  await waiting.reconfirm();
  const crawl = session.call("crawl", {}, async ({ signal }) => {
    await Promise.all([once(signal, "abort"), cluster.halt(session.id)]);
    signal.throwIfAborted();
  });
  await assert.rejects(crawl, { name: "RunStopped", reason: "run_halted:session" });
  await assert.rejects(waiting.reconfirm(), RunStopped);
  await assert.rejects(session.call("search", {}, mustNotRun), RunStopped);
});

test("a worker is limited to its delegation, whose unspent budget returns", async () => {
  await using parent = client.session({ budget: "1.00" });
  {
    await using child = await parent.delegate({ tools: ["search"], budget: "0.50", ttl: "10m" });
    await assert.rejects(parent.delegate({ budget: "0.51" }), /budget: cannot delegate/);
    const endpoints = `unix://${cluster.socket}`;
    await using worker = new Haltgate({ endpoints, apiKey: child.credential, timeoutMs });
    const session = worker.session();
    await session.call("search", {}, { estimate: "0.10" }, () => {});
    assert.equal(session.id, child.id);
    await assert.rejects(child.call("pay", {}, mustNotRun), /tool_not_allowed/);
  }
  assert.equal((await parent.state()).budgetRemaining, "0.90");
});

test("a restarted worker runs a call once", async () => {
  const pay = async (tool: () => void) => {
    await using parent = client.session();
    await using child = await parent.delegate();
    const endpoints = `unix://${cluster.socket}`;
    await using worker = new Haltgate({ endpoints, apiKey: child.credential, timeoutMs });
    await worker.session({ key: "payer" }).call("pay", {}, { id: "order-7" }, tool);
  };
  await pay(() => {});
  await assert.rejects(pay(mustNotRun), { reason: "policy_violation:duplicate_nonce" });
});

test("an abort cancels one call, whose outcome must then be reconciled", async () => {
  const file = join(dirname(cluster.socket), "payments.toml");
  writeFileSync(file, 'access.agents = ["*"]\ncalls.unresolved = "block"');
  await cluster.cli("admin", "guard", "set", "org/acme/guard/payments", file);
  await using session = client.session({ guard: "payments" });
  const operate = (command: string, ...args: string[]) =>
    cluster.cli("admin", "session", command, session.id, ...args, "--reason=test");
  const other = await session.begin("mail", {});
  const payment = session.call("pay", {}, async ({ signal }) => {
    await Promise.all([once(signal, "abort"), operate("abort", "2")]);
    signal.throwIfAborted();
  });
  await assert.rejects(payment, { name: "Denied", reason: "call_aborted" });
  assert.equal(other.signal.aborted, false);
  other.done();
  await assert.rejects(session.call("pay", {}, mustNotRun), { reason: "unresolved_execution" });
  await operate("reconcile", "2", "--outcome=failed");
  await session.call("pay", {}, (call) => call.unknown());
  await assert.rejects(session.call("mail", {}, mustNotRun), { reason: "unresolved_execution" });
});

test("a ticket is redeemed once, and only for its tool and parameters", async () => {
  const file = join(dirname(cluster.socket), "tickets.toml");
  writeFileSync(file, 'access.agents = ["*"]\ncalls.ticket_ttl_seconds = 300');
  await cluster.cli("admin", "guard", "set", "org/acme/guard/tickets", file);
  // An export waits until the node has registered the key with which it also signs tickets.
  await cluster.cli("admin", "audit", "export", `--to=${file}.jsonl`);
  await using session = client.session({ guard: "tickets" });
  const numbers = [1, -0, 0.5, 1e-4, -1.5e-5, 1e-7, 1e-10, 1.5e16, 1e21, 10n ** 30n];
  const params = { "\u{1f600}": "\n\x1f\x7f", "\uff5e": { 9: null, 10: new Date(0) }, numbers };
  const { ticket } = await session.ask("pay", params);
  const mismatch = { name: "Denied", reason: "ticket_mismatch" };
  await assert.rejects(client.redeem(ticket, "wipe", params), mismatch);
  await assert.rejects(client.redeem(ticket, "pay", { ...params, all: true }), mismatch);
  for (const malformed of [undefined, "not Base64", ticket!.slice(0, 60)]) {
    await assert.rejects(client.redeem(malformed, "pay", params), mismatch);
  }
  await client.redeem(ticket, "pay", params);
  await assert.rejects(client.redeem(ticket, "pay", params), /delegation:ticket_redeemed/);
});
