// Guards a tool loop of the Vercel AI SDK.

import { openai } from "@ai-sdk/openai";
import { generateText, stepCountIs, tool } from "ai";
import * as haltgate from "haltgate";
import { guardModel, guardTools } from "haltgate/vercel-ai";
import { z } from "zod";

const TASKS = [
  "List the files.",
  "Wait for the build.",
  "Summarize the archive.",
  "Reset the test data.",
  "Free up disk space.",
];

await haltgate.init({ budgetUsd: "5.00", allowedTools: ["shell"], maxRepeats: 3 });

const shell = tool({
  description: "Runs a shell command.",
  inputSchema: z.object({ command: z.string() }),
  execute: ({ command }) => `simulated: ${command}`,
});
const deleteDatabase = tool({
  description: "Deletes a database.",
  inputSchema: z.object({ name: z.string() }),
  execute: ({ name }) => `simulated: deleted ${name}`,
});
const model = guardModel(openai("gpt-4o"));
const tools = guardTools({ shell, delete_database: deleteDatabase });

for (const task of TASKS) {
  // Each run has its own budget and its own history of calls.
  await haltgate.run({ budgetUsd: "0.50" }, async (session) => {
    try {
      const { text } = await generateText({
        model,
        tools,
        prompt: task,
        stopWhen: stepCountIs(20),
      });
      console.log(task, text);
    } catch (error) {
      if (!(error instanceof haltgate.RunStopped)) throw error;
      console.log(task, "Stopped:", (await session.state()).stoppedBy ?? error.reason);
    }
  });
}
