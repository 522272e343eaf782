// Guards a LangChain agent.

import * as haltgate from "haltgate";
import { haltgateMiddleware } from "haltgate/langchain";
import { createAgent, tool } from "langchain";
import { z } from "zod";

const TASKS = [
  "List the files.",
  "Wait for the build.",
  "Summarize the archive.",
  "Reset the test data.",
  "Free up disk space.",
];

await haltgate.init({ budgetUsd: "5.00", allowedTools: ["shell"], maxRepeats: 3 });

const shell = tool(({ command }) => `simulated: ${command}`, {
  name: "shell",
  description: "Runs a shell command.",
  schema: z.object({ command: z.string() }),
});
const deleteDatabase = tool(({ name }) => `simulated: deleted ${name}`, {
  name: "delete_database",
  description: "Deletes a database.",
  schema: z.object({ name: z.string() }),
});
const agent = createAgent({
  model: "openai:gpt-4o",
  tools: [shell, deleteDatabase],
  middleware: [haltgateMiddleware()],
});

for (const task of TASKS) {
  // Each run has its own budget and its own history of calls.
  await haltgate.run({ budgetUsd: "0.50" }, async (session) => {
    try {
      const { messages } = await agent.invoke({ messages: [{ role: "user", content: task }] });
      console.log(task, messages.at(-1)?.text);
    } catch (error) {
      if (!(error instanceof haltgate.RunStopped)) throw error;
      console.log(task, "Stopped:", (await session.state()).stoppedBy ?? error.reason);
    }
  });
}
