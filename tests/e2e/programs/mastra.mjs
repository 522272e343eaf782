// A Mastra agent that asks a model until a request fails. Usage: node mastra.mjs MODEL

import { createRequire } from "node:module";

const { Agent } = createRequire(`${process.env.CLIENTS}/mastra/`)("@mastra/core/agent");
const model = process.argv[2];
const agent = new Agent({ id: "tutor", name: "Tutor", instructions: "Answer briefly.", model });
for (let number = 0; number < 100; number++) {
  console.log((await agent.generate(`What is ${number} squared?`)).text);
}
