"""Three nodes, the proxy and their agents, and the events of one simulated day.

Node 1 and the proxy are never restarted, so that a leak in them accumulates.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
import uuid
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.cluster import ClusterAdmin
from support.local_cluster import LocalCluster
from support.model_server import ModelServer
from support.open_files import open_files
from support.paths import BINARY
from support.polling import until
from support.proxy_process import ProxyProcess, upstream_settings
from support.wall_clock import DAY, SharedClock

from e2e.soak.agents import PRICES, Agent, ModelAgent, ToolAgent, provider_script
from haltgate import Haltgate, Unavailable

# With these limits, the caches and both logs reach their full size in the first half of the run.
SETTINGS = """
[limits]
cache_mib = 16
[raft]
snapshot_every = 10000
retained_entries = 10000
# Files keep their real modification times, so every snapshot would seem too old.
log_hours = 8760
[audit]
retention_days = 2
"""
GUARD = 'rules = [{ id = "refund", effect = "ask", tools = ["refund"] }]'
CLERK = "org/acme/agent/clerk"
"""The agent that has a daily budget and asks for approvals."""
TIMEOUT = 120
"""The longest wait in seconds, which is generous because the machine may be busy."""


class Deployment(ClusterAdmin):
    """`pause` is the time in seconds between two tool calls of one agent."""

    def __init__(self, stack: ExitStack, directory: Path, pause: float) -> None:
        self.binary, self.directory = BINARY, directory
        self.nodes = LocalCluster(directory, SETTINGS)
        self.endpoints, self.ca = self.nodes.endpoints, self.nodes.layout["ca"]
        self.urls = ",".join(f"https://{node['https']}" for node in self.nodes.nodes.values())
        self.clock = SharedClock(directory)
        environment = stack.enter_context(pytest.MonkeyPatch.context())
        for name, value in {**self.clock.variables, "no_proxy": "*"}.items():
            environment.setenv(name, value)
        stack.callback(self.nodes.kill_all)
        self.start_nodes(1, 2, 3)
        self.nodes.initialize(TIMEOUT)
        self.wait_until_healthy()
        self.set_budget("org/acme", "1000000/month")
        self.put_guard(GUARD)
        self.set_budget(CLERK, "3/day")
        self.signing_keys = self.cli("audit", "key", "list")

        providers, upstreams = {}, ""
        for api in PRICES:
            providers[api] = stack.enter_context(ModelServer(provider_script, max_recorded=1))
            url = providers[api].openai_url if api == "openai" else providers[api].url
            upstreams += upstream_settings(api, api=api, url=url, api_key_env="PROVIDER_KEY")
        self.proxy = stack.enter_context(
            ProxyProcess(self.urls, self.ca, "", upstreams, **self.clock.variables)
        )
        self.tool_agents = [
            ToolAgent(name, pause, stack.enter_context(self.client(self.add_agent(name))))
            for name in ("tools-1", "tools-2", "tools-3", "tools-4")
        ]
        self.agents: list[Agent] = [
            ModelAgent(api, 4 * pause, provider, self.proxy.url, self.add_agent(api))
            for api, provider in providers.items()
        ]
        self.agents += self.tool_agents
        self.work: list[Future[None]] = []
        self.backup: Any = None
        self.samples: dict[tuple[str, str], list[int]] = defaultdict(list)
        """One measurement per day for each process and resource."""

    def run_day(self, day: int, ends_at: float) -> None:
        """Runs all events of a day, and keeps the agents working until the time `ends_at`."""
        key = self.cli("access", "api-key", "issue", CLERK, "--ttl=12h")["key"]
        with ThreadPoolExecutor(len(self.agents)) as pool:
            try:
                for agent in self.agents:
                    agent.is_working = True
                self.work = [pool.submit(agent.work) for agent in self.agents]
                self.wait_for_increase(lambda agent: agent.completed)
                self.halt_and_release()
                self.crash_node(day)
                self.decide_approvals(key)
                self.exhaust_daily_budget(key)
                if day % 4 == 0:
                    self.backup = self.cli("cluster", "backup", str(self.directory / "backup"))
                time.sleep(max(0, ends_at - time.monotonic()))
            finally:
                for agent in self.agents:
                    agent.is_working = False
        for work in self.work:
            work.result()
        self.measure_resources()
        self.pass_night(key)

    def halt_and_release(self) -> None:
        self.cli("kill", "engage", "org/acme", "--reason=drill")
        for agent in self.agents:
            agent.is_halted = True
        self.wait_for_increase(lambda agent: agent.refused_in_halt)
        for agent in self.agents:
            agent.is_halted = False
        self.cli("kill", "release", "org/acme", "--reason=drill")
        self.wait_for_increase(lambda agent: agent.completed)

    def crash_node(self, day: int) -> None:
        """Kills the leader on odd days, and a follower of node 1 on even days."""
        leader, victim = (2, 2) if day % 2 else (1, 3)
        address = self.nodes.nodes[leader]["grpc"]
        (member,) = (each for each in self.cli("cluster", "members") if each["grpc"] == address)
        self.retry_cli("cluster", "transfer-leader", f"--to={member['raft_id']}")
        self.nodes.stop(victim, signal.SIGKILL)
        self.wait_for_increase(lambda agent: agent.completed)
        self.start_nodes(victim)
        self.wait_until_healthy()

    def decide_approvals(self, key: str) -> None:
        for decision, expected in ("approve", "ALLOW"), ("reject", "DENY"):
            with self.client(key) as client, client.session() as session:
                call = uuid.uuid4().hex
                approval = session.ask("refund", {"order": call}, id=call).approval
                assert approval
                self.cli("approvals", decision, approval.id, user="approver")
                assert session.ask("refund", {"order": call}, id=call).verdict == expected

    def exhaust_daily_budget(self, key: str) -> None:
        """Also leaves a session, three holds and an approval request to expire overnight."""
        with self.client(key) as client:
            assert client.session().ask("refund", {"order": "forgotten"}).approval
            session = client.session()
            verdicts = [session.ask("buy", {"item": item}, estimate="1") for item in range(4)]
        assert [verdict.allowed for verdict in verdicts] == [True, True, True, False], verdicts

    def pass_night(self, expiring_key: str) -> None:
        # A node reads the wall clock when it starts. Node 1 then follows the majority.
        self.nodes.stop(2)
        self.nodes.stop(3)
        self.clock.advance(DAY)
        self.start_nodes(2, 3)
        self.wait_until_healthy()
        until(
            lambda: not any(self.balance(CLERK)) and not self.pending_approvals(),
            TIMEOUT,
            description="the daily budget is renewed and the approval request has expired",
        )
        with self.client(expiring_key) as client, pytest.raises(Unavailable, match="expired"):
            client.session().ask("search", {})

    def measure_resources(self) -> None:
        for name, process in ("node", self.nodes.processes[1]), ("proxy", self.proxy.process):
            assert process.poll() is None, f"the {name} has exited"
            status = Path(f"/proc/{process.pid}/status").read_text().split()
            # Pages of mapped files are left out, because the kernel decides how many are resident.
            memory = sum(int(status[status.index(field) + 1]) for field in ("RssAnon:", "VmSwap:"))
            self.samples[name, "KiB"].append(memory)
            files = open_files(process.pid)
            tables = sum(file.suffix == ".sst" for file in files)
            self.samples[name, "descriptors"].append(len(files) - tables)
            if name == "node":
                self.samples[name, "tables"].append(tables)

    def wait_for_increase(self, counter: Callable[[Agent], int]) -> None:
        """Waits until the counter of every agent has increased."""
        before = {agent: counter(agent) for agent in self.agents}
        deadline = time.monotonic() + TIMEOUT
        while stuck := [agent for agent in self.agents if counter(agent) == before[agent]]:
            for work in filter(Future.done, self.work):
                work.result()
            assert time.monotonic() < deadline, {agent.name: agent.last_error for agent in stuck}
            time.sleep(0.1)

    def wait_until_healthy(self) -> None:
        self.retry_cli("status")

    def retry_cli(self, *args: str) -> None:
        """Repeats a command until it succeeds, and writes its output to `cli.log`."""
        command, variables = [BINARY, *args], os.environ | self.nodes.credentials("admin")
        with (self.directory / "cli.log").open("a") as log:
            until(
                lambda: subprocess.call(command, env=variables, stdout=log, stderr=log) == 0,
                TIMEOUT,
                description=f"`{' '.join(args)}` succeeds (see {log.name})",
                interval=1,
            )

    def start_nodes(self, *nodes: int) -> None:
        for node in nodes:
            self.nodes.start(node, log=self.directory / f"node-{node}.log")

    def add_agent(self, name: str) -> str:
        """Creates a budget that records an agent's total spend, and returns the agent's API key."""
        scope = f"org/acme/agent/{name}"
        self.set_budget(scope, "unlimited")
        return str(self.cli("access", "api-key", "issue", scope, "--ttl=365d")["key"])

    def client(self, key: str) -> Haltgate:
        return Haltgate(self.urls, api_key=key, ca=self.ca, timeout=60)
