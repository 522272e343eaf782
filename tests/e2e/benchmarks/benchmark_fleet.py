"""Runs a fleet against three nodes with default settings, kills the leader, and halts the fleet.

Run this through `make bench SUITE=fleet`. docs/internals/benchmark-method.md describes the load.
The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import re
import resource
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

from support.benchmark import (
    Target,
    cpu_seconds,
    peak_memory_mib,
    percentile,
    print_table,
    print_targets,
)
from support.cluster import ThreeNodeCluster
from support.paths import BINARY

from haltgate import Denied, Haltgate
from haltgate.client import Session

OPEN_FILES = 20_000
# The amounts differ, so that a lost report changes the spend even if its hold has expired.
ESTIMATE, COST = Decimal("0.002"), Decimal("0.001")
HALTED = "run_halted:organization"
PROGRESS_SECONDS = 10
# The minimum seconds between the calls of an agent. The SDK moves a busier client to the leader,
# and the load generator does not imitate that.
MIN_CALL_INTERVAL = 2
# The groups of agents. The first two are the fleet.
SIMULATED, SDK, OTHER = "Simulated agents", "Python SDK", "Second organization"


class Event(NamedTuple):
    """An operation of an agent. tests/bench/src/fleet/event.rs describes the fields."""

    group: str
    kind: str
    agent: int
    started: float
    ended: float
    detail: str = ""


def main(stack: ExitStack, options: argparse.Namespace) -> bool:
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES))
    cluster = ThreeNodeCluster()
    stack.callback(cluster.stop)
    print(f"the cluster and the agents' events are in {cluster.directory}")
    for organization in "org/acme", "org/other":
        cluster.set_budget(organization, "1000000")
    pager = cluster.cli("access", "api-key", "issue", "cluster/operator/pager", "--halts-only")[
        "key"
    ]

    run = Run(stack, cluster, options)
    run.observe(options.start_seconds)
    full_load_at = time.time()
    run.observe(options.seconds / 2)
    leader = cluster.kill_leader()
    del run.processes[f"Node {leader + 1}"]
    run.log(f"killed the leader, node {leader + 1}")
    run.observe(options.seconds / 2)

    halt_sent_at = time.time()
    halt = {"scope": "org/acme", "reason": "benchmark"}
    cluster.post((leader + 1) % 3, "/v1/admin/halts/engage", halt, pager)
    halted_at = time.time()
    run.log(f"halted the fleet in {halted_at - halt_sent_at:.2f} s")
    # Every agent calls at least once more.
    run.observe(options.agents / options.rate + 3)
    run.stop()

    print_measurements(run)
    return print_targets(
        load_targets(run, full_load_at, halt_sent_at)
        + halt_targets(run, halt_sent_at, halted_at)
        + spend_targets(run)
    )


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default, meaning in [
        ("agents", 10_000, "the number of simulated agents"),
        ("rate", 500, "their total number of calls per second"),
        ("start-seconds", 50, "the time over which they start"),
        ("seconds", 900, "the time from the last start to the halt"),
        ("processes", 4, "the number of processes that simulate them"),
        ("sdk-agents", 10, "the number of additional agents that use the Python SDK"),
    ]:
        parser.add_argument(
            f"--{name}", type=int, default=default, help=f"{meaning} (default: {default})"
        )
    parser.add_argument(
        "--generator",
        default=Path(BINARY).with_name("haltgate-bench"),
        help="the program `haltgate-bench` (default: next to HALTGATE_BIN)",
    )
    options = parser.parse_args()
    if any(isinstance(value, int) and value < 1 for value in vars(options).values()):
        parser.error("all numbers must be at least 1")
    if options.agents < options.rate * MIN_CALL_INTERVAL:
        parser.error(f"--agents must be at least {MIN_CALL_INTERVAL} times --rate")
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < OPEN_FILES:
        parser.error(f"the limit on open files is too low; run `ulimit -n {OPEN_FILES}` as root")
    return options


class Run:
    """Starts all agents, and collects their events and the resource usage of each process."""

    def __init__(
        self, stack: ExitStack, cluster: ThreeNodeCluster, options: argparse.Namespace
    ) -> None:
        self.cluster, self.options, self.started_at = cluster, options, time.time()
        self.size = options.agents + options.sdk_agents
        self.events: dict[str, list[Event]] = defaultdict(list)
        self.usage: dict[str, list[Usage]] = defaultdict(list)
        self.generators = [
            LoadProcess(stack, cluster, options, index) for index in range(options.processes)
        ]
        self.sdk = SdkAgents(stack, cluster, range(options.agents, self.size))
        self.processes = {f"Node {id}": node for id, node in cluster.local.processes.items()}
        for number, generator in enumerate(self.generators, 1):
            self.processes[f"Load process {number}"] = generator.process
        self._watching: set[int] = set()
        self._sample_usage()

    def select(self, kind: str, *groups: str) -> list[Event]:
        """Returns the events of one kind, by default those of the fleet."""
        return [event for event in self.events[kind] if event.group in (groups or (SIMULATED, SDK))]

    def observe(self, seconds: float) -> None:
        """Lets the agents run, and prints their progress."""
        end = time.monotonic() + seconds
        for remaining in range(math.ceil(seconds / PROGRESS_SECONDS), 0, -1):
            time.sleep(max(0, end - time.monotonic()) / remaining)
            self._sample_usage()
            self._print_progress(self._collect())

    def stop(self) -> None:
        """Stops the calls, and waits for the remaining reports."""
        for generator in self.generators:
            generator.stop()
        self.sdk.stop()
        self._collect()

    def log(self, text: str) -> None:
        print(f"{time.time() - self.started_at:4.0f} s: {text}", flush=True)

    def _collect(self) -> list[Event]:
        events = [event for generator in self.generators for event in generator.new_events()]
        events += self.sdk.new_events()
        for event in events:
            self.events[event.kind].append(event)
            if event.kind == "stream_opened":
                self._watching.add(event.agent)
            elif event.kind == "stream_failed":
                self._watching.discard(event.agent)
        return events

    def _sample_usage(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is not None:
                sys.exit(f"{name} exited with status {process.returncode}")
            self.usage[name].append(Usage.of(process.pid))

    def _print_progress(self, events: list[Event]) -> None:
        verdicts = milliseconds([event for event in events if event.kind in ("allowed", "denied")])
        nodes = [self.usage[name][-2:] for name in self.processes if name.startswith("Node")]
        seconds = nodes[0][1].time - nodes[0][0].time
        self.log(
            f"{len(self._watching):,} streams, {len(verdicts) / seconds:.0f} verdicts/s, "
            f"p50 {percentile(verdicts, 50):.0f} ms, p99 {percentile(verdicts, 99):.0f} ms; nodes: "
            + ", ".join(
                f"{now.cores_since(before):.0%} CPU {now.peak_mib:.0f} MiB {now.files} files"
                for before, now in nodes
            )
        )
        for (group, kind, cause), count in failures_by_cause(events).most_common(4):
            print(f"{count:14,} {kind} ({group}): {cause}", flush=True)


class Usage(NamedTuple):
    """The resource usage of a process at one time."""

    time: float
    cpu_seconds: float
    peak_mib: float
    files: int

    @classmethod
    def of(cls, pid: int) -> Usage:
        files = len(os.listdir(f"/proc/{pid}/fd"))
        return cls(time.monotonic(), cpu_seconds(pid), peak_memory_mib(pid), files)

    def cores_since(self, earlier: Usage) -> float:
        return (self.cpu_seconds - earlier.cpu_seconds) / (self.time - earlier.time)


class LoadProcess:
    """A process that simulates a share of the agents until its standard input is closed."""

    def __init__(
        self, stack: ExitStack, cluster: ThreeNodeCluster, options: argparse.Namespace, index: int
    ) -> None:
        first, end = (options.agents * share // options.processes for share in (index, index + 1))
        arguments = {
            "ca": cluster.ca,
            "first-agent": first,
            "agents": end - first,
            "start-ms": options.start_seconds * 1000,
            "interval-ms": options.agents * 1000 // options.rate,
            "estimate": f"{ESTIMATE:.9f}",
            "cost": f"{COST:.9f}",
        }
        flags = [f"--{name}={value}" for name, value in arguments.items()]
        # Unlike a pipe, a file never makes the agents wait for this process.
        path = cluster.directory / f"events-{index}.jsonl"
        with path.open("wb") as output:
            self.process = subprocess.Popen(
                [options.generator, "fleet", *flags, *cluster.https],
                env={"HALTGATE_API_KEY": cluster.api_key},
                stdin=subprocess.PIPE,
                stdout=output,
            )
        stack.callback(self.process.kill)
        self._output, self._incomplete_line = stack.enter_context(path.open("rb")), b""

    def new_events(self) -> Iterator[Event]:
        *lines, self._incomplete_line = (self._incomplete_line + self._output.read()).split(b"\n")
        return (Event(SIMULATED, *fields) for fields in json.loads(b"[%s]" % b",".join(lines)))

    def stop(self) -> None:
        self.process.communicate()


class SdkAgents:
    """Agents that use the real SDK, each with its own client and thread."""

    def __init__(self, stack: ExitStack, cluster: ThreeNodeCluster, agents: range) -> None:
        self._cluster, self._stopped = cluster, threading.Event()
        self._events: deque[Event] = deque()
        other_key = cluster.cli("access", "api-key", "issue", "org/other/agent/bot-1")["key"]
        pool = stack.enter_context(ThreadPoolExecutor(len(agents) + 1))
        stack.callback(self._stopped.set)
        self._threads = [pool.submit(self._run_in_fleet, agent) for agent in agents]
        self._threads.append(pool.submit(self._run_in_other_organization, other_key))

    def new_events(self) -> list[Event]:
        return [self._events.popleft() for _ in range(len(self._events))]

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.result()

    def _run_in_fleet(self, agent: int) -> None:
        client = self._client(self._cluster.api_key)
        session = client.session()
        session.on_halt(lambda reason: self._record(SDK, "halted", agent, time.time(), reason))
        while not self._stopped.wait(1):
            self._call(SDK, agent, session)
        session.end()
        client.close(timeout=30)

    def _run_in_other_organization(self, key: str) -> None:
        """Makes short runs, each of which needs new connections and a new session."""
        while not self._stopped.is_set():
            client = self._client(key)
            session = client.session()
            for _ in range(10):
                self._call(OTHER, 0, session)
                self._stopped.wait(0.2)
            session.end()
            client.close(timeout=30)

    def _client(self, key: str) -> Haltgate:
        urls = [f"https://{address}" for address in self._cluster.https]
        return Haltgate(urls, api_key=key, ca=self._cluster.ca)

    def _call(self, group: str, agent: int, session: Session) -> None:
        started, query = time.time(), os.urandom(8).hex()
        try:
            with session.call("web_search", {"query": query}, estimate=ESTIMATE) as call:
                self._record(group, "allowed", agent, started)
                call.done(cost=COST, result=query)
        except Denied as error:
            kind, detail = (
                ("call_failed", error) if error.verdict is None else ("denied", error.reason)
            )
            self._record(group, kind, agent, started, str(detail))

    def _record(self, group: str, kind: str, agent: int, started: float, detail: str = "") -> None:
        self._events.append(Event(group, kind, agent, started, time.time(), detail))


def print_measurements(run: Run) -> None:
    operations = [
        (group, kind, len(times), *(percentile(times, percent) for percent in (50, 99, 100)))
        for group in (SIMULATED, SDK, OTHER)
        for kind in ("session_opened", "stream_opened", "polled", "allowed", "reported", "denied")
        if (times := milliseconds(run.select(kind, group)))
    ]
    print_table(["Agents", "Event", "Count", "p50 (ms)", "p99 (ms)", "Maximum (ms)"], operations)
    processes = [
        (
            name if name in run.processes else f"{name} (killed)",
            samples[-1].peak_mib,
            samples[-1].cores_since(samples[0]),
            max(now.cores_since(before) for before, now in itertools.pairwise(samples)),
            max(sample.files for sample in samples),
        )
        for name, samples in run.usage.items()
    ]
    header = ["Process", "Peak memory (MiB)", "Mean CPU (cores)", "Peak CPU (cores)", "Open files"]
    print_table(header, processes)
    failures = failures_by_cause([*itertools.chain(*run.events.values())])
    rows = [(*cause, count) for cause, count in sorted(failures.items())]
    print_table(["Agents", "Event", "Cause", "Count"], rows)


def load_targets(run: Run, start: float, end: float) -> list[Target]:
    """Returns the targets for the full load, which lasted from `start` until the halt at `end`."""
    connected_at = time_of_last_agent(run.select("stream_opened"), run.options.agents)
    allowed = sum(start <= event.ended < end for event in run.select("allowed", SIMULATED))
    stops = run.select("denied") + run.select("halted")
    wrong = sum(event.ended < end or event.detail != HALTED for event in stops)
    other = len(run.select("call_failed", OTHER) + run.select("denied", OTHER))
    memory = max(usage[-1].peak_mib for name, usage in run.usage.items() if name.startswith("Node"))
    # Calls have random phases, so the number within a period varies a little.
    rate = run.options.rate * 99 // 100
    return [
        Target(
            "Seconds until all agents are connected", connected_at - run.started_at, "at most", 60
        ),
        Target("Allowed calls per second", allowed / (end - start), "at least", rate),
        Target("Calls that failed after retries", len(run.select("call_failed")), "exactly", 0),
        Target("Wrong denials and stops", wrong, "exactly", 0),
        Target("Unsuccessful calls of the second organization", other, "exactly", 0),
        Target("Peak memory of a node (MiB)", memory, "at most", 1536),
    ]


def halt_targets(run: Run, sent_at: float, returned_at: float) -> list[Target]:
    halts = [event for event in run.select("halted") if event.detail == HALTED]
    arrival = time_of_last_agent(halts, run.size) - sent_at
    denied = {event.agent for event in run.select("denied") if event.detail == HALTED}
    allowed = sum(event.started > returned_at for event in run.select("allowed"))
    return [
        Target("Seconds until the halt returns", returned_at - sent_at, "at most", 1),
        Target("Agents that received the halt", len({e.agent for e in halts}), "exactly", run.size),
        Target("Seconds until the halt reaches the last agent", arrival, "at most", 2),
        Target("Agents that were denied a call by the halt", len(denied), "exactly", run.size),
        Target("Calls that were allowed after the halt", allowed, "exactly", 0),
    ]


def spend_targets(run: Run) -> list[Target]:
    rows = [
        (scope, COST * len(run.select("allowed", *groups)), *run.cluster.balance(scope))
        for scope, groups in [("org/acme", (SIMULATED, SDK)), ("org/other", (OTHER,))]
    ]
    print_table(["Organization", "Reported (USD)", "Spent (USD)", "Held (USD)"], rows)
    wrong = sum((spent, held) != (reported, 0) for _, reported, spent, held in rows)
    return [
        Target("Reports that were rejected", len(run.select("report_failed")), "exactly", 0),
        Target("Balances that differ from the reports", wrong, "exactly", 0),
    ]


def time_of_last_agent(events: list[Event], agents: int) -> float:
    """Returns the time by which each agent had one of the events, or infinity if one had none."""
    first = {event.agent: event.ended for event in reversed(events)}
    return max(first.values()) if len(first) == agents else math.inf


def milliseconds(events: list[Event]) -> list[float]:
    return [(event.ended - event.started) * 1000 for event in events]


def failures_by_cause(events: list[Event]) -> Counter[tuple[str, str, str]]:
    """Counts failures and denials. Causes that differ only in IDs or long numbers are merged."""
    return Counter(
        (event.group, event.kind, re.sub(r"(?=[\w-]*\d)[\w-]{4,}", "*", event.detail)[:200])
        for event in events
        if event.kind.endswith("_failed") or event.kind == "denied"
    )


if __name__ == "__main__":
    with ExitStack() as stack:
        sys.exit(0 if main(stack, parse_options()) else 1)
