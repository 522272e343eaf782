"""Measures the CPU time that metering adds inside a program, for a prompt of 200 KB.

Each language runs the same program twice with the official OpenAI client, once with `init` and once
without. The two processes take turns, so that a change in the machine's load affects both. The time
covers all threads of the program, but not the private node.

For each line of input, a program makes that many calls and prints its CPU time per call in
milliseconds. At the end, a metered program prints its remaining budget.
"""

import argparse
import os
import subprocess
import sys
from contextlib import ExitStack
from decimal import Decimal
from pathlib import Path
from statistics import median

from support.benchmark import Target, print_table, print_targets
from support.model_server import ModelServer, Reply
from support.paths import ROOT

WARMUP_ROUNDS, ROUNDS, CALLS = 3, 15, 10
BUDGET = 1000
REPLY = Reply("Done.", input_tokens=50_000, output_tokens=100)
CALL_COST = Decimal("0.126")
PYTHON = """
import sys, time
import openai

if budget := sys.argv[1]:
    import haltgate
    haltgate.init(budget_usd=budget)
client = openai.OpenAI()
prompt = "The committee reviewed all the figures. " * 5000
for calls in map(int, sys.stdin):
    start = time.process_time()
    for _ in range(calls):
        messages = [{"role": "user", "content": f"{time.time()} {prompt}"}]
        client.chat.completions.create(model="gpt-4o", messages=messages)
    print((time.process_time() - start) * 1000 / calls, flush=True)
if budget:
    print(haltgate.current_session().state().budget_remaining)
"""
TYPESCRIPT = """
import { createInterface } from "node:readline";
import OpenAI from "openai";

const budgetUsd = process.argv[1];
const haltgate = budgetUsd ? await import("haltgate") : undefined;
await haltgate?.init({ budgetUsd });
const client = new OpenAI();
const prompt = "The committee reviewed all the figures. ".repeat(5000);
for await (const calls of createInterface({ input: process.stdin })) {
  const start = process.cpuUsage();
  for (let call = 0; call < Number(calls); call++) {
    const messages = [{ role: "user", content: `${Date.now()} ${prompt}` }];
    await client.chat.completions.create({ model: "gpt-4o", messages });
  }
  const { user, system } = process.cpuUsage(start);
  console.log((user + system) / 1000 / Number(calls));
}
if (haltgate) console.log((await haltgate.currentSession().state()).budgetRemaining);
"""
COMMANDS = {
    "python": [sys.executable, "-c", PYTHON],
    "typescript": ["node", "--input-type=module", "--eval", TYPESCRIPT],
}


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the CPU time that metering adds.")
    parser.add_argument("--language", choices=COMMANDS, help="the default is both")
    parser.add_argument("--sdks", type=Path, default=ROOT / "sdk", help="the directory of the SDKs")
    options = parser.parse_args()
    languages = [options.language] if options.language else COMMANDS
    rows = [(name, *measure(COMMANDS[name], options.sdks / name)) for name in languages]
    print_table(["SDK", "Without Haltgate (ms)", "With Haltgate (ms)", "Added (ms)"], rows)
    targets = [
        Target(f"Added time in {name} (ms)", added, "at most", 2) for name, *_, added in rows
    ]
    sys.exit(not print_targets(targets))


def measure(command: list[str], sdk: Path) -> tuple[float, float, float]:
    """Returns the median times without and with Haltgate, and the median of their differences."""
    with ModelServer(REPLY, max_recorded=1) as server, ExitStack() as stack:
        env = os.environ | {"OPENAI_BASE_URL": server.openai_url, "OPENAI_API_KEY": "not-a-key"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        # Both runtimes import the SDK from the working directory.
        alone, metered = (
            stack.enter_context(subprocess.Popen([*command, budget], cwd=sdk, env=env, **pipes))
            for budget in ("", str(BUDGET))
        )
        rounds = [(run_round(alone), run_round(metered)) for _ in range(WARMUP_ROUNDS + ROUNDS)]
        charge = BUDGET - Decimal(metered.communicate()[0])
        assert charge >= len(rounds) * CALLS * CALL_COST, "some calls were not metered"
    samples = [(before, after, after - before) for before, after in rounds[WARMUP_ROUNDS:]]
    return tuple(map(median, zip(*samples)))


def run_round(program: subprocess.Popen[str]) -> float:
    print(CALLS, file=program.stdin, flush=True)
    return float(program.stdout.readline())


if __name__ == "__main__":
    main()
