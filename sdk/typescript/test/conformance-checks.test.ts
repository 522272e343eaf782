/** The agreement between the conformance suites of the TypeScript SDK and the Python SDK. */

import assert from "node:assert/strict";
import { readFileSync, readdirSync } from "node:fs";
import { test } from "node:test";

import { CHECK_DESCRIPTIONS } from "./conformance/suite.js";

const PYTHON_SUITE = new URL("../../python/tests/conformance/", import.meta.url);

test("the suite has the checks of the Python suite, with the same descriptions", () => {
  const source = readdirSync(PYTHON_SUITE)
    .filter((name) => name.startsWith("_") && name.endsWith(".py"))
    .map((name) => readFileSync(new URL(name, PYTHON_SUITE), "utf8"))
    .join("\n");
  const checks = [...source.matchAll(/^ {4}"([\w-]+)": \w+\.(check_\w+),$/gm)];
  const python = checks.map(([, name, definition]) => {
    const docstring = new RegExp(`def ${definition}\\(.*\\n *"""(.*)"""`).exec(source)?.[1];
    // JavaScript has no synchronous agents, so this check covers its other ways to run one.
    return [name, name === "modes" ? CHECK_DESCRIPTIONS[name] : docstring];
  });
  assert.deepEqual(Object.entries(CHECK_DESCRIPTIONS), python);
});
