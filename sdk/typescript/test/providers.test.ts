/** Tests what `fetch` holds, sends and reports for each provider, without a node or a server. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test, type TestContext } from "node:test";

import { ModelCall, type ModelCallOptions, type Verdict } from "../src/index.js";
import { ESTIMATE_WARNING, WHOLE_LIMIT_WARNING } from "../src/models/constants.js";
import { shared } from "../src/shared.js";
import { type Exchange, replay } from "./support/replay.js";

type Json = Record<string, any>;

const CASES = new URL("../../../tests/data/model-calls/cases.json", import.meta.url);
const CHAT = { model: "m", messages: [] };

/** Makes a request in a session that grants `verdict`, and returns everything that it caused. */
async function send(
  url: string,
  body: Json | FormData,
  { verdict = {}, headers = {}, isPrivate = false, ...reply }: Json = {},
) {
  let [hold, report] = [] as (Json | undefined)[];
  const modelCall = async (model: string, options: ModelCallOptions) => {
    hold = { model, ...options };
    return new ModelCall(model, options, {
      verdict: { coveredInputTokens: 0, warnings: [], ...verdict } as Verdict,
      signal: new AbortController().signal,
      pollForHalt: () => () => {},
      settle: async (outcome) => void (report = outcome),
    });
  };
  const exchange: Exchange = {
    url: url.includes("://") ? url : `https://${url}`,
    request: { body: body instanceof FormData ? body : JSON.stringify(body), headers },
    contentType: "application/json",
    response: "{}",
    ...reply,
  };
  const otherModels: string[] = [];
  const checkOtherModel = async (model: string) => void otherModels.push(model);
  const session = { halted: undefined, isPrivate, modelCall, checkOtherModel };
  const { sent } = await replay(session, exchange);
  return { hold, report, otherModels, sent: typeof sent === "string" ? JSON.parse(sent) : sent };
}

/** Encodes the events of a shared case. The checksums of AWS are left empty. */
function encode(url: string, events: any[]) {
  if (!url.startsWith("bedrock-runtime")) {
    const lines = events.map((event) =>
      typeof event === "string" ? event : JSON.stringify(event),
    );
    const response = lines.map((line) => `data: ${line}\n\n`).join("");
    return { contentType: "text/event-stream", response };
  }
  const messages = events.map((event) => {
    const chunk = { bytes: Buffer.from(JSON.stringify(event)).toString("base64") };
    const [name, data] = Object.entries(url.includes("/converse") ? event : { chunk })[0]!;
    const header = `\x0b:event-type\x07\x00${String.fromCharCode(name.length)}${name}`;
    const message = Buffer.from(`${"\0".repeat(12)}${header}${JSON.stringify(data)}\0\0\0\0`);
    message.writeUInt32BE(message.length, 0);
    message.writeUInt32BE(header.length, 4);
    return message;
  });
  return { contentType: "application/vnd.amazon.eventstream", response: Buffer.concat(messages) };
}

function setEnvironment(t: TestContext, variables: Record<string, string>): void {
  const { env } = process;
  process.env = variables;
  t.after(() => void (process.env = env));
}

describe("the cases that the proxy and both SDKs share", () => {
  for (const { name, url, request, response, events, expected } of JSON.parse(
    readFileSync(CASES, "utf8"),
  )) {
    test(name, async (t) => {
      t.mock.method(performance, "now", () => 0);
      const reply = events ? encode(url, events) : { response: JSON.stringify(response) };
      const limit = expected.hold.max_output_tokens;
      const verdict = { maxOutputTokens: limit ?? 16_384 };
      const warnings: string[] = [];
      t.mock.method(console, "warn", (text: string) =>
        warnings.push(text.replace("haltgate: ", "")),
      );
      shared("costWarnings", () => new Map()).clear();
      const {
        hold = {},
        report = {},
        otherModels,
      } = await send(url, request, { ...reply, verdict });
      const actual = {
        other_models: otherModels,
        warnings: warnings.sort(),
        hold: {
          model: hold.model,
          provider: hold.provider,
          input_tokens: hold.inputTokens,
          max_output_tokens: limit === null ? null : hold.maxOutputTokens,
          candidates: hold.candidates,
          max_input_tokens: hold.maxInputTokens,
          context_reads: hold.contextReads,
          hosted_tools: hold.hostedTools,
          usage_details: hold.usageDetails,
          fee_nanos: hold.feeNanos,
        },
        usage: {
          model: report.model,
          tokens_in: report.tokens_in,
          tokens_cached: report.tokens_cached ?? 0,
          tokens_cache_write: report.tokens_cache_write ?? 0,
          tokens_out: report.tokens_out,
          usage_details: report.usage_details ?? {},
          price_context: report.price_context ?? {},
          stated_cost_nanos: report.stated_cost_nanos ?? null,
          fee_nanos: report.fee_nanos ?? 0,
          usage_estimated: report.usage_estimated ?? false,
        },
      };
      const expectedWarnings = [...(expected.warnings ?? [])];
      if (expected.usage.usage_estimated) {
        const isWholeLimit = expected.usage.tokens_out === limit;
        expectedWarnings.push(isWholeLimit ? WHOLE_LIMIT_WARNING : ESTIMATE_WARNING);
      }
      assert.deepEqual(actual, {
        other_models: [],
        ...expected,
        warnings: expectedWarnings.sort(),
      });
    });
  }
});

