// The agent of sdk_agent.py on the official Node SDKs, which are installed in NODE_CLIENTS.
//
// Usage: node sdk_agent.mjs chat|responses|messages|gemini PROMPT

import { execSync } from "node:child_process";
import { createRequire } from "node:module";

const require = createRequire(`${process.env.NODE_CLIENTS}/`);
const schema = { type: "object", properties: { command: { type: "string" } } };

function shell({ command }) {
  execSync(command);
  return "The command succeeded.";
}

// Each function takes one turn, and returns whether the model has called a tool.
const turns = {
  async chat(history, stream) {
    const api = new (require("openai").OpenAI)().chat.completions;
    const tools = [{ type: "function", function: { name: "shell", parameters: schema } }];
    const request = { model: "gpt-4o", messages: history, tools };
    const reply = await (stream ? api.stream(request).finalChatCompletion() : api.create(request));
    const { message, finish_reason } = reply.choices[0];
    console.log(message.content);
    history.push(message);
    for (const call of message.tool_calls ?? []) {
      const content = shell(JSON.parse(call.function.arguments));
      history.push({ role: "tool", tool_call_id: call.id, content });
    }
    return finish_reason === "tool_calls";
  },

  async responses(history, stream) {
    const api = new (require("openai").OpenAI)().responses;
    const tools = [{ type: "function", name: "shell", parameters: schema }];
    const request = { model: "gpt-4o", input: history, tools };
    const { output } = await (stream ? api.stream(request).finalResponse() : api.create(request));
    console.log(...output.flatMap((item) => item.content ?? []).map((part) => part.text));
    history.push(...output);
    const calls = output.filter((item) => item.type === "function_call");
    for (const call of calls) {
      const result = shell(JSON.parse(call.arguments));
      history.push({ type: "function_call_output", call_id: call.call_id, output: result });
    }
    return calls.length > 0;
  },

  async messages(history, stream) {
    const api = new (require("@anthropic-ai/sdk").Anthropic)().messages;
    const tools = [{ name: "shell", input_schema: schema }];
    const request = { model: "claude-sonnet-4-6", max_tokens: 16000, messages: history, tools };
    const reply = await (stream ? api.stream(request).finalMessage() : api.create(request));
    console.log(...reply.content.map((block) => block.text ?? ""));
    const content = reply.content
      .filter((block) => block.type === "tool_use")
      .map((call) => ({ type: "tool_result", tool_use_id: call.id, content: shell(call.input) }));
    history.push({ role: "assistant", content: reply.content }, { role: "user", content });
    return reply.stop_reason === "tool_use";
  },

  async gemini(history, stream) {
    const api = new (require("@google/genai").GoogleGenAI)({}).models;
    const tools = [{ functionDeclarations: [{ name: "shell", parametersJsonSchema: schema }] }];
    const request = { model: "gemini-3.1-pro-preview", contents: history, config: { tools } };
    const chunks = stream ? api.generateContentStream(request) : [api.generateContent(request)];
    const parts = [];
    for await (const chunk of await chunks) parts.push(...chunk.candidates[0].content.parts);
    console.log(parts.map((part) => part.text ?? "").join(""));
    const results = parts
      .flatMap((part) => part.functionCall ?? [])
      .map(({ name, args }) => ({ functionResponse: { name, response: { output: shell(args) } } }));
    history.push({ role: "model", parts }, { role: "user", parts: results });
    return results.length > 0;
  },
};

const [api, text] = process.argv.slice(2);
const prompt = api === "gemini" ? { parts: [{ text }] } : { content: text };
for (const stream of [true, false]) {
  const history = [{ role: "user", ...prompt }];
  try {
    while (await turns[api](history, stream));
  } catch (error) {
    console.log(error.message);
    process.exitCode = 1;
  }
}
