/** Tests that the redirect to the proxy respects a client's mocks, wrappers, proxy and CA. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import { type AddressInfo, connect, type Server } from "node:net";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { text } from "node:stream/consumers";
import { after, before, describe, test } from "node:test";
import tls from "node:tls";
import { inspect } from "node:util";

import * as haltgate from "../src/index.js";

import OpenAI from "openai";
import undici, { Agent, MockAgent, Pool, ProxyAgent } from "undici";
import undici6 from "undici6";

import { PATH_SETS, PROVIDERS } from "../src/models/provider-data.js";
import { findTarget } from "../src/models/target.js";
import { Fixture } from "./model-fixture.js";

const PATH = "/v1/chat/completions";
const CHAT = { model: "gpt-4o", messages: [] };
const POST = { method: "POST", body: JSON.stringify(CHAT) };
const ANSWER = { choices: [], usage: { prompt_tokens: 10, completion_tokens: 1 } };

describe("a model request", () => {
  const fixture = new Fixture();
  const [received, tunnels] = [[], []] as [http.IncomingHttpHeaders[], unknown[]];
  const servers: Server[] = [];
  let [ca, caFile, origin, proxy] = ["", "", "", ""];
  const listen = async (server: Server) => {
    servers.push(server);
    await once(server.listen(0, "127.0.0.1"), "listening");
    return (server.address() as AddressInfo).port;
  };
  before(async () => {
    caFile = join(fixture.directory, "provider.crt");
    const command = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=provider
      -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE`;
    const files = ["-out", caFile, "-keyout", `${caFile}.key`];
    execFileSync("openssl", [...command.split(/\s+/), ...files], { stdio: "pipe" });
    ca = readFileSync(caFile, "utf8");
    const port = await listen(
      https.createServer(
        { cert: ca, key: readFileSync(`${caFile}.key`) },
        async (request, response) => {
          await text(request);
          received.push(request.headers);
          response
            .writeHead(200, { connection: "close", "content-type": "application/json" })
            .end(JSON.stringify(ANSWER));
        },
      ),
    );
    const tunnel = http.createServer().on("connect", (request, socket) => {
      tunnels.push(atob(request.headers["proxy-authorization"]?.slice("Basic ".length) ?? ""));
      socket.write("HTTP/1.1 200 OK\r\n\r\n");
      pipeline(socket, connect(port, "127.0.0.1"), socket, () => {});
    });
    [origin, proxy] = [`https://127.0.0.1:${port}`, `http://127.0.0.1:${await listen(tunnel)}`];
    await haltgate.init({ providers: { [origin]: "openai" } });
  });
  after(async () => {
    await haltgate.shutdown();
    for (const server of servers) server.close();
  });

  const post = (dispatcher?: unknown, init: object = POST) =>
    fetch(origin + PATH, { ...init, dispatcher } as RequestInit);
  const request = async (options: https.RequestOptions, url = origin + PATH) => {
    const sent = (url.startsWith("https") ? https : http).request(url, {
      ...options,
      method: "POST",
    });
    return text((await once(sent.end(POST.body), "response"))[0]);
  };
  const ask = (fetch: any, session = haltgate.currentSession(), fetchOptions = {}) =>
    session
      .wrap(new OpenAI({ apiKey: "key", baseURL: `${origin}/v1`, fetch, fetchOptions }))
      .chat.completions.create(CHAT);
  /** Returns how many requests the provider has received, and how many were counted. */
  const count = (send: () => Promise<unknown>) =>
    haltgate.run(async (session) => {
      received.length = tunnels.length = 0;
      await send();
      assert.doesNotMatch(inspect(received), /x-haltgate/);
      return [received.length, (await session.state()).calls];
    });
  const trusting = () => new Agent({ connect: { ca } });
  const token = `Basic ${btoa("ada:p@:%")}`;

  for (const [name, send] of Object.entries({
    "an Agent": () => post(trusting()),
    "an Agent with an interceptor": () => post(trusting().compose(undici.interceptors.retry())),
    "a RetryAgent": () => post(new undici.RetryAgent(trusting())),
    "a MockAgent that passes it on": () => post(new MockAgent({ connect: { ca } })),
    "a client's own fetch": () =>
      ask((url: string, init: object) => undici.fetch(url, { ...init, dispatcher: trusting() })),
    "an older undici, whose fetch is given a Content-Length": () =>
      ask(
        (url: string, init: any) => {
          const headers = [...init.headers, ["content-length", String(init.body.length)]];
          return undici6.fetch(url, { ...init, headers });
        },
        haltgate.currentSession(),
        { dispatcher: new undici6.Agent({ connect: { ca } }) },
      ),
    "an https.Agent": () => request({ agent: new https.Agent({ ca }) }),
    "an https.Agent whose proxy does not apply": () => {
      const proxyEnv = { https_proxy: "http://127.0.0.1:1", no_proxy: "127.0.0.1" };
      return request({ agent: new https.Agent({ ca, proxyEnv }) });
    },
  })) {
    test(`keeps the CA of ${name}`, async () => assert.deepEqual(await count(send), [1, 1]));
  }

  for (const [name, send] of Object.entries({
    "a ProxyAgent": () => post(new ProxyAgent({ uri: proxy, token, requestTls: { ca } })),
    "an EnvHttpProxyAgent": () =>
      post(
        new undici.EnvHttpProxyAgent({ httpsProxy: proxy, noProxy: "", token, requestTls: { ca } }),
      ),
    "the option proxyEnv": () => {
      const proxyEnv = { https_proxy: proxy.replace("//", "//ada:p%40%3A%25@") };
      return request({ agent: new https.Agent({ ca, proxyEnv }) });
    },
    "node:http": () =>
      request({ ca, path: origin + PATH, headers: { "proxy-authorization": token } }, proxy),
  })) {
    test(`keeps the HTTP proxy of ${name}`, async () => {
      assert.deepEqual([await count(send), tunnels], [[1, 1], ["ada:p@:%"]]);
    });
  }

  for (const [name, send] of Object.entries({
    "option cert": () => post(new Agent({ connect: { ca, cert: ca } })),
    "option pfx": () => request({ agent: new https.Agent({ pfx: "x" }) }),
    "option connect": () => post(new Agent({ connect: undici.buildConnector({ ca }) })),
    "option createConnection": () =>
      request({ agent: Object.assign(new https.Agent(), { createConnection() {} }) }),
    "header proxy-authorization": () => post(new ProxyAgent({ uri: proxy, token: "Bearer x" })),
    "custom agent": () =>
      ask((_: string, init: any) =>
        request({
          headers: Object.fromEntries(init.headers),
          createConnection: () => tls.connect(Number(new URL(origin).port), "127.0.0.1", { ca }),
        }),
      ),
    dispatcher: () => post(new Pool(origin, { connect: { ca } })),
  })) {
    test(`is refused because of its ${name}`, async () => {
      const error = { reason: "not_metered", message: new RegExp(name) };
      assert.deepEqual(await count(() => assert.rejects(send, error)), [0, 0]);
    });
  }

  test("needs a trusted provider, for example with NODE_EXTRA_CA_CERTS", async () => {
    await assert.rejects(post(), (error: Error) => /NODE_EXTRA_CA_CERTS/.test(`${error.cause}`));
    const output = await fixture.runProgram(`
      import { init } from "${import.meta.resolve("../src/index.ts")}";
      process.env.NODE_EXTRA_CA_CERTS = "${caFile}";
      await init();
      console.log((await fetch("${origin + PATH}", ${JSON.stringify(POST)})).status);`);
    assert.equal(output, "200\n");
  });

  test("is sent with a warning by the package undici over HTTP/2", async (t) => {
    const { mock } = t.mock.method(console, "warn", () => {});
    const key = readFileSync(`${caFile}.key`);
    const server = http2.createSecureServer({ cert: ca, key }, (_, reply) => reply.end("answer"));
    const url = `https://127.0.0.1:${await listen(server)}${PATH}`;
    const [dispatcher, headers] = [trusting(), { "x-stainless-lang": "js" }];
    t.after(() => dispatcher.destroy());

    const response = await undici.fetch(url, { ...POST, headers, dispatcher });

    assert.equal(await response.text(), "answer");
    assert.match(String(mock.calls[0]?.arguments), /NOT metered/);
  });

  test("counts against the budget of an enclosing run, even with its own agent", async () => {
    const program = `
      import https from "node:https";
      import { init } from "${import.meta.resolve("../src/index.ts")}";
      import { Agent } from "undici";
      for (const name of ["HALTGATE_URL", "HALTGATE_API_KEY"]) delete process.env[name];
      await init({ budgetUsd: "5" });
      const [url, post] = ["https://api.openai.com${PATH}", ${JSON.stringify(POST)}];
      const print = (error) => console.log(error.reason ?? error);
      await fetch(url, { ...post, dispatcher: new Agent() }).catch(print);
      https.request(url, { ...post, agent: new https.Agent() }).on("error", print).end(post.body);`;

    const output = await fixture
      .runProgram(program, ["--budget", "0.000001"])
      .catch((e) => e.stdout);

    assert.match(output, /^(budget_\w+\n){2}$/);
  });

  test("explains how an agent with its own CA can trust an enclosing run", async () => {
    const program = `
      import { readFileSync } from "node:fs";
      import { init } from "${import.meta.resolve("../src/index.ts")}";
      import { Agent } from "undici";
      for (const name of ["HALTGATE_URL", "HALTGATE_API_KEY"]) delete process.env[name];
      await init({ budgetUsd: "5" });
      const [url, post] = ["https://api.openai.com${PATH}", ${JSON.stringify(POST)}];
      const print = (error) => console.log(error.reason ?? error.cause.message);
      const [own, run] = ["${caFile}", process.env.NODE_EXTRA_CA_CERTS].map((f) => readFileSync(f));
      for (const ca of [own, [own, run]]) {
        await fetch(url, { ...post, dispatcher: new Agent({ connect: { ca } }) }).catch(print);
      }`;

    const output = await fixture
      .runProgram(program, ["--budget", "0.000001"])
      .catch((e) => e.stdout);

    assert.match(output, /add that file's certificates to it.*\nbudget_\w+\n$/);
  });

  test("stays in the program if a mock answers it", async (t) => {
    const { mock } = t.mock.method(console, "warn", () => {});
    const [agent, original] = [new MockAgent(), fetch];
    agent.get(origin).intercept({ path: PATH, method: "POST" }).reply(200, ANSWER);
    const stub = async (url: unknown) => Response.json(url === origin + PATH && ANSWER);
    t.after(() => void (globalThis.fetch = original));
    const send = async () => {
      assert.deepEqual(await (await post(agent)).json(), ANSWER);
      assert.deepEqual(await ask(stub), ANSWER);
      globalThis.fetch = stub;
      assert.deepEqual(await (await post()).json(), ANSWER);
    };
    assert.deepEqual(await count(send), [0, 0]);
    assert.match(mock.calls[0]!.arguments[0], /NOT metered, because a mock/);
  });

  test("shows a wrapper neither the proxy nor the key", async () => {
    await ask(async (url: string, init: object) => {
      const response = await post(trusting(), init);
      assert.deepEqual([url, response.url], [origin + PATH, origin + PATH]);
      assert.doesNotMatch(inspect([init, response]), /x-haltgate-sdk|http:/);
      return response;
    });
  });

  test("keeps its session in a queue that loses the context", async () => {
    const queue: (() => void)[] = [];
    const enqueue = (_: string, init: object) =>
      new Promise((resolve) => {
        if (queue.push(() => resolve(post(trusting(), init))) === 2) queue.forEach((job) => job());
      });
    const sessions = [fixture.session(), fixture.session()];
    await Promise.all(sessions.map((session) => ask(enqueue, session)));
    for (const session of sessions) assert.equal((await session.state()).calls, 1);
  });

  test("can be a form", async () => {
    const body = new FormData();
    body.set("model", "whisper-1");
    body.set("file", new Blob([new Uint8Array(20_000)]));
    const init = { method: "POST", body, dispatcher: trusting() as any };
    assert.deepEqual(await count(() => fetch(`${origin}/v1/audio/transcriptions`, init)), [1, 1]);
  });

  test("reaches a cluster whose CA is given as text", async () => {
    const [endpoints, ca] = [fixture.setting("URL"), readFileSync(fixture.setting("CA"), "utf8")];
    await using client = new haltgate.Haltgate({ endpoints, ca, apiKey: fixture.cluster.apiKey });
    await fixture.wrapped(client.session()).openai.chat.completions.create(CHAT);
  });

  test("is recognized by its URL", () => {
    for (const [url, isForProxy] of Object.entries({
      "API.GROQ.COM./openai/v1/chat/completions/": true,
      "llm.example.com/assistants/v1/chat/completions": true,
      "llm.example.com/claude/v1/messages": true,
      "gateway.ai.cloudflare.com/v1/a/b/groq/chat/completions": true,
      "api.openai.com/v1/batches": true,
      "api.cohere.com/v2/chat": true,
      "bedrock-runtime.us-east-1.amazonaws.com/model/meta.llama3/invoke": true,
      "generativelanguage.googleapis.com/v1beta/models/imagen-4:predict": true,
      "api.openai.com/v1/traces/ingest": false,
      "api.openai.com/v1/files": false,
      "api.anthropic.com/v1/oauth/token": false,
      "api.cloudflare.com/client/v4/zones": false,
      "app.example.com/chats/1/messages": false,
      "app.modal.run/chats/1/messages": false,
    })) {
      assert.equal(Boolean(findTarget("POST", `https://${url}`, () => "")), isForProxy, url);
    }
  });

  test("is recognized for each provider in the generated data, also for a new one", (t) => {
    PROVIDERS.push({ id: "acme", hosts: ["api.acme.example"], bases: { "/llm": ["anthropic"] } });
    t.after(() => void PROVIDERS.pop());
    for (const { hosts, bases } of PROVIDERS) {
      const paths = Object.entries(bases).flatMap(([base, sets]) =>
        sets.flatMap((set) => PATH_SETS[set]!.metered.map((path) => base + path)),
      );
      for (const pattern of hosts.flatMap((host) => paths.map((path) => host + path))) {
        const url = `https://${pattern.replace(/\*|{model}/g, "x")}`;
        assert.equal(findTarget("POST", url, () => "")?.isFree, false, url);
      }
    }
  });

  test("waits for its approval", async () => {
    const models: string[] = [];
    const approvals = ({ tool }: { tool: string }) => models.push(tool) === 1;
    await haltgate.init({
      approvals,
      limits: { rules: [{ id: "ask", expr: "model != ''", effect: "ask" }] },
    });
    received.length = 0;
    await post(trusting());
    await assert.rejects(post(trusting()), { name: "Denied" });
    assert.deepEqual([received.length, models.length], [1, 2]);
  });
});
