"""Runs simulated and real agents against three nodes, and evaluates their events.

The benchmarks `fleet` and `overload` share this module. `haltgate-bench fleet` simulates most of
the agents, because thousands of real SDK clients would leave no CPU time for the nodes.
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
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

from haltgate import Denied, Haltgate
from haltgate.client import Session
from support.benchmark import (
    Target,
    cpu_seconds,
    peak_memory_mib,
    print_table,
)
from support.cluster import ThreeNodeCluster
from support.paths import BINARY

OPEN_FILES = 20_000
# The amounts differ, so that a lost report changes the spend even if its hold has expired.
ESTIMATE, COST = Decimal("0.002"), Decimal("0.001")
HALTED = "run_halted:organization"
# The groups of agents. All but the last belong to the organization `acme`.
SIMULATED, SDK, OTHER = "Simulated agents", "Python SDK", "Second organization"


class Event(NamedTuple):
    """An operation of an agent. tests/bench/src/fleet/event.rs describes the fields."""

    group: str
    kind: str
    agent: int
    started: float
    ended: float
    detail: str = ""


class Fleet:
    """A cluster with default settings, its agents' events, and each process's resource usage."""

    def __init__(self, stack: ExitStack, options: argparse.Namespace) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES))
        self.cluster = cluster = ThreeNodeCluster()
        stack.callback(cluster.stop)
        print(f"the cluster and the agents' events are in {cluster.directory}")
        for organization in "org/acme", "org/other":
            cluster.set_budget(organization, "1000000")
        pager = cluster.cli("access", "api-key", "issue", "cluster/operator/pager", "--halts-only")
        self._stack, self._pager_key = stack, pager["key"]
        self.options, self.started_at = options, time.time()
        self.sources: list[AgentProcess | SdkAgents] = []
        self.events: dict[str, list[Event]] = defaultdict(list)
        self.usage: dict[str, list[Usage]] = defaultdict(list)
        self.processes = {f"Node {id}": node for id, node in cluster.local.processes.items()}

    def simulate(
        self, group: str, agents: range, start_seconds: int, interval_ms: int | None = None
    ) -> list[AgentProcess]:
        """Starts simulated agents, which call every `interval_ms`, or else after `offer_call`."""
        processes, count = [], min(self.options.processes, len(agents))
        for index in range(count):
            share = agents[len(agents) * index // count : len(agents) * (index + 1) // count]
            arguments = {
                "ca": self.cluster.ca,
                "first-agent": share.start,
                "agents": len(share),
                "start-ms": start_seconds * 1000,
                "interval-ms": interval_ms,
                "estimate": f"{ESTIMATE:.9f}",
                "cost": f"{COST:.9f}",
            }
            flags = [f"--{name}={value}" for name, value in arguments.items() if value is not None]
            command = [self.options.generator, "fleet", *flags, *self.cluster.https]
            processes.append(self.start_process(f"{group} {index + 1}", group, command))
        return processes

    def start_process(self, name: str, group: str, command: Sequence[str | Path]) -> AgentProcess:
        """Starts a program that runs agents of a group. `name` identifies it in the results."""
        source = AgentProcess(self._stack, self.cluster, name, group, command)
        self.sources.append(source)
        self.processes[name] = source.process
        return source

    def halt(self, node: int) -> tuple[float, float]:
        """Halts `acme` through the node with this index, and returns the start and end times."""
        sent_at, halt = time.time(), {"scope": "org/acme", "reason": "benchmark"}
        self.cluster.post(node, "/v1/admin/halts/engage", halt, self._pager_key)
        returned_at = time.time()
        self.log(f"halted the fleet in {returned_at - sent_at:.2f} s")
        return sent_at, returned_at

    def stop(self) -> None:
        """Stops all agents, and waits for their remaining reports."""
        for source in self.sources:
            source.stop()
        self.collect()
        for source in self.sources:
            if isinstance(source, AgentProcess) and source.process.returncode != 0:
                self.log(f"{source.name} exited with status {source.process.returncode}")

    def collect(self) -> list[Event]:
        """Stores the events since the previous call, and returns them."""
        events = [event for source in self.sources for event in source.new_events()]
        for event in events:
            self.events[event.kind].append(event)
        return events

    def select(self, kind: str, *groups: str) -> list[Event]:
        """Returns the collected events of one kind, by default those of `acme`."""
        if groups:
            return [event for event in self.events[kind] if event.group in groups]
        return [event for event in self.events[kind] if event.group != OTHER]

    def sample_usage(self) -> None:
        """Records the resource usage of each process, and exits if one of them has ended."""
        for name, process in self.processes.items():
            if process.poll() is not None:
                sys.exit(f"{name} exited with status {process.returncode}")
            self.usage[name].append(Usage.of(process.pid))

    def log(self, text: str) -> None:
        print(f"{time.time() - self.started_at:4.0f} s: {text}", flush=True)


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


class AgentProcess:
    """A process that runs agents and prints their events, until its standard input is closed."""

    def __init__(
        self,
        stack: ExitStack,
        cluster: ThreeNodeCluster,
        name: str,
        group: str,
        command: Sequence[str | Path],
    ) -> None:
        self.name, self._group = name, group
        # Unlike a pipe, a file never makes the agents wait for this process.
        path = cluster.directory / f"{name.lower().replace(' ', '-')}.jsonl"
        with path.open("wb") as output:
            self.process = subprocess.Popen(
                command,
                env={"HALTGATE_API_KEY": cluster.api_key},
                stdin=subprocess.PIPE,
                stdout=output,
                bufsize=0,
            )
        stack.callback(self.process.kill)
        self._output, self._incomplete_line = stack.enter_context(path.open("rb")), b""

    def offer_call(self) -> None:
        """Makes a free simulated agent start a call. The call is dropped if all agents are busy."""
        assert self.process.stdin
        self.process.stdin.write(b"\n")

    def new_events(self) -> list[Event]:
        *lines, self._incomplete_line = (self._incomplete_line + self._output.read()).split(b"\n")
        return [Event(self._group, *fields) for fields in json.loads(b"[%s]" % b",".join(lines))]

    def stop(self) -> None:
        if self.process.poll() is None:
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


def parse_fleet_options(
    parser: argparse.ArgumentParser, numbers: Sequence[tuple[str, int, str]]
) -> argparse.Namespace:
    """Parses `--generator` and positive numbers, each given by its name, default and meaning."""
    for name, default, meaning in numbers:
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
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < OPEN_FILES:
        parser.error(f"the limit on open files is too low; run `ulimit -n {OPEN_FILES}` as root")
    return options


def print_usage_and_failures(fleet: Fleet) -> None:
    processes = [
        (
            name if name in fleet.processes else f"{name} (killed)",
            samples[-1].peak_mib,
            samples[-1].cores_since(samples[0]),
            max(now.cores_since(before) for before, now in itertools.pairwise(samples)),
            max(sample.files for sample in samples),
        )
        for name, samples in fleet.usage.items()
    ]
    header = ["Process", "Peak memory (MiB)", "Mean CPU (cores)", "Peak CPU (cores)", "Open files"]
    print_table(header, processes)
    failures = failures_by_cause([*itertools.chain(*fleet.events.values())])
    rows = [(*cause, count) for cause, count in sorted(failures.items())]
    print_table(["Agents", "Event", "Cause", "Count"], rows)


def denial_targets(fleet: Fleet, halt_sent_at: float) -> list[Target]:
    """Returns the targets that only the halt stops an agent, and only in its own organization."""
    stops = fleet.select("denied") + fleet.select("halted")
    wrong = sum(event.ended < halt_sent_at or event.detail != HALTED for event in stops)
    other = len(fleet.select("call_failed", OTHER) + fleet.select("denied", OTHER))
    return [
        Target("Wrong denials and stops", wrong, "exactly", 0),
        Target("Unsuccessful calls of the second organization", other, "exactly", 0),
    ]


def halt_targets(fleet: Fleet, agents: int, sent_at: float, returned_at: float) -> list[Target]:
    halts = [event for event in fleet.select("halted") if event.detail == HALTED]
    arrival = time_of_last_agent(halts, agents) - sent_at
    allowed = sum(event.started > returned_at for event in fleet.select("allowed"))
    return [
        Target("Agents that received the halt", len({e.agent for e in halts}), "exactly", agents),
        Target("Seconds until the halt reaches the last agent", arrival, "at most", 2),
        Target("Calls that were allowed after the halt", allowed, "exactly", 0),
    ]


def spend_targets(fleet: Fleet) -> list[Target]:
    rows = [
        (scope, COST * len(fleet.select("allowed", *groups)), *fleet.cluster.balance(scope))
        for scope, groups in [("org/acme", ()), ("org/other", (OTHER,))]
    ]
    print_table(["Organization", "Reported (USD)", "Spent (USD)", "Held (USD)"], rows)
    wrong = sum(spent != reported or held != 0 for _, reported, spent, held in rows)
    return [
        Target("Reports that were rejected", len(fleet.select("report_failed")), "exactly", 0),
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
