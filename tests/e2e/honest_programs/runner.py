"""Runs a workload in one mode, and measures its results, its bill and its charge.

The modes are `alone` (without Haltgate), `run` (under `haltgate run`), `init` (with an SDK in local
mode) and `proxy` (through a cluster's proxy). All settings are defaults, except that there is a
budget and that the proxy allows file uploads.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from support.cluster import DevNode
from support.host_certificates import HostCertificates
from support.paths import BINARY
from support.polling import until
from support.proxy_process import upstream_settings

from e2e.honest_programs import workloads
from e2e.honest_programs.processes import Workspace, cli, private_node, send_signal, stop_local_node
from e2e.honest_programs.provider import HOSTS, Provider
from e2e.honest_programs.workloads import BUDGET, DATA_DIR, WORKLOADS

TIMEOUT_SECONDS = 900
SUSPEND_SECONDS = 120
PYTHON_PROGRAM = sys.executable, workloads.__file__
JAVASCRIPT_PROGRAM = "node", str(Path(__file__).with_name("workloads.mjs"))


@dataclass
class Outcome:
    status: int
    results: dict[str, int]
    """The number of tasks with each result."""
    bill: float
    charge: float | None
    """What Haltgate has charged or still holds, if that is known."""
    peak_requests: int
    busy_seconds: int
    stderr: str


class Runner(ExitStack):
    """The local node and the cluster that concurrent workloads share."""

    def __init__(self, is_timed: bool) -> None:
        super().__init__()
        self.is_timed = is_timed
        self.home = self._new_home(self)
        self.certificates = HostCertificates(HOSTS)
        self.callback(self.certificates.delete)
        self.node = DevNode()
        self.push(self.node)
        # This removes the price that a `DevNode` gives to each tool call.
        self.node.cli("guard", "delete", "org/acme")
        self.node.set_budget("org/acme", "unlimited")
        self.node.cli("budget", "set", "org/acme/budget/developers", f"{BUDGET}/day", "--each=user")

    def run(self, name: str, mode: str) -> Outcome:
        workload = WORKLOADS[name]
        with ExitStack() as stack:
            provider = stack.enter_context(Provider(self.certificates.context, self.is_timed))
            # The local node is suspended along with the program, so it cannot be shared.
            home = self._new_home(stack) if workload.event == "suspend" else self.home
            workspace = stack.enter_context(Workspace(home / f"{name}-{mode}", home))
            workspace.env |= {
                "OPENAI_API_KEY": "not-a-key",
                "ANTHROPIC_API_KEY": "not-a-key",
                "HTTPS_PROXY": provider.url,
                "NO_PROXY": "127.0.0.1,localhost",
                "SSL_CERT_FILE": self.certificates.ca,
                "NODE_EXTRA_CA_CERTS": self.certificates.ca,
            }
            if workload.has_local_model:
                workspace.env["OPENAI_BASE_URL"] = f"{provider.url}/v1"
            if workload.event != "interrupt":
                provider.gate.set()
            proxy = self._start_proxy(workspace, user=name) if mode == "proxy" else None
            launcher = [BINARY, "run", f"--budget={BUDGET}", "--"] if mode == "run" else []
            command = PYTHON_PROGRAM if workload.program else JAVASCRIPT_PROGRAM
            program = workspace.start(*launcher, *command, name, mode)

            if workload.event == "interrupt":
                _wait_for_requests(20, provider, program)
                program.send_signal(signal.SIGINT)
            elif workload.event == "suspend" and mode != "alone":
                _wait_for_requests(2, provider, program)
                _suspend(workspace.processes() | workspace.local_node())
            stdout, stderr = program.communicate(timeout=TIMEOUT_SECONDS)
            provider.gate.set()
            if proxy:
                proxy.terminate()
                # A shared proxy writes its warnings to its own log.
                stderr += proxy.communicate(timeout=TIMEOUT_SECONDS)[1]
            workspace.wait_until_empty()

            report = json.loads(stdout or "{}")
            return Outcome(
                program.returncode,
                report.get("results", {f"no result: {stderr[-200:]}": 1}),
                sum(answer.cost() for answer in provider.answers),
                report.get("charge", self._read_ledger(name, mode, workspace, stderr)),
                *provider.load(),
                stderr,
            )

    def _start_proxy(self, workspace: Workspace, user: str) -> subprocess.Popen[str]:
        """Starts a proxy, and directs the workspace's later programs to it."""
        cluster = f"HALTGATE_URL={self.node.url}", f"HALTGATE_CA={self.node.ca}"
        config = workspace.directory / "proxy.toml"
        config.write_text(
            'listen = "127.0.0.1:0"'
            + upstream_settings("openai", api_key_env="OPENAI_API_KEY", allow_stored_objects=True)
            + upstream_settings("anthropic", api_key_env="ANTHROPIC_API_KEY")
        )
        proxy = workspace.start("env", *cluster, BINARY, "proxy", "--config", str(config))
        assert proxy.stdout
        url = proxy.stdout.readline().split()[2]
        issued = self.node.cli("access", "api-key", "issue", "org/acme/agent/app", f"--user={user}")
        workspace.env |= {
            "OPENAI_BASE_URL": f"{url}/openai/v1",
            "ANTHROPIC_BASE_URL": f"{url}/anthropic",
            "OPENAI_API_KEY": issued["key"],
            "ANTHROPIC_API_KEY": issued["key"],
        }
        return proxy

    def _read_ledger(self, name: str, mode: str, workspace: Workspace, stderr: str) -> float | None:
        if mode == "proxy":
            return sum(float(row["cost"]) for row in self.node.cli("usage", f"--where=user={name}"))
        if mode == "run" and (session := re.search(r"session show (\w+)", stderr)):
            state = cli(workspace.env, "--context=local", "session", "show", session[1])
        elif (data_dir := workspace.directory / DATA_DIR).exists():
            with private_node(data_dir) as admin:
                (state,) = cli(admin, "session", "list")
        else:
            return None
        return float(state["budget_spent_usd"] + state["budget_held_usd"])

    @staticmethod
    def _new_home(stack: ExitStack) -> Path:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="haltgate-")))
        stack.callback(stop_local_node, home)
        return home


def _wait_for_requests(count: int, provider: Provider, program: subprocess.Popen[str]) -> None:
    until(lambda: len(provider.answers) >= count or program.poll() is not None, TIMEOUT_SECONDS)


def _suspend(pids: set[int]) -> None:
    send_signal(pids, signal.SIGSTOP)
    time.sleep(SUSPEND_SECONDS)
    send_signal(pids, signal.SIGCONT)
