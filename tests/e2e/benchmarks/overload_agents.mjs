// Runs agents that use the TypeScript SDK for benchmark_overload.py, until standard input ends.
// Each has its own client. tests/bench/src/fleet/event.rs describes the output.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Denied, Haltgate } from "../../../sdk/typescript/dist/index.js";

const { endpoints, ca, firstAgent, agents, estimate, cost } = JSON.parse(process.argv[2]);
const now = () => Date.now() / 1000;

async function runAgent(agent) {
  const record = (kind, started, detail = "") =>
    console.log(JSON.stringify([kind, agent, started, now(), detail]));
  const client = new Haltgate({ endpoints, ca, apiKey: process.env.HALTGATE_API_KEY });
  const session = client.session();
  session.onHalt((reason) => record("halted", now(), reason));
  await sleep(Math.random() * 1000);
  while (!process.stdin.readableEnded) {
    const [started, query] = [now(), randomUUID()];
    try {
      await session.call("web_search", { query }, { estimate }, (call) => {
        record("allowed", started);
        call.done({ cost, result: query });
      });
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      if (error.verdict) record("denied", started, error.reason);
      else record("call_failed", started, error.message);
    }
    await sleep(1000);
  }
  await session.end();
  await client.close(30_000);
}

process.stdin.resume();
await Promise.all(Array.from({ length: agents }, (_, index) => runAgent(firstAgent + index)));
