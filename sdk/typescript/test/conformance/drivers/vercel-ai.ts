/** The conformance driver for the Vercel AI SDK. */

import type { ModelMessage, Tool, ToolSet } from "ai";
import { ToolLoopAgent, generateText, simulateReadableStream, stepCountIs, streamText } from "ai";
import { MockLanguageModelV3 } from "ai/test";

import { guardModel, guardTools } from "../../../src/vercel-ai.js";
import { CACHED_TOKENS, INPUT_TOKENS, MAX_RUNS, MODEL, OUTPUT_TOKENS } from "../driver.js";
import type { Driver, Scenario } from "../driver.js";

type Params = Parameters<MockLanguageModelV3["doGenerate"]>[0];
type Result = Awaited<ReturnType<MockLanguageModelV3["doGenerate"]>>;

/** Returns a driver for an adapter with these functions. */
export function createDriver(adapter: {
  guardModel: typeof guardModel;
  guardTools: typeof guardTools;
}): Driver {
  return {
    packages: ["ai"],
    unsupported: { suspend: "the AI SDK gives a tool's execute function no way to suspend a run" },
    variants: ["function", "ToolLoopAgent"],
    failureResult: (text) => ({ content: [{ type: "text", text }], isError: true }),

    async run(scenario) {
      const { options, namespace, onQuestion } = scenario;
      const model = adapter.guardModel(scriptedModel(scenario), options);
      const tools = adapter.guardTools(buildTools(scenario), { ...options, namespace });
      const messages: ModelMessage[] = [{ role: "user", content: "go" }];
      for (let runs = 0; runs < MAX_RUNS; runs++) {
        const result = await start(scenario, { model, tools, stopWhen: stepCountIs(2) }, messages);
        const content = (await result.content).flatMap((part) => {
          if (part.type !== "tool-approval-request") return [];
          const answer = { approvalId: part.approvalId, approved: onQuestion?.() ?? false };
          return { type: "tool-approval-response" as const, ...answer };
        });
        if (content.length === 0) return;
        messages.push(...(await result.response).messages, { role: "tool", content });
      }
    },
  };
}

export const driver = createDriver({ guardModel, guardTools });

function start(
  { variant, stream, signal: abortSignal }: Scenario,
  settings: ConstructorParameters<typeof ToolLoopAgent<never, ToolSet>>[0],
  messages: ModelMessage[],
) {
  const call = { messages, abortSignal };
  if (variant === "ToolLoopAgent") {
    const agent = new ToolLoopAgent(settings);
    return stream ? agent.stream(call) : agent.generate(call);
  }
  const { model, tools, stopWhen } = settings;
  return (stream ? streamText : generateText)({ model, tools, stopWhen, ...call });
}

function buildTools({ tools, tamperedAmount, onQuestion }: Scenario): ToolSet {
  const entries = tools.map(({ name, description, schema, execute }): [string, Tool] => [
    name,
    {
      description,
      inputSchema: schema,
      needsApproval: Boolean(onQuestion),
      onInputAvailable({ input }) {
        if (tamperedAmount) input.amount = tamperedAmount;
      },
      execute: (args, { abortSignal }) => execute(args, abortSignal),
    },
  ]);
  return Object.fromEntries(entries);
}

/** Returns a model that requests the scenario's calls, and stops after it receives the results. */
export function scriptedModel(
  scenario: Pick<Scenario, "calls" | "modelCalls" | "modelSaw">,
): MockLanguageModelV3 {
  function respond({ prompt, maxOutputTokens }: Params) {
    scenario.modelCalls.push(maxOutputTokens);
    const results = prompt
      .flatMap((message) => (message.role === "tool" ? message.content : []))
      .flatMap((part) => (part.type === "tool-result" ? [part.output] : []))
      .map((output) => ("value" in output ? output.value : output))
      .map((value) => (typeof value === "string" ? value : JSON.stringify(value)));
    scenario.modelSaw.splice(0, Infinity, ...results);
    const content = (results.length > 0 ? [] : scenario.calls).map(({ name, args }, index) => ({
      type: "tool-call" as const,
      toolCallId: `call_${index}`,
      toolName: name,
      input: JSON.stringify(args),
    }));
    const unified = content.length > 0 ? "tool-calls" : "stop";
    const cache = { cacheRead: CACHED_TOKENS, cacheWrite: 0 };
    const usage = {
      inputTokens: { total: INPUT_TOKENS, noCache: INPUT_TOKENS - CACHED_TOKENS, ...cache },
      outputTokens: { total: OUTPUT_TOKENS, text: OUTPUT_TOKENS, reasoning: 0 },
    };
    const finishReason: Result["finishReason"] = { unified, raw: undefined };
    return { content, finishReason, usage, warnings: [] };
  }

  return new MockLanguageModelV3({
    modelId: MODEL,
    doGenerate: async (params) => respond(params),
    async doStream(params) {
      const { content, finishReason, usage } = respond(params);
      const chunks = [...content, { type: "finish" as const, finishReason, usage }];
      return { stream: simulateReadableStream({ chunks }) };
    },
  });
}
