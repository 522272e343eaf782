/** Compares the SDK's tokens and charges with recorded traffic in `HALTGATE_CONFORMANCE`. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";
import { gunzipSync } from "node:zlib";

import { Denied } from "../../src/index.js";
import { Fixture } from "../model-fixture.js";
import { replay } from "../support/replay.js";

type Json = Record<string, any>;

const FILE = `${process.env.HALTGATE_CONFORMANCE}/provider-traffic/traffic.jsonl.gz`;
const BUDGET = 10_000;
const MIN_SHARE = 0.97;
const REPORTED = {
  input_tokens: "tokens_in",
  output_tokens: "tokens_out",
  cache_read_tokens: "tokens_cached",
  cache_write_tokens: "tokens_cache_write",
};

describe("recorded traffic", () => {
  const fixture = new Fixture();

  /** Returns what is wrong with the metering of a recording, or `correct`. */
  async function check(recording: Json): Promise<string> {
    const { base, path, expected, response, response_base64: base64 } = recording;
    const session = fixture.session({ budget: `${BUDGET}` });
    fixture.reports = [];
    try {
      await replay(session, {
        url: `https://${base}${path}`,
        request: { method: recording.method, body: recording.request },
        contentType: recording.content_type,
        response: response ?? Buffer.from(base64 ?? "", "base64"),
      });
      const [report] = fixture.reports;
      if (!report) return "not metered";
      const differs = ([unit, field]: [string, string]) =>
        (report[field] ?? 0) !== (expected.usage[unit] ?? 0);
      const costs = [expected.provider_usd ?? expected.list_usd ?? []].flat().map(Number);
      // The list prices of these models apply only to the Gemini API.
      const isPriced = costs.length > 0 && !/aiplatform.*gemini-2\.5/.test(base + path);
      if (Object.entries(REPORTED).some(differs)) return "other tokens";
      const charge = BUDGET - Number((await session.state()).budgetRemaining);
      const isEqual = (cost: number) => Math.abs(charge - cost) <= 1e-8 + cost / 1000;
      return !isPriced || costs.some(isEqual) ? "correct" : "other charge";
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      return error.reason;
    } finally {
      await session.end();
    }
  }

  test("at least 97 % of the calls that are not refused are charged as recorded", async (t) => {
    const lines = gunzipSync(readFileSync(FILE)).toString().trim().split("\n");
    const recordings = lines.map((line): Json => JSON.parse(line)).filter((each) => each.expected);
    const results = new Map<string, string[]>();
    for (const recording of recordings) {
      const result = await check(recording);
      const isListed = result !== "correct" && result !== "not_metered";
      const key = isListed ? `${result} (${recording.provider} ${recording.endpoint})` : result;
      results.set(key, [...(results.get(key) ?? []), recording.id]);
    }
    for (const [key, ids] of results)
      t.diagnostic(`${key}: ${ids.length}, as in ${ids.slice(0, 3)}`);
    const count = (key: string) => results.get(key)?.length ?? 0;
    assert(count("not_metered") < recordings.length / 10);
    assert(count("correct") >= MIN_SHARE * (recordings.length - count("not_metered")));
  });
});