test("each provider gets the output limit in the field that it accepts", async () => {
  const azure = "x.openai.azure.com/openai/deployments/d/chat/completions?api-version=";
  for (const [url, added] of Object.entries({
    "api.openai.com/v1/chat/completions": { max_completion_tokens: 500 },
    "api.mistral.ai/v1/chat/completions": { max_tokens: 500 },
    "api.deepseek.com/chat/completions": { max_tokens: 500 },
    [`${azure}2024-06-01`]: { max_tokens: 500 },
    [`${azure}2024-10-21`]: { max_completion_tokens: 500 },
    "chatgpt.com/backend-api/codex/responses": {},
    "bedrock-runtime.us-east-1.amazonaws.com/model/a.b/converse": {
      inferenceConfig: { maxTokens: 500 },
    },
  })) {
    const { sent } = await send(url, CHAT, { verdict: { maxOutputTokens: 500 } });
    assert.deepEqual(sent, { ...CHAT, ...added }, url);
  }
});

test("a signed request is sent unchanged, and its whole limit is held", async () => {
  const url = "bedrock-runtime.us-east-1.amazonaws.com/model/us.a.b-v1%3A0/converse";
  const headers = { authorization: "AWS4-HMAC-SHA256 Credential=x" };
  const limited = await send(url, { inferenceConfig: { maxTokens: 9000 } }, { headers });
  const { model, minOutputTokens, maxOutputTokens } = limited.hold!;
  assert.deepEqual([model, minOutputTokens, maxOutputTokens], ["us.a.b-v1:0", 9000, 9000]);
  const { sent, hold } = await send(url, { messages: [] }, { headers });
  assert.deepEqual([sent, hold?.maxOutputTokens], [{ messages: [] }, 128_000]);
});

test("searches are limited to what the hold covers", async () => {
  const request = { ...CHAT, max_tokens: 100, tools: [{ type: "web_search_20250305" }] };
  const uses = async (coveredInputTokens: number) => {
    const verdict = { coveredInputTokens };
    return (await send("api.anthropic.com/v1/messages", request, { verdict })).sent.tools[0]
      .max_uses;
  };
  assert.deepEqual([await uses(0), await uses(1), await uses(100_000)], [undefined, 1, 2]);
});

test("in shadow mode, a request only asks for usage", async () => {
  const request = { ...CHAT, stream: true };
  const sent = async (forwardUnchanged: boolean) => {
    const verdict = { forwardUnchanged };
    return (await send("api.openai.com/v1/chat/completions", request, { verdict })).sent;
  };
  assert.deepEqual(await sent(true), { ...request, stream_options: { include_usage: true } });
  assert.ok((await sent(false)).max_completion_tokens);
});

test("a transcription is held by the size of its file, and charged by its duration", async () => {
  const form = new FormData();
  form.set("model", "whisper-1");
  form.set("file", new Blob([new Uint8Array(20_000)]));
  const reply = { response: '{"duration": "2.5"}' };
  const { hold, report, sent } = await send("api.openai.com/v1/audio/transcriptions", form, reply);
  assert.equal(sent, form);
  assert.deepEqual(hold?.usageDetails, { input_audio_seconds: 10 });
  assert.deepEqual(report?.usage_details, { input_audio_seconds: 3 });
});

test("the duration of a WAV file follows from its samples, and not from its stated rate", async () => {
  const file = Buffer.alloc(1_152_000);
  file.write("RIFF....WAVEfmt ");
  // The file has uncompressed stereo sound, with 24 bits at 96 kHz.
  file.writeUInt16LE(1, 20);
  file.writeUInt16LE(2, 22);
  file.writeUInt32LE(96_000, 24);
  file.writeUInt16LE(24, 34);
  const form = new FormData();
  form.set("model", "whisper-1");
  form.set("file", new Blob([file]));
  const { hold } = await send("api.openai.com/v1/audio/transcriptions", form);
  assert.deepEqual(hold?.usageDetails, { input_audio_seconds: 2 });
});

