/** Runs examples/nextjs with the built package, which is installed in `HALTGATE_WEB_TOOLS`. */

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { cp, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { Fixture, MESSAGES, until } from "../model-fixture.js";

const TOOLS = process.env.HALTGATE_WEB_TOOLS!;
const NEXT = join(TOOLS, "node_modules/.bin/next");
const EXAMPLE = fileURLToPath(new URL("../../../../examples/nextjs", import.meta.url));
// Each answer costs 0.25 USD and a little more, so the fourth one uses up the budget.
const REPLY = { input_tokens: 100_000, chunk_delay: 0.05 };

describe("the Next.js example", () => {
  const fixture = new Fixture(REPLY);

  for (const command of ["dev", "start"]) {
    test(`next ${command}: streams answers until the total budget is spent`, async (t) => {
      const cwd = await mkdtemp(join(TOOLS, "app-"));
      const isSource = (path: string) => !/\/(node_modules|\.next)$/.test(path);
      await cp(EXAMPLE, cwd, { recursive: true, filter: isSource });
      const model = { OPENAI_API_KEY: "key", OPENAI_BASE_URL: `${fixture.url}/v1` };
      const env = { ...process.env, ...model, NEXT_TELEMETRY_DISABLED: "1" };
      if (command === "start") await promisify(execFile)(NEXT, ["build"], { cwd, env });
      const args = [command, "--hostname", "127.0.0.1", "--port", "0"];
      const server = spawn(NEXT, args, { cwd, env, detached: true });
      t.after(() => {
        process.kill(-server.pid!, "SIGKILL");
        return rm(cwd, { recursive: true, maxRetries: 5 });
      });
      let log = "";
      for (const pipe of [server.stdout, server.stderr]) pipe.on("data", (text) => (log += text));
      await until(() => log.includes("Ready"));
      const url = /http:\/\/127\.0\.0\.1:\d+/.exec(log)![0];
      const body = JSON.stringify({ messages: MESSAGES });
      const chat = async () => (await fetch(`${url}/api/chat`, { method: "POST", body })).text();

      const before = (await fixture.stats()).received;
      for (let count = 0; count < 4; count++) assert.equal(await chat(), "A good name.", log);
      assert.match(await chat(), /^\[Stopped: \S+\]$/, log);
      if (command === "dev") {
        const route = join(cwd, "app/api/chat/route.js");
        await writeFile(route, (await readFile(route, "utf8")).replace("Stopped", "Edited"));
        await until(async () => (await chat()).includes("Edited"));
      } else {
        assert.match(await (await fetch(url)).text(), /<button>Send/);
      }
      assert.equal((await fixture.stats()).received - before, 4);
      assert.doesNotMatch(log, /haltgate:/);
    });
  }
});
