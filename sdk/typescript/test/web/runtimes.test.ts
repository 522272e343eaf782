/** Uses the built package in `HALTGATE_WEB_TOOLS` as a client of a cluster on other runtimes. */

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFile, readFile, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:https";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import type { Readable } from "node:stream";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { build } from "esbuild";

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
  results.push(await request.catch((error) => error.reason));
  await haltgate.init({ budgetUsd: "1" });
  const url = process.env.MODEL_URL;
  const response = await fetch(new Request(url, { method: "POST", body }));
  results.push(response.url === url && (await response.json()).object);
  const original = fetch;
  globalThis.fetch = async (seen) => Response.json(seen === url);
  results.push(await (await fetch(url, { method: "POST", body })).json());
  results.push((await haltgate.currentSession().state()).budgetRemaining);
  const stalling = { method: "POST", body: body.replace("{", '{"stream":true,'), headers: { "x-reply": '{"fault":"stall"}' } };
  const { stream } = await haltgate.run(async () => ({ stream: await original(url, stalling) }));
  results.push(await stream.text().catch((error) => error.name));
}
console.log(JSON.stringify(results));
process.exit(0);
`;
const WORKER = `
import { Haltgate } from "haltgate";
import OpenAI from "${fileURLToPath(import.meta.resolve("openai"))}";

export default {
  async fetch(request) {
    const { baseURL, proxy, ...options } = await request.json();
    process.env.HALTGATE_PROXY_URL = proxy;
    const client = new Haltgate({ ...options, fetch, timeoutMs: 30_000 });
    const session = client.session({ budget: "1", limits: { allowed_tools: ["search"] } });
    const results = [
      await session.call("search", {}, { estimate: "0.25" }, () => "found"),
      await session.call("pay", {}, () => "paid").catch((error) => error.reason),
      await session.wrap(new OpenAI({ apiKey: "key", baseURL })).responses.create({ model: "gpt-4o" })
        .then((response) => response.output_text, (error) => error.reason ?? error.stack),
      (await session.state()).budgetRemaining,
    ];
    await session.end();
    return Response.json(results);
  },
};
`;
const WORKERD_CONFIG = `
using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [
    (name = "main", worker = (
      modules = [(name = "worker.js", esModule = embed "worker.js")],
      compatibilityDate = "2026-06-01",
      compatibilityFlags = ["nodejs_compat"],
    )),
    (name = "internet", network = (allow = ["local"], tlsOptions = (trustedCertificates = [embed "ca.crt"]))),
  ],
  sockets = [(name = "http", address = "127.0.0.1:0", service = "main")],
);
`;

describe("a client of a cluster", () => {
  const fixture = new Fixture({ input_tokens: 99_996, output_tokens: 1 });

  test("workerd: gets verdicts over TLS in each request", async (t) => {
    const cwd = fixture.directory;
    const stdin = { contents: WORKER, resolveDir: TOOLS };
    await build({
      stdin,
      bundle: true,
      format: "esm",
      platform: "node",
      outfile: join(cwd, "worker.js"),
    });
    await copyFile(fixture.setting("CA"), join(cwd, "ca.crt"));
    await writeFile(join(cwd, "config.capnp"), WORKERD_CONFIG);
    const args = ["serve", "config.capnp", "--control-fd=3"];
    const server = spawn(join(TOOLS, "node_modules/.bin/workerd"), args, {
      cwd,
      stdio: ["ignore", "ignore", "inherit", "pipe"],
    });
    t.after(() => void server.kill("SIGKILL"));
    const { value } = await (server.stdio[3] as Readable)[Symbol.asyncIterator]().next();
    for (const proxy of ["", await fixture.startProxy(t)]) {
      const body = JSON.stringify({
        endpoints: fixture.setting("URL"),
        apiKey: fixture.cluster.apiKey,
        baseURL: `${fixture.url}/v1`,
        proxy,
      });
      const rest = proxy ? ["A good name.", "0.50"] : ["proxy_unavailable", "0.75"];
      const response = await fetch(`http://127.0.0.1:${JSON.parse(value).port}`, {
        method: "POST",
        body,
      });
      assert.deepEqual(await response.json(), ["found", "escalation:tool_not_allowed", ...rest]);
    }
  });

  for (const [runtime, ...args] of [["bun"], ["deno", "run", "--allow-all"]]) {
    test(`${runtime}: gets verdicts over TLS, and only from a node that it trusts`, async (t) => {
      const file = join(TOOLS, `${runtime}.mjs`);
      t.after(() => rm(file));
      const run = async (program: string, ca?: string, url = fixture.setting("URL")) => {
        await writeFile(file, program);
        const env = {
          PATH: process.env.PATH,
          HOME: fixture.directory,
          DENO_NO_UPDATE_CHECK: "1",
          HALTGATE_URL: url,
          HALTGATE_API_KEY: fixture.cluster.apiKey,
          HALTGATE_CA: ca,
          HALTGATE_BIN: process.env.HALTGATE_BIN,
          MODEL_URL: `${fixture.url.replace("127.0.0.1", "localhost")}/v1/chat/completions`,
          // Haltgate's own proxy must be reached directly.
          HTTP_PROXY: "http://127.0.0.1:2",
          NO_PROXY: "localhost",
        };
        const path = join(TOOLS, "node_modules/.bin", runtime!);
        return JSON.parse((await promisify(execFile)(path, [...args, file], { env })).stdout);
      };
      const expected = [
        "found",
        "escalation:tool_not_allowed",
        "0.75",
        "escalation:model_not_allowed",
        "chat.completion",
        true,
        "0.75",
        "RunStopped",
      ];
      assert.deepEqual(await run(PROGRAM, fixture.setting("CA")), expected);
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
