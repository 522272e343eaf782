/** Certificates and forward proxies. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { createServer as createProxy } from "node:http";
import { createServer } from "node:https";
import { type AddressInfo, connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { after, test, type TestContext } from "node:test";
import { FakeNode, mustNotRun } from "./support/fake-node.js";

const directory = mkdtempSync(join(tmpdir(), "haltgate-"));
after(() => rmSync(directory, { recursive: true }));
for (const name of Object.keys(process.env)) if (/_proxy$/i.test(name)) delete process.env[name];

/** Serves a fake node over TLS, with a self-signed certificate for the SPIFFE path `identity`. */
async function serve(t: TestContext, identity: string) {
  const ca = join(mkdtempSync(join(directory, "node-")), "crt");
  const names = `subjectAltName=DNS:localhost,IP:127.0.0.1,URI:spiffe://test/${identity}`;
  const args = ["req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=test"];
  execFileSync("openssl", [...args, "-addext", names, "-out", ca, "-keyout", `${ca}.key`], {
    stdio: "pipe",
  });
  const node = await FakeNode.start(t);
  const credentials = { cert: readFileSync(ca), key: readFileSync(`${ca}.key`) };
  const hellos: { servername: string; protocols: string[] }[] = [];
  const ALPNCallback = (hello: (typeof hellos)[number]) => {
    hellos.push(hello);
    return "http/1.1";
  };
  const server = createServer(
    { ...credentials, ALPNCallback },
    (...args) => void node.handle(...args),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const { port } = server.address() as AddressInfo;
  return { node, ca, port, hellos, endpoints: `https://127.0.0.1:${port}` };
}

test("a server with an agent's certificate receives no request", async (t) => {
  const { node, ca, endpoints } = await serve(t, "org/acme/agent/node");
  const session = node.client({ endpoints, ca, timeoutMs: 8000 }).session();
  await assert.rejects(session.call("pay", {}, mustNotRun), /not a Haltgate node/);
  assert.deepEqual(node.requests, []);
});

test("an untrusted server is refused until the CA file is replaced", async (t) => {
  const { node, ca, endpoints } = await serve(t, "node/1");
  const other = await serve(t, "node/2");
  const session = node.client({ endpoints, ca: other.ca, timeoutMs: 8000 }).session();
  await assert.rejects(session.call("pay", {}, mustNotRun), /HALTGATE_CA/);
  copyFileSync(ca, other.ca);
  while (!(await session.open().catch(() => false)));
  assert.equal(await session.call("pay", {}, () => "ran"), "ran");
});

/** Starts a proxy and sets `HTTPS_PROXY`. Returns the set in which it records its targets. */
async function useProxy(t: TestContext) {
  const tunnels = new Set<string>();
  const proxy = createProxy().on("connect", (request, socket) => {
    tunnels.add(request.url!);
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    pipeline(socket, connect(Number(request.url!.split(":")[1]), "127.0.0.1"), socket, () => {});
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  process.env.HTTPS_PROXY = `http://127.0.0.1:${(proxy.address() as AddressInfo).port}`;
  t.after(() => {
    delete process.env.HTTPS_PROXY;
    proxy.close();
  });
  return tunnels;
}

for (const route of ["direct", "proxied"]) {
  test(`a ${route} handshake has the server name and asks for interim responses`, async (t) => {
    const tunnels = route === "proxied" ? await useProxy(t) : undefined;
    const { node, ca, port, hellos } = await serve(t, "node/1");
    const client = node.client({ endpoints: `https://localhost:${port}`, ca });
    await client.session().call("pay", {}, () => {});
    assert.deepEqual(hellos[0], {
      servername: "localhost",
      protocols: ["http/1.1", "haltgate-progress"],
    });
    if (tunnels) assert.deepEqual([...tunnels], [`localhost:${port}`]);
  });
}

test("the client connects through HTTPS_PROXY, and still checks the identity", async (t) => {
  const tunnels = await useProxy(t);
  const { node, ca, endpoints, port } = await serve(t, "node/1");
  await node
    .client({ endpoints, ca })
    .session()
    .call("pay", {}, () => {});
  assert.deepEqual([...tunnels], [`127.0.0.1:${port}`]);

  const agent = await serve(t, "org/acme/agent/bot");
  const client = agent.node.client({ endpoints: agent.endpoints, ca: agent.ca, timeoutMs: 8000 });
  await assert.rejects(client.session().call("pay", {}, mustNotRun), /not a Haltgate node/);
});