test("a gateway timeout is charged, and a rejection is not", async () => {
  for (const [status, tokens] of [
    [504, 500],
    [503, undefined],
  ]) {
    const request = { ...CHAT, max_tokens: 500 };
    const { report } = await send("api.openai.com/v1/chat/completions", request, { status });
    assert.equal(report?.tokens_out, tokens);
  }
});

test("the headers of Bedrock select a price", async () => {
  const url = "bedrock-runtime.us-east-1.amazonaws.com/model/anthropic.claude/invoke";
  const headers = { "X-Amzn-Bedrock-PerformanceConfig-Latency": "optimized" };
  const { report } = await send(url, { messages: [] }, { headers });
  assert.deepEqual(report?.price_context, { latency: "optimized" });
});

test("slow speech holds more output", async () => {
  const request = { model: "gpt-4o-mini-tts", input: "Hello", speed: 0.25 };
  const { hold } = await send("api.openai.com/v1/audio/speech", request);
  assert.equal(hold?.maxOutputTokens, 40);
});

test("a router must not ask models that the hold cannot cover", async () => {
  for (const options of [
    { plugins: [{ id: "fusion" }] },
    { tools: [{ type: "openrouter:advisor" }] },
    { tools: [{ type: "openrouter:advisor", parameters: { model: "a", tools: [{}] } }] },
    { providerOptions: { gateway: { models: ["other"] } } },
    { model: "m:free", tools: [{ type: "openrouter:subagent", parameters: { model: "other" } }] },
  ]) {
    const sent = send("openrouter.ai/api/v1/chat/completions", { ...CHAT, ...options });
    await assert.rejects(sent, { reason: "not_metered" });
  }
});

test("a Gemini stream in the form of an array is charged its usage", async () => {
  const url = "generativelanguage.googleapis.com/v1beta/models/m:streamGenerateContent";
  const usageMetadata = { promptTokenCount: 7, candidatesTokenCount: 3 };
  const response = JSON.stringify([{}, { candidates: [{ finishReason: "STOP" }], usageMetadata }]);
  const { report = {} } = await send(url, { contents: [] }, { response });
  assert.deepEqual(
    [report.tokens_in, report.tokens_out, report.usage_estimated],
    [7, 3, undefined],
  );
});

test("a request is metered, passed on or refused", async () => {
  for (const [url, expected] of Object.entries({
    "api.groq.com/openai/v1/chat/completions": "groq",
    "API.GROQ.COM./openai/v1/chat/completions/": "groq",
    "llm.example.com/assistants/v1/chat/completions": "openai",
    "llm.example.com/claude/v1/messages": "anthropic",
    "gateway.ai.cloudflare.com/v1/a/b/groq/chat/completions": "cloudflare-gateway",
    "api.openai.com/v1/traces/ingest": "free",
    "api.openai.com/v1/files": "free",
    "api.anthropic.com/v1/oauth/token": "free",
    "api.cloudflare.com/client/v4/zones": "free",
    "app.example.com/chats/1/messages": "free",
    "api.openai.com/v1/batches": "not_metered",
    "api.cohere.com/v2/chat": "not_metered",
    "bedrock-runtime.us-east-1.amazonaws.com/model/meta.llama3/invoke": "not_metered",
    "generativelanguage.googleapis.com/v1beta/models/imagen-4:predict": "not_metered",
  })) {
    const outcome = await send(url, { ...CHAT, instances: [] }).then(
      ({ hold }) => hold?.provider ?? "free",
      (error) => error.reason,
    );
    assert.equal(outcome, expected, url);
  }
});

test("under haltgate run, only a private node counts what the proxy counts", async (t) => {
  const proxy = "http://127.0.0.1:2/secret";
  setEnvironment(t, { HALTGATE_PROXY_URL: proxy, HTTPS_PROXY: "http://run:x@127.0.0.1:2" });
  const provider = async (url: string, isPrivate = false) =>
    (await send(`${url}/chat/completions`, CHAT, { isPrivate })).hold?.provider;
  assert.equal(await provider(`${proxy}/groq`), undefined);
  assert.equal(await provider(`${proxy}/groq`, true), "groq");
  // The global `fetch` of this process ignores HTTPS_PROXY.
  assert.equal(await provider("api.groq.com/openai/v1"), "groq");

  const { EnvHttpProxyAgent, getGlobalDispatcher, setGlobalDispatcher } = await import("undici");
  const original = getGlobalDispatcher();
  t.after(() => setGlobalDispatcher(original));
  setGlobalDispatcher(new EnvHttpProxyAgent());
  assert.equal(await provider("api.groq.com/openai/v1"), undefined);
  assert.equal(await provider("api.groq.com/openai/v1", true), "groq");
  assert.equal(await provider("llm.example.com/v1"), "openai");
  process.env.HTTPS_PROXY = "http://proxy.example.com";
  assert.equal(await provider("api.groq.com/openai/v1"), "groq");
});
