/** Uses the built package in `HALTGATE_WEB_TOOLS` as a client of a cluster on other runtimes. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { readFile, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:https";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { describe, test } from "node:test";
import { promisify } from "node:util";

import { Fixture } from "../model-fixture.js";

const TOOLS = process.env.HALTGATE_WEB_TOOLS!;
const PROGRAM = `
import * as haltgate from "haltgate";

const client = haltgate.Haltgate.fromEnv({ timeoutMs: 30_000 });
const session = client.session({ budget: "1", limits: { allowed_tools: ["search"] } });
const search = session.call("search", {}, { estimate: "0.25" }, () => "found");
const results = [await search.catch((error) => error.reason)];
if (results[0] === "found") {
  results.push(await session.call("pay", {}, () => "paid").catch((error) => error.reason));
  results.push((await session.state()).budgetRemaining);
  await haltgate.init({ allowedModels: [] });
  const body = JSON.stringify({ model: "gpt-4o", messages: [] });
  const request = fetch("http://127.0.0.1:2/v1/chat/completions", { method: "POST", body });
  results.push(await request.catch((error) => error instanceof haltgate.Denied));
}
console.log(JSON.stringify(results));
process.exit(0);
`;

describe("a client of a cluster", () => {
  const fixture = new Fixture();

  for (const [runtime, ...args] of [["bun"], ["deno", "run", "--allow-all"]]) {
    test(`${runtime}: gets verdicts over TLS, and only from a node that it trusts`, async (t) => {
      const file = join(TOOLS, `${runtime}.mjs`);
      t.after(() => rm(file));
      const script = await readFile(join(fixture.cluster["directory"], "agent-env"), "utf8");
      const setting = (name: string) => new RegExp(`${name}='?([^'\\n]*)`).exec(script)![1];
      const run = async (program: string, ca?: string, url = setting("HALTGATE_URL")) => {
        await writeFile(file, program);
        const env = {
          PATH: process.env.PATH,
          HOME: fixture.directory,
          DENO_NO_UPDATE_CHECK: "1",
          HALTGATE_URL: url,
          HALTGATE_API_KEY: fixture.cluster.apiKey,
          HALTGATE_CA: ca,
        };
        const path = join(TOOLS, "node_modules/.bin", runtime!);
        return JSON.parse((await promisify(execFile)(path, [...args, file], { env })).stdout);
      };
      const expected = ["found", "escalation:tool_not_allowed", "0.75", true];
      assert.deepEqual(await run(PROGRAM, setting("HALTGATE_CA")), expected);
      const impatient = PROGRAM.replace("30_000", "2000");
      assert.deepEqual(await run(impatient), ["daemon_unavailable"]);

      // This server has a trusted certificate, but it is that of an agent.
      const names = "subjectAltName=IP:127.0.0.1,URI:spiffe://test/org/acme/agent/bot";
      const [key, cert] = [
        join(fixture.directory, "agent.key"),
        join(fixture.directory, "agent.crt"),
      ];
      const request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bot";
      const leaf = ["-addext", names, "-addext", "basicConstraints=critical,CA:FALSE"];
      const files = ["-keyout", key, "-out", cert];
      await promisify(execFile)("openssl", [...request.split(" "), ...leaf, ...files]);
      const onRequest = t.mock.fn();
      const server = createServer(
        { key: await readFile(key), cert: await readFile(cert) },
        onRequest,
      );
      await once(server.listen(0, "127.0.0.1"), "listening");
      t.after(() => server.close().closeAllConnections());
      const url = `https://127.0.0.1:${(server.address() as AddressInfo).port}`;
      const [message] = await run(impatient.replace("error.reason", "error.message"), cert, url);
      assert.match(message, /not a Haltgate node/);
      assert.equal(onRequest.mock.callCount(), 0);
    });
  }
});
