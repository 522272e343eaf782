/** Clients whose JWT is in a file that changes. */

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, beforeEach, test } from "node:test";
import { ApiKey } from "../src/api-key.js";
import { Haltgate } from "../src/client.js";
import { init } from "../src/local/init.js";
import { FakeNode, mustNotRun, reply, verdict } from "./support/fake-node.js";

const REJECTION = { code: "AUTHENTICATION_FAILED", detail: "no" };
const directory = mkdtempSync(join(tmpdir(), "haltgate-"));
const file = join(directory, "token");
const options = { apiKey: undefined, apiKeyFile: file };
const jwt = (claims: object) =>
  `eyJ.${Buffer.from(JSON.stringify(claims)).toString("base64url")}.x`;
beforeEach(() => writeFileSync(file, "old\n"));
after(() => rmSync(directory, { recursive: true }));

test("a rejected key is retried only if it changed", async (t) => {
  const node = await FakeNode.start(t);
  const keys: unknown[] = [];
  node.on.calls = (_, response) => {
    keys.push(response.req.headers.authorization);
    writeFileSync(file, "new");
    reply(response, REJECTION, 401);
  };
  const call = node.client(options).session().call("a", {}, mustNotRun);
  await assert.rejects(call, { reason: "AUTHENTICATION_FAILED" });
  assert.deepEqual(keys, ["Bearer old", "Bearer new"]);
});

for (const kind of ["events", "approvals", "outcome"]) {
  test(`a request for ${kind} survives a late rotation`, { timeout: 60_000 }, async (t) => {
    writeFileSync(file, jwt({ exp: 1 }));
    const node = await FakeNode.start(t);
    const approval = { id: "apr_1", expires_at: "2100-01-01T00:00:00Z" };
    let fields: object = { verdict: "HITL", approval };
    node.on.calls = (request, response) => reply(response, verdict(request, fields));
    node.on.outcome = (_, response) => reply(response, {});
    node.on.approvals = (_, response) => {
      fields = {};
      reply(response, { status: "approved" });
    };
    const accept = node.on[kind]!;
    const accepted = new Promise((resolve) => {
      node.on[kind] = (request, response) => {
        if (response.req.headers.authorization === "Bearer new")
          return resolve(accept(request, response));
        if (node.received(kind).length === 2) writeFileSync(file, "new");
        reply(response, REJECTION, 401);
      };
    });
    await using session = node.client(options).session();
    assert.equal(await session.call("a", {}, { wait: "1m" }, () => "ran"), "ran");
    await accepted;
  });
}

test("an unusable file is an error only at the start", () => {
  const key = new ApiKey(undefined, file);
  for (const damage of [() => writeFileSync(file, ""), () => rmSync(file)]) {
    damage();
    assert.equal(key.current(), "old");
    assert.throws(() => new Haltgate({ endpoints: "https://node", ...options }), /token/);
  }
});

test("the variable forbids local mode, and yields to a delegated key", async (t) => {
  const { env } = process;
  t.after(() => (process.env = env));
  process.env = { HALTGATE_API_KEY_FILE: file, HALTGATE_CERT: "operator.crt" };
  await assert.rejects(init(), /HALTGATE_API_KEY_FILE is set/);
  process.env.HALTGATE_URL = "https://node";
  const header = () => Haltgate.fromEnv().transport.connections.headers().authorization;
  assert.equal(header(), "Bearer old");
  process.env.HALTGATE_API_KEY = "hg_child";
  assert.equal(header(), "Bearer hg_child");
});
