// Guards plain functions. A fixed list of tasks takes the place of a model.

import * as haltgate from "haltgate";

await haltgate.init({ budgetUsd: "5.00", allowedTools: ["shell", "translate"], maxRepeats: 3 });

const shell = haltgate.guard("shell", (args: { command: string }) => `simulated: ${args.command}`);
const translate = haltgate.guard(
  "translate",
  (args: { volume: number }) => `simulated: translated volume ${args.volume}`,
  { estimate: "0.20" },
);
const deleteDatabase = haltgate.guard(
  "delete_database",
  (args: { name: string }) => `simulated: deleted ${args.name}`,
);

const TASKS: Record<string, () => Promise<unknown>> = {
  "List the files.": () => shell({ command: "ls" }),
  "Wait for the build.": async () => {
    for (let attempt = 0; attempt < 100; attempt++) await shell({ command: "cat build.log" });
  },
  "Translate the archive.": async () => {
    for (let volume = 0; volume < 100; volume++) await translate({ volume });
  },
  "Reset the test data.": () => deleteDatabase({ name: "production" }),
  "Free up disk space.": () => shell({ command: "rm -rf /" }),
};

for (const [task, perform] of Object.entries(TASKS)) {
  try {
    // Each run has its own budget and its own history of calls.
    console.log(task, await haltgate.run({ budgetUsd: "0.50" }, perform));
  } catch (error) {
    if (!(error instanceof haltgate.Denied)) throw error;
    console.log(task, "Stopped:", error.reason);
  }
}
