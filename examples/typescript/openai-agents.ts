// Guards an agent of the OpenAI Agents SDK.

import { Agent, run, tool } from "@openai/agents";
import * as haltgate from "haltgate";
import { guard } from "haltgate/openai-agents";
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
  name: "shell",
  description: "Runs a shell command.",
  parameters: z.object({ command: z.string() }),
  execute: ({ command }) => `simulated: ${command}`,
});
const deleteDatabase = tool({
  name: "delete_database",
  description: "Deletes a database.",
  parameters: z.object({ name: z.string() }),
  execute: ({ name }) => `simulated: deleted ${name}`,
});
const agent = guard(
  new Agent({ name: "operator", model: "gpt-4o", tools: [shell, deleteDatabase] }),
);

for (const task of TASKS) {
  // Each run has its own budget and its own history of calls.
  await haltgate.run({ budgetUsd: "0.50" }, async (session) => {
    try {
      console.log(task, (await run(agent, task)).finalOutput);
    } catch (error) {
      if (!(error instanceof haltgate.RunStopped)) throw error;
      console.log(task, "Stopped:", (await session.state()).stoppedBy ?? error.reason);
    }
  });
}
