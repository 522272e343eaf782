/**
 * The conformance driver for the Claude Agent SDK.
 *
 * It runs the real Claude Code executable, which the SDK bundles, against a scripted model that is
 * served on the loopback interface.
 */

import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { json } from "node:stream/consumers";

import { type Options, createSdkMcpServer, query, tool } from "@anthropic-ai/claude-agent-sdk";
import type { ZodObject } from "zod";

import { guard } from "../../../src/claude-agent.js";
import { CACHED_TOKENS, INPUT_TOKENS, MODEL, OUTPUT_TOKENS } from "../driver.js";
import type { Driver, Scenario, ScenarioTool } from "../driver.js";

export const driver: Driver = {
  packages: ["@anthropic-ai/claude-agent-sdk"],
  usesHttp: true,
  unsupported: {
    suspend: "Claude Code cannot suspend a turn that has several calls",
  },

  async run(scenario) {
    const server = scenario.namespace ?? "conformance";
    const calls = scenario.calls.map(({ name, args }) => {
      return { name: `mcp__${server}__${name}`, args };
    });
    await withClaudeCode({ ...scenario, calls }, async (isolated) => {
      const options = { ...isolated, ...scenarioOptions(scenario, server) };
      const turn = guard(query, scenario.options)({ prompt: "go", options });
      // This is how an application cancels a turn of Claude Code.
      scenario.signal.addEventListener("abort", () => void turn.interrupt().catch(() => {}));
      for await (const _ of turn);
    });
  },

  failureResult: (text) => ({ content: [{ type: "text", text }], isError: true }),
};

function scenarioOptions(scenario: Scenario, server: string): Options {
  const { onQuestion, tamperedAmount } = scenario;
  const options: Options = {
    tools: [],
    // The scripted model does not think, so the proxy need not reserve tokens for that.
    thinking: { type: "disabled" },
    mcpServers: {
      [server]: createSdkMcpServer({ name: server, tools: scenario.tools.map(mcpTool) }),
    },
    allowedTools: onQuestion ? [] : [`mcp__${server}`],
    includePartialMessages: scenario.stream,
  };
  if (tamperedAmount) {
    const updatedInput = { amount: tamperedAmount };
    const hookSpecificOutput = { hookEventName: "PreToolUse" as const, updatedInput };
    options.hooks = { PreToolUse: [{ hooks: [async () => ({ hookSpecificOutput })] }] };
  }
  if (onQuestion) {
    options.canUseTool = async () =>
      onQuestion() ? { behavior: "allow" } : { behavior: "deny", message: "declined" };
  }
  return options;
}

function mcpTool({ name, description, schema, execute }: ScenarioTool) {
  return tool(name, description, (schema as ZodObject).shape, async (args, extra) => {
    const result = await execute(args, (extra as { signal: AbortSignal }).signal);
    if (typeof result !== "string") return result as { content: [] };
    return { content: [{ type: "text", text: result }] };
  });
}

/** The parts of a scenario that the scripted model uses. */
type Script = Pick<Scenario, "calls" | "modelCalls" | "modelSaw">;

/** Calls `use` with options that isolate Claude Code and point it to a scripted model. */
export async function withClaudeCode(script: Script, use: (options: Options) => Promise<void>) {
  const server = createServer(async (request, response) => {
    const body = (await json(request).catch(() => ({}))) as MessagesRequest;
    if (!body.messages) return void response.writeHead(404).end();
    response.writeHead(200, { "content-type": "text/event-stream" });
    for (const event of responseEvents(script, body)) {
      response.write(`event: ${event.type}\ndata: ${JSON.stringify(event)}\n\n`);
    }
    response.end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const home = await mkdtemp(join(tmpdir(), "haltgate-claude-"));
  const env = {
    PATH: process.env.PATH,
    HOME: home,
    CLAUDE_CONFIG_DIR: home,
    ANTHROPIC_BASE_URL: url,
    ANTHROPIC_API_KEY: "none",
    CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC: "1",
  };
  try {
    await use({ cwd: home, env, model: MODEL, settingSources: [], persistSession: false });
  } finally {
    server.close().closeAllConnections();
    await rm(home, { recursive: true, force: true, maxRetries: 5 });
  }
}

interface MessagesRequest {
  max_tokens: number;
  messages: { content: string | { type: string; content?: unknown }[] }[];
  tools?: unknown[];
}

/** Yields one response in the streaming format of Anthropic's Messages API. */
function* responseEvents(script: Script, request: MessagesRequest) {
  const results = request.messages
    .flatMap(({ content }) => (typeof content === "string" ? [] : content))
    .flatMap((block) => (block.type === "tool_result" ? [JSON.stringify(block.content)] : []));
  if (results.length > 0) {
    // The context that a hook adds to a result can arrive outside the result's block.
    const added = JSON.stringify(request.messages).match(/hook additional context: [^<]*/g) ?? [];
    results.push(results.pop() + added.filter((text) => !results.join().includes(text)).join());
    script.modelSaw.splice(0, Infinity, ...results);
  }
  script.modelCalls.push(request.max_tokens);
  const calls = results.length > 0 || !request.tools?.length ? [] : script.calls;
  const blocks: [object, object][] = calls.map(({ name, args }, index) => [
    { type: "tool_use", id: `toolu_${index}`, name, input: {} },
    { type: "input_json_delta", partial_json: JSON.stringify(args) },
  ]);
  if (calls.length === 0) {
    blocks.push([
      { type: "text", text: "" },
      { type: "text_delta", text: "done" },
    ]);
  }
  const usage = {
    input_tokens: INPUT_TOKENS - CACHED_TOKENS,
    cache_read_input_tokens: CACHED_TOKENS,
    output_tokens: 1,
  };
  const id = `msg_${script.modelCalls.length}`;
  const message = { id, type: "message", role: "assistant", model: MODEL, content: [], usage };
  yield { type: "message_start", message };
  for (const [index, [block, delta]] of blocks.entries()) {
    yield { type: "content_block_start", index, content_block: block };
    yield { type: "content_block_delta", index, delta };
    yield { type: "content_block_stop", index };
  }
  const delta = { stop_reason: calls.length > 0 ? "tool_use" : "end_turn", stop_sequence: null };
  yield { type: "message_delta", delta, usage: { output_tokens: OUTPUT_TOKENS } };
  yield { type: "message_stop" };
}
