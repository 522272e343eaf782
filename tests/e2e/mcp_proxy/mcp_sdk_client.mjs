// Uses an MCP server through the official TypeScript client, and prints the results as JSON.
//
// Usage: node mcp_sdk_client.mjs auto|legacy URL|COMMAND...

import { Client, StreamableHTTPClientTransport } from "@modelcontextprotocol/client";
import { StdioClientTransport } from "@modelcontextprotocol/client/stdio";

const [mode, command, ...args] = process.argv.slice(2);
const client = new Client({ name: "test", version: "1" }, { versionNegotiation: { mode } });
await client.connect(
  command.startsWith("http://")
    ? new StreamableHTTPClientTransport(new URL(command))
    : new StdioClientTransport({ command, args, env: process.env }),
);
const call = async (name, args) => {
  const result = await client.callTool({ name, arguments: args }, { onprogress() {} });
  return [result.isError ?? false, result.content[0].text];
};
const results = {
  revision: client.getNegotiatedProtocolVersion(),
  tools: (await client.listTools()).tools.map((tool) => tool.name),
  echo: await call("echo", { message: "hello" }),
  forbidden: await call("forbidden", {}),
  pay: await call("pay", { amount: 5 }),
  note: (await client.readResource({ uri: "note://first" })).contents[0].text,
};
console.log(JSON.stringify(results));
await client.close();
