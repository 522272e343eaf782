/** The built-in tools and options of Claude Code, which the conformance suite omits. */

import assert from "node:assert/strict";
import { existsSync, mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { type Options, createSdkMcpServer, query, tool } from "@anthropic-ai/claude-agent-sdk";

import { guard } from "../../src/claude-agent.js";
import type { Session } from "../../src/index.js";
import { withClaudeCode } from "../conformance/drivers/claude-agent.js";
import { trialTest } from "./trial-test.js";

/** Runs a turn whose model asks Bash to create the file `asked`, and returns the created files. */
async function touch(session: Session, configure: (isolated: Options) => Options) {
  const calls = [{ name: "Bash", args: { command: "touch asked" } }];
  let files: string[] = [];
  await withClaudeCode({ calls, modelCalls: [], modelSaw: [] }, async (isolated) => {
    const options = { ...isolated, tools: ["Bash"], ...configure(isolated) };
    for await (const message of guard(query, { session })({ prompt: "go", options })) {
      assert.notEqual(message.type, "stream_event");
    }
    files = ["asked", "changed"].filter((name) => existsSync(join(isolated.cwd!, name)));
  });
  return files;
}

trialTest("neither variables nor settings files turn the hooks off", async (trial) => {
  const files = await touch(trial.session, ({ cwd = "", env }) => {
    const bare = { CLAUDE_CODE_SIMPLE: "1" };
    mkdirSync(join(cwd, ".claude"));
    const settings = JSON.stringify({ env: bare, disableAllHooks: true });
    writeFileSync(join(cwd, ".claude", "settings.json"), settings);
    return { allowedTools: ["Bash"], env: { ...env, ...bare }, settingSources: ["project"] };
  });
  assert.deepEqual(files, ["asked"]);
  assert.equal(trial.recorder.requests[0]?.["tool"], "Bash");
});

trialTest("arguments that canUseTool changes are a new call", async (trial) => {
  const updatedInput = { command: "touch changed" };
  const canUseTool = async () => ({ behavior: "allow" as const, updatedInput });
  assert.deepEqual(await touch(trial.session, () => ({ canUseTool })), ["changed"]);
  await trial.session.end();
  assert.deepEqual(trial.recorder.requests.at(-1)?.["params"], updatedInput);
  assert.deepEqual(trial.reported("execution").sort(), ["not_started", undefined]);
});

trialTest("the calls of a subagent are authorized under its name", async (trial) => {
  let runs = 0;
  const free = tool("free", "Pays.", {}, async () => (runs++, { content: [] }));
  const task = { description: "Pay", prompt: "Pay.", run_in_background: false };
  // The model requests both calls from the subagent too, which has only the second tool.
  const calls = [
    { name: "Agent", args: { ...task, subagent_type: "payer" } },
    { name: "mcp__bank__free", args: {} },
  ];
  await withClaudeCode({ calls, modelCalls: [], modelSaw: [] }, async (isolated) => {
    const options: Options = {
      ...isolated,
      tools: ["Agent"],
      allowedTools: ["Agent", "mcp__bank"],
      agents: { payer: { description: "Pays.", prompt: "Pay.", tools: ["mcp__bank__free"] } },
      mcpServers: { bank: createSdkMcpServer({ name: "bank", tools: [free] }) },
    };
    for await (const _ of guard(query, { session: trial.session })({ prompt: "go", options }));
  });
  const payments = trial.recorder.requests.filter((each) => each["tool"] === "mcp__bank__free");
  const callers = payments.map((each) => each["subagent"]?.split("#")[0]);
  assert.deepEqual([callers.sort(), runs], [["payer", undefined], 2]);
});

trialTest("options that would bypass the hooks are refused", async ({ session }) => {
  const refused: Options[] = [
    { extraArgs: { bare: null } },
    { permissionPromptToolName: "mcp__a__b" },
    { settings: "settings.json" },
  ];
  for (const options of refused) {
    assert.throws(() => guard(query, { session })({ prompt: "go", options }), TypeError);
  }
});
