/** The conformance driver for the OpenAI Agents SDK. */

import { Agent, Runner, Usage, tool, toolNamespace } from "@openai/agents";
import type { AgentOutputItem, Model, ModelRequest, StreamEvent } from "@openai/agents";
import { type ZodObject, type ZodType, toJSONSchema } from "zod";

import { guard } from "../../../src/openai-agents.js";
import { CACHED_TOKENS, INPUT_TOKENS, MODEL, OUTPUT_TOKENS } from "../driver.js";
import type { Driver, Scenario } from "../driver.js";

export const driver: Driver = {
  packages: ["@openai/agents"],
  unsupported: {
    tampering: "no hook runs between the authorization and the tool",
    suspend: "the SDK can interrupt a run only before it invokes a tool",
  },
  variants: ["model name", "model object"],

  async run(scenario) {
    const { signal, onQuestion } = scenario;
    const model = scriptedModel(scenario);
    const agent = guard(buildAgent(scenario, model), scenario.options);
    const runner = new Runner({ modelProvider: { getModel: () => model }, tracingDisabled: true });
    if (scenario.stream) {
      const result = await runner.run(agent, "go", { signal, stream: true });
      for await (const _ of result);
      return result.completed;
    }
    const { state, interruptions } = await runner.run(agent, "go", { signal });
    if (!onQuestion || interruptions.length === 0) return;
    for (const question of interruptions) state[onQuestion() ? "approve" : "reject"](question);
    await runner.run(agent, state, { signal });
  },

  // The tool's own `errorFunction` turns this error into a result.
  failureResult: (message) => Promise.reject(new DeclinedError(message)),
};

class DeclinedError extends Error {}

function buildAgent(scenario: Scenario, model: Model): Agent {
  const tools = scenario.tools.map(({ name, description, schema, execute }) =>
    tool({
      name,
      description,
      parameters: parametersOf(schema),
      needsApproval: Boolean(scenario.onQuestion),
      execute: (args, _, details) => execute(args, details?.signal),
      errorFunction: (_, error) =>
        error instanceof DeclinedError ? error.message : "The tool failed.",
    }),
  );
  const { namespace } = scenario;
  return new Agent({
    name: "agent",
    model: scenario.variant === "model object" ? Object.assign(model, { model: MODEL }) : MODEL,
    tools: namespace ? [...toolNamespace({ name: namespace, description: "Pays.", tools })] : tools,
  });
}

/** The SDK accepts a schema with transforms only as a Standard Schema, and not as a Zod object. */
function parametersOf(schema: ZodType): ZodObject {
  try {
    toJSONSchema(schema);
    return schema as ZodObject;
  } catch {
    return { "~standard": schema["~standard"] } as ZodObject;
  }
}

function scriptedModel(scenario: Scenario): Model {
  function respond({ input, modelSettings }: ModelRequest) {
    scenario.modelCalls.push(modelSettings.maxTokens);
    const items = typeof input === "string" ? [] : input;
    const results = items.flatMap((item) =>
      item.type === "function_call_result" ? [(item.output as { text: string }).text] : [],
    );
    scenario.modelSaw.splice(0, Infinity, ...results);
    const calls = scenario.calls.map(({ name, args }, index): AgentOutputItem => ({
      type: "function_call",
      name,
      namespace: scenario.namespace,
      callId: `call_${index}`,
      arguments: JSON.stringify(args),
    }));
    const answer: AgentOutputItem = {
      type: "message",
      role: "assistant",
      status: "completed",
      content: [{ type: "output_text", text: "done" }],
    };
    const usage = new Usage({
      inputTokens: INPUT_TOKENS,
      outputTokens: OUTPUT_TOKENS,
      inputTokensDetails: { cached_tokens: CACHED_TOKENS },
    });
    return { output: results.length > 0 ? [answer] : calls, usage };
  }

  return {
    getResponse: async (request) => respond(request),
    async *getStreamedResponse(request) {
      const response = { id: "response", ...respond(request) };
      yield { type: "response_started" };
      yield { type: "response_done", response } as StreamEvent;
    },
  };
}
