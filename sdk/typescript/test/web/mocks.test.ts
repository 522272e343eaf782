/** Tests that msw and nock keep answering model requests, and that the others are metered. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { describe, test } from "node:test";
import { promisify } from "node:util";

import { Fixture } from "../model-fixture.js";

const TOOLS = process.env.HALTGATE_WEB_TOOLS!;
const msw = (name: string) => `
const [{ http }, { setupServer }] = [await import("${name}"), await import("${name}/node")];
setupServer(http.post(origin + MOCKED, () => Response.json({ object: "mock" }))).listen();`;
const nock = (name: string) => `
const { default: nock } = await import("${name}");
nock.enableNetConnect(new URL(origin).host);
nock(origin, { allowUnmocked: true }).persist().post(MOCKED).reply(200, { object: "mock" });`;
const MOCKS = {
  "msw 2": msw("msw2"),
  "msw 3": msw("msw"),
  "nock 14": nock("nock14"),
  "nock 15": nock("nock"),
};
const INIT = `
const haltgate = await import("haltgate");
await haltgate.init({ providers: { [origin]: "openai" } });`;
const program = (setup: string) => `
import axios from "axios";
const [origin, MOCKED, body] = [process.argv[1], "/v1/chat/completions", { model: "gpt-4o" }];
${setup}
const results = [];
for (const url of [origin + MOCKED, origin + "/v1/responses", origin + MOCKED]) {
  results.push((await (await fetch(url, { method: "POST", body: JSON.stringify(body) })).json()).object);
  results.push(await axios.post(url, body).then(({ data }) => data.object, (error) => error.cause?.reason ?? error.stack));
}
console.log(...results, (await haltgate.currentSession().state()).calls);`;

describe("a mock", () => {
  const fixture = new Fixture();

  for (const [name, mock] of Object.entries(MOCKS)) {
    for (const [order, setup] of Object.entries({ before: mock + INIT, after: INIT + mock })) {
      test(`${name} ${order} init`, async () => {
        const before = (await fixture.stats()).received;
        const args = ["--input-type=module", "--eval", program(setup), fixture.url];
        const { stdout } = await promisify(execFile)(process.execPath, args, {
          cwd: TOOLS,
          timeout: 60_000,
        });
        assert.equal(stdout, "mock mock response not_metered mock mock 1\n");
        assert.equal((await fixture.stats()).received, before + 1);
      });
    }
  }
});
