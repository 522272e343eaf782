/**
 * The command that runs the conformance suite against one of Haltgate's adapters.
 *
 * The suite runs agents in the real framework with a scripted model against a real node, and
 * checks which tools actually executed.
 */

import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { parseArgs } from "node:util";

import type { Driver } from "./driver.js";

const ADAPTERS = ["claude-agent", "langchain", "openai-agents", "vercel-ai"];
const USAGE = `Run the conformance suite against a framework adapter.

Usage: npm run conformance -- ADAPTER [--only CHECK]... [--record FILE]

  ADAPTER        One of ${ADAPTERS.join(", ")}
  --only CHECK   Run only this check. Repeat the option, or separate names with commas.
  --record FILE  If every check runs and none fails, record the versions in its last table.

The command prints one line for each check, and exits with status 0 if no check failed.

Example: npm run conformance -- vercel-ai --only deny,kill-switch`;

async function main(): Promise<number> {
  const { values, positionals } = parseArgs({
    allowPositionals: true,
    options: {
      only: { type: "string", multiple: true },
      record: { type: "string" },
      help: { type: "boolean" },
    },
  });
  const [adapter = ""] = positionals;
  if (values.help || positionals.length !== 1 || !ADAPTERS.includes(adapter)) {
    (values.help ? console.log : console.error)(USAGE);
    return values.help ? 0 : 2;
  }
  // The check `adapter-errors` needs its hooks in place before the adapter is imported.
  const { instrument } = await import("./fault-injection.js");
  instrument(
    ["adapter.", adapter].map((name) => new URL(`../../src/${name}`, import.meta.url).href),
  );
  const { CHECK_DESCRIPTIONS, ConformanceSuite } = await import("./suite.js");
  const { driver }: { driver: Driver } = await import(`./drivers/${adapter}.js`);

  const versions = driver.packages.map((name) => `${name} ${installedVersion(name)}`).join(", ");
  console.log(`Testing ${versions} against a real node`);
  const names = values.only?.flatMap((list) => list.split(",")) ?? Object.keys(CHECK_DESCRIPTIONS);
  const suite = await ConformanceSuite.start();
  let hasFailed = false;
  try {
    for (const name of names) {
      const { status, detail } = await suite.check(name, driver);
      const description = `${CHECK_DESCRIPTIONS[name]}${detail && ` (${detail})`}`;
      console.log(status.padEnd(7), name.padEnd(16), description);
      hasFailed ||= status === "FAILED";
    }
  } finally {
    await suite.stop();
  }
  if (!hasFailed && values.record && !values.only) record(values.record, adapter, versions);
  return hasFailed ? 1 : 0;
}

/** Returns the version of a package, which need not export its `package.json`. */
function installedVersion(name: string): string {
  const directories = createRequire(import.meta.url).resolve.paths(name) ?? [];
  const file = directories.map((path) => join(path, name, "package.json")).find(existsSync);
  return file ? JSON.parse(readFileSync(file, "utf8")).version : "(unknown version)";
}

/** Adds or replaces the adapter's row in the table that ends the file. */
function record(file: string, adapter: string, versions: string): void {
  const start = `| ${adapter} (TypeScript) |`;
  const lines = readFileSync(file, "utf8").trimEnd().split("\n");
  const rows = lines.splice(lines.map((line) => line.startsWith("|---")).lastIndexOf(true) + 1);
  const row = `${start} ${versions} | real node | ${new Date().toISOString().slice(0, 10)} |`;
  const updated = [...rows.filter((other) => !other.startsWith(start)), row].sort();
  writeFileSync(file, `${[...lines, ...updated].join("\n")}\n`);
}

process.exitCode = await main().catch((error: Error) => {
  console.error(`error: ${error.message}`);
  return 2;
});
