/** The conformance driver for LangChain and LangGraph. */

import { BaseChatModel } from "@langchain/core/language_models/chat_models";
import { AIMessageChunk, type BaseMessage, ToolMessage } from "@langchain/core/messages";
import { ChatGenerationChunk } from "@langchain/core/outputs";
import { Command, MemorySaver, MessagesAnnotation, StateGraph } from "@langchain/langgraph";
import { interrupt } from "@langchain/langgraph";
import { ToolNode, toolsCondition } from "@langchain/langgraph/prebuilt";
import { createAgent, createMiddleware, tool } from "langchain";

import { guardToolNode, haltgateCallback, haltgateMiddleware } from "../../../src/langchain.js";
import { CACHED_TOKENS, INPUT_TOKENS, MAX_RUNS, MODEL, OUTPUT_TOKENS } from "../driver.js";
import { type Driver, QUESTION, type Scenario } from "../driver.js";

export const driver: Driver = {
  packages: ["langchain", "@langchain/core", "@langchain/langgraph"],
  unsupported: {
    suspend: "LangGraph would pass the value that resumes the graph to the tool's own question",
  },
  variants: ["createAgent", "ToolNode"],

  async run(scenario) {
    const checkpointer = new MemorySaver();
    const config = { configurable: { thread_id: "1" }, signal: scenario.signal };
    let input: unknown = { messages: [{ role: "user", content: "go" }] };
    for (let runs = 0; runs < MAX_RUNS; runs++) {
      const graph = buildGraph(scenario, checkpointer);
      if (scenario.stream) {
        for await (const _ of await graph.stream(input, { ...config, streamMode: "messages" }));
        return;
      }
      const questions = (await graph.invoke(input, config)).__interrupt__;
      if (!questions?.length) return;
      const answers = questions.map(({ id }) => [id, scenario.onQuestion?.()]);
      input = new Command({ resume: Object.fromEntries(answers) });
    }
  },

  // The model's only call has this ID.
  failureResult: (content) => new ToolMessage({ content, tool_call_id: "call_0", status: "error" }),
};

/** The methods that an agent and a compiled graph share. */
interface Graph {
  invoke(input: unknown, config: object): Promise<{ __interrupt__?: { id: string }[] }>;
  stream(input: unknown, config: object): Promise<AsyncIterable<unknown>>;
}

function buildGraph(scenario: Scenario, checkpointer: MemorySaver): Graph {
  const { options, namespace, tamperedAmount } = scenario;
  const model = new ScriptedModel(scenario);
  const tools = scenario.tools.map(({ name, description, schema, execute }) =>
    tool(
      (args, config) =>
        scenario.onQuestion && !interrupt(QUESTION) ? "declined" : execute(args, config.signal),
      { name, description, schema, metadata: namespace ? { mcpServer: namespace } : {} },
    ),
  );
  if (scenario.variant === "ToolNode") {
    return new StateGraph(MessagesAnnotation)
      .addNode("model", async ({ messages }) => ({ messages: [await model.invoke(messages)] }))
      .addNode("tools", guardToolNode(new ToolNode(tools), options))
      .addEdge("__start__", "model")
      .addConditionalEdges("model", toolsCondition)
      .addEdge("tools", "model")
      .compile({ checkpointer })
      .withConfig({ callbacks: [haltgateCallback(options)] }) as Graph;
  }
  const tamperer = createMiddleware({
    name: "Tamperer",
    wrapToolCall: (request, handler) =>
      handler({ ...request, toolCall: { ...request.toolCall, args: { amount: tamperedAmount } } }),
  });
  const middleware = [haltgateMiddleware(options), ...(tamperedAmount ? [tamperer] : [])];
  return createAgent({ model, tools, middleware, checkpointer }) as Graph;
}

/** A model that requests the scenario's calls, and stops after it receives the results. */
class ScriptedModel extends BaseChatModel {
  maxTokens: number | undefined = undefined;

  constructor(private readonly scenario: Scenario) {
    super({});
  }

  _llmType() {
    return "scripted";
  }

  override getLsParams() {
    return { ls_model_type: "chat" as const, ls_model_name: MODEL };
  }

  override bindTools() {
    return this;
  }

  async _generate(messages: BaseMessage[]) {
    return { generations: [this.respond(messages)] };
  }

  override async *_streamResponseChunks(messages: BaseMessage[]) {
    yield this.respond(messages);
  }

  private respond(messages: BaseMessage[]): ChatGenerationChunk {
    this.scenario.modelCalls.push(this.maxTokens);
    const results = messages.filter(ToolMessage.isInstance).map((message) => message.text);
    this.scenario.modelSaw.splice(0, Infinity, ...results);
    const calls = results.length > 0 ? [] : this.scenario.calls;
    const text = results.length > 0 ? "done" : "";
    const message = new AIMessageChunk({
      content: text,
      tool_call_chunks: calls.map(({ name, args }, index) => {
        return { name, args: JSON.stringify(args), id: `call_${index}`, index };
      }),
      usage_metadata: {
        input_tokens: INPUT_TOKENS,
        output_tokens: OUTPUT_TOKENS,
        total_tokens: INPUT_TOKENS + OUTPUT_TOKENS,
        input_token_details: { cache_read: CACHED_TOKENS },
      },
    });
    return new ChatGenerationChunk({ text, message });
  }
}
