import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { checkExample, runProgram } from "../support/examples.js";

test("the example in the README runs as it is written", () => {
  const readme = readFileSync(new URL("../../README.md", import.meta.url), "utf8");
  const source = /^```ts\n(.*?)^```/ms.exec(readme)?.[1];
  assert.ok(source);
  assert.match(runProgram("readme", source), /found raft/);
});

for (const name of ["plain-tools", "wrapped-client"]) {
  test(`the example ${name} stops four mistakes`, () => checkExample(name));
}
