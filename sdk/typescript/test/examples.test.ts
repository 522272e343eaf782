import { test } from "node:test";

import { checkExample } from "./support/examples.js";

for (const name of ["plain-tools", "wrapped-client"]) {
  test(`the example ${name} stops four mistakes`, () => checkExample(name));
}
