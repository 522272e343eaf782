// Guards a handwritten agent loop that uses the OpenAI client.

import * as haltgate from "haltgate";
import OpenAI from "openai";

const TASKS = [
  "List the files.",
  "Wait for the build.",
  "Summarize the archive.",
  "Reset the test data.",
  "Free up disk space.",
];

await haltgate.init({
  budgetUsd: "5.00",
  allowedTools: ["shell"],
  maxRepeats: 3,
  meterModels: false,
});

function describe(name: string, parameter: string): OpenAI.ChatCompletionTool {
  const parameters = { type: "object", properties: { [parameter]: { type: "string" } } };
  return { type: "function", function: { name, parameters } };
}
const tools = [describe("shell", "command"), describe("delete_database", "name")];

const callTool = haltgate.guard(
  (name: string, args: { command?: string }) => `simulated: ${args.command ?? name}`,
  { dispatcher: true },
);

async function runAgent(task: string): Promise<string | null> {
  // `init` already meters this package by default. Wrapping a client is the explicit alternative.
  const client = haltgate.currentSession().wrap(new OpenAI());
  const messages: OpenAI.ChatCompletionMessageParam[] = [{ role: "user", content: task }];
  while (true) {
    const response = await client.chat.completions.create({ model: "gpt-4o", messages, tools });
    const { message } = response.choices[0]!;
    if (!message.tool_calls?.length) return message.content;
    messages.push(message);
    for (const call of message.tool_calls.filter((call) => call.type === "function")) {
      const args = JSON.parse(call.function.arguments);
      const content = await callTool(call.function.name, args).catch((error) => {
        if (!(error instanceof haltgate.Denied) || error instanceof haltgate.RunStopped)
          throw error;
        // The model learns why the tool did not run, and can try something else.
        return error.modelMessage;
      });
      messages.push({ role: "tool", tool_call_id: call.id, content });
    }
  }
}

for (const task of TASKS) {
  // Each run has its own budget and its own history of calls.
  await haltgate.run({ budgetUsd: "0.50" }, async (session) => {
    try {
      console.log(task, await runAgent(task));
    } catch (error) {
      if (!(error instanceof haltgate.RunStopped)) throw error;
      console.log(task, "Stopped:", (await session.state()).stoppedBy ?? error.reason);
    }
  });
}
