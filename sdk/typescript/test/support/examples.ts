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
  // The copy uses this package's dependencies, so the examples need no installation of their own.
  const directory = fs.mkdtempSync(join(tmpdir(), "haltgate-example-"));
  try {
    for (const file of [`${name}.ts`, "package.json"]) {
      fs.copyFileSync(join(EXAMPLES, "typescript", file), join(directory, file));
    }
    fs.symlinkSync(join(SDK, "node_modules"), join(directory, "node_modules"));
    const paths = { haltgate: [join(SDK, "src/index.ts")], "haltgate/*": [join(SDK, "src/*.ts")] };
    const settings = JSON.stringify({ compilerOptions: { paths } });
    fs.writeFileSync(join(directory, "tsconfig.json"), settings);

    const args = ["-B", join(EXAMPLES, "run.py"), join(directory, `${name}.ts`)];
    const { status, stdout, stderr } = spawnSync("python3", args, { encoding: "utf8" });
    assert.equal(status, 0, stderr);
    assert.doesNotMatch(stderr, /haltgate:/);
    const patterns = fs.readFileSync(join(EXAMPLES, "expected-output.txt"), "utf8");
    for (const pattern of patterns.trim().split("\n")) {
      assert.match(stdout, new RegExp(pattern, "m"));
    }
  } finally {
    fs.rmSync(directory, { recursive: true });
  }
}
