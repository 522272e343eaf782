import { test } from "node:test";

import { checkExample } from "../support/examples.js";

for (const name of ["vercel-ai", "openai-agents", "langchain", "claude-agent"]) {
  test(`the example ${name} stops four mistakes`, () => checkExample(name));
}
