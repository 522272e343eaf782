// Guards an agent of the Claude Agent SDK.

import { createSdkMcpServer, query, tool } from "@anthropic-ai/claude-agent-sdk";
import * as haltgate from "haltgate";
import { guard } from "haltgate/claude-agent";
import { z } from "zod";

const TASKS = [
  "List the files.",
  "Wait for the build.",
  "Summarize the archive.",
  "Reset the test data.",
  "Free up disk space.",
];

await haltgate.init({ budgetUsd: "5.00", allowedTools: ["mcp.ops.shell"], maxRepeats: 3 });

const shell = tool(
  "shell",
  "Runs a shell command.",
  { command: z.string() },
  async ({ command }) => ({ content: [{ type: "text", text: `simulated: ${command}` }] }),
);
const deleteDatabase = tool(
  "delete_database",
  "Deletes a database.",
  { name: z.string() },
  async ({ name }) => ({ content: [{ type: "text", text: `simulated: deleted ${name}` }] }),
);
const guardedQuery = guard(query);

for (const task of TASKS) {
  // Each run has its own budget and its own history of calls.
  await haltgate.run({ budgetUsd: "0.50" }, async (session) => {
    try {
      const options = {
        model: "claude-sonnet-4-6",
        // The built-in tools are turned off, so that this example cannot change your machine.
        tools: [],
        mcpServers: { ops: createSdkMcpServer({ name: "ops", tools: [shell, deleteDatabase] }) },
        allowedTools: ["mcp__ops"],
        settingSources: [],
      };
      for await (const message of guardedQuery({ prompt: task, options })) {
        if (message.type === "result" && message.subtype === "success") {
          console.log(task, message.result);
        }
      }
    } catch (error) {
      if (!(error instanceof haltgate.RunStopped)) throw error;
      console.log(task, "Stopped:", (await session.state()).stoppedBy ?? error.reason);
    }
  });
}
