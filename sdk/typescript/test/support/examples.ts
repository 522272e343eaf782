/** Runs the programs in examples/typescript against the sources of this package. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import * as fs from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

const SDK = fileURLToPath(new URL("../..", import.meta.url));
const EXAMPLES = join(SDK, "../../examples");

/** Runs an example, and checks that it performs the first task and stops the other four. */
export function checkExample(name: string): void {
  const source = fs.readFileSync(join(EXAMPLES, "typescript", `${name}.ts`), "utf8");
  const output = runProgram(name, source);
  const patterns = fs.readFileSync(join(EXAMPLES, "expected-output.txt"), "utf8");
  for (const pattern of patterns.trim().split("\n")) {
    assert.match(output, new RegExp(pattern, "m"));
  }
}

/** Runs a program with the scripted model, checks that it succeeds, and returns its output. */
export function runProgram(name: string, source: string): string {
  // The copy uses this package's dependencies, so the examples need no installation of their own.
  const directory = fs.mkdtempSync(join(tmpdir(), "haltgate-example-"));
  try {
    fs.writeFileSync(join(directory, `${name}.ts`), source);
    fs.copyFileSync(join(EXAMPLES, "typescript/package.json"), join(directory, "package.json"));
    fs.symlinkSync(join(SDK, "node_modules"), join(directory, "node_modules"));
    const paths = { haltgate: [join(SDK, "src/index.ts")], "haltgate/*": [join(SDK, "src/*.ts")] };
    const settings = JSON.stringify({ compilerOptions: { paths } });
    fs.writeFileSync(join(directory, "tsconfig.json"), settings);

    const args = ["-B", join(EXAMPLES, "run.py"), join(directory, `${name}.ts`)];
    // tsx applies the paths, and compiles the sources of this package.
    const env = { ...process.env, NODE_OPTIONS: `--import ${import.meta.resolve("tsx")}` };
    const { status, stdout, stderr } = spawnSync("python3", args, { encoding: "utf8", env });
    assert.equal(status, 0, stderr);
    assert.doesNotMatch(stderr, /haltgate:/);
    return stdout;
  } finally {
    fs.rmSync(directory, { recursive: true });
  }
}
