/** Tests programs that contain the package in a bundle, and more than once. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

// This package is installed as a dependency of tsx.
import { build } from "esbuild";

import { Fixture } from "./model-fixture.js";

const ENTRY = fileURLToPath(new URL("../src/index.ts", import.meta.url));
// Each request costs 0.25 USD. The second copy wraps a client that uses the `fetch` of the first.
const PROGRAM = `
const [first, second] = [await import(process.argv[2]), await import(process.argv[3])]
  .map((module) => module.default ?? module);
await fetch(process.env.OPENAI_BASE_URL, { method: "POST", body: "{}", headers: { "content-length": "2" } });
await first.init({ budgetUsd: "0.60" });
const { default: OpenAI } = await import(${JSON.stringify(import.meta.resolve("openai"))});
const defaultHeaders = { "x-reply": '{"input_tokens": 99996, "output_tokens": 1}' };
const client = second.currentSession().wrap(new OpenAI({ apiKey: "key", defaultHeaders }));
const ask = () => client.chat.completions.create({ model: "gpt-4o", messages: [] });
await ask();
const { budgetRemaining } = await second.currentSession().state();
await ask();
await ask();
const error = await ask().catch((error) => error);
class Own extends second.Denied {}
const types = [second.Denied, second.RunStopped, second.Unavailable, Own];
const call = await first.guard("tool", () => second.currentCall() !== undefined);
await first.init();
console.log(JSON.stringify([budgetRemaining, types.map((type) => error instanceof type), await call()]));
`;

describe("bundles", () => {
  const fixture = new Fixture();

  test("minified copies in both formats share their budget, errors and running call", async () => {
    const files = [];
    for (const [format, name] of [
      ["esm", "first.mjs"],
      ["cjs", "second.cjs"],
    ] as const) {
      const outfile = join(fixture.directory, name);
      const options = { bundle: true, minify: true, platform: "node", logLevel: "error" } as const;
      await build({ ...options, entryPoints: [ENTRY], format, outfile });
      files.push(outfile);
    }
    const program = join(fixture.directory, "program.mjs");
    await writeFile(program, PROGRAM);
    const env = { ...process.env, OPENAI_BASE_URL: `${fixture.url}/v1` };
    const run = promisify(execFile)(process.execPath, [program, ...files], { env });
    const { stdout, stderr } = await run;
    assert.deepEqual(JSON.parse(stdout), ["0.35", [true, true, false, false], true]);
    assert.equal(stderr, "");
  });
});
