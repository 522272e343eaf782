/**
 * Sends recorded requests under `init`, for `tests/e2e/llm_proxy/test_sdk_recordings.py`.
 *
 * It reads them from standard input, and prints one line with each response, or `null` if the SDK
 * has refused the request.
 */

import { readFileSync } from "node:fs";
import { json } from "node:stream/consumers";

import { ProxyAgent, setGlobalDispatcher } from "undici";

import * as haltgate from "../../src/index.js";

const { server, ca, requests } = (await json(process.stdin)) as {
  server: string;
  ca: string;
  requests: Record<"name" | "method" | "url" | "body", string>[];
};

setGlobalDispatcher(new ProxyAgent({ uri: server, requestTls: { ca: readFileSync(ca) } }));
await haltgate.init({ defaultRules: false });
for (const { name, method, url, body } of requests) {
  const result = await haltgate.run({ key: name }, async () => {
    try {
      const headers = { "user-agent": name };
      const response = await fetch(url, { method, headers, body: body || null });
      const content = Buffer.from(await response.arrayBuffer()).toString("base64");
      return [response.status, Object.fromEntries(response.headers), content];
    } catch (error) {
      if (error instanceof haltgate.Denied && error.reason === "not_metered") return null;
      throw error;
    }
  });
  console.log(JSON.stringify(result));
}
await haltgate.shutdown();
