"""Tests what happens to the requests that a program abandons.

The provider answers only when a test releases it. Each program in `PROGRAMS` takes an action and
the options of `init` as JSON, or `null` if it must not call `init`. It prints its process ID, and
then sends requests for gpt-4o without an output limit to `OPENAI_BASE_URL`. The actions are:

- `wait`: Open 20 unstreamed requests, and wait for a signal without handling it.
- `call`: Make one call, print the answer and exit.
- `close-stream`: Read one event of a stream, close the stream, and wait for the end of the input.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from signal import SIGINT, SIGKILL, SIGTERM, Signals
from typing import Any, NamedTuple

import pytest
from support.cluster import ZERO, DevNode
from support.local_user import REPLY, TIMEOUT
from support.model_server import ModelServer
from support.paths import BINARY, ROOT
from support.proxy_process import issue_key

from e2e.honest_programs.processes import Workspace, cli, private_node, send_signal, stop_local_node

pytestmark = pytest.mark.starts_first


class Program(NamedTuple):
    command: list[str]
    summary_signals: set[Signals]
    """The signals after which the runtime still lets the SDK print something."""


PROGRAMS = {
    "python": Program(
        [sys.executable, str(Path(__file__).with_name("open_requests.py"))], {SIGINT}
    ),
    "typescript": Program(["node", str(Path(__file__).with_name("open_requests.mjs"))], set()),
}
SETUPS = [
    *(("python", mode) for mode in ("run", "local", "cluster")),
    *(
        pytest.param(("typescript", mode), marks=pytest.mark.suite("honest-programs"))
        for mode in ("run", "local", "cluster")
    ),
]
SUMMARY = re.compile(r"\b20 (calls|model requests) are still open")
HOLD_TTL_SECONDS = 8


@pytest.mark.parametrize("target", ["process", "group"])
@pytest.mark.parametrize("signal", [SIGINT, SIGTERM, SIGKILL], ids=lambda signal: signal.name)
def test_open_requests_are_charged_after_a_signal(site: Site, signal: Signals, target: str) -> None:
    stderr = site.abandon_requests(signal, target)
    if site.mode == "run":
        can_print = (signal, target) != (SIGKILL, "group")
    else:
        can_print = signal in site.program.summary_signals
    assert SUMMARY.search(stderr) or not can_print, stderr
    assert "RunStopped" not in stderr, "the exit made the open requests fail inside the program"
    site.release_and_check_charge()


@pytest.mark.parametrize("site", [("python", "run")], indirect=True, ids="-".join)
@pytest.mark.parametrize("signal", [SIGINT, SIGTERM, SIGKILL], ids=lambda signal: signal.name)
def test_open_requests_are_charged_after_a_signal_to_run(site: Site, signal: Signals) -> None:
    assert SUMMARY.search(site.abandon_requests(signal, "launcher")) or signal == SIGKILL
    site.release_and_check_charge()


@pytest.mark.parametrize("signal", [SIGINT, SIGTERM, SIGKILL], ids=lambda signal: signal.name)
def test_program_restarts_while_its_requests_are_open(site: Site, signal: Signals) -> None:
    site.abandon_requests(signal, "group")
    site.provider.script = REPLY
    restarted = site.start("call")
    stdout, stderr = restarted.communicate(timeout=TIMEOUT)
    assert restarted.returncode == 0 and REPLY.text in stdout, stderr
    site.release_and_check_charge()


@pytest.mark.parametrize("signal", [SIGINT, SIGKILL], ids=lambda signal: signal.name)
def test_open_requests_can_outlast_the_ttl_of_their_holds(site: Site, signal: Signals) -> None:
    site.set_guard(f"calls.hold_ttl_seconds = {HOLD_TTL_SECONDS}")
    site.abandon_requests(signal, "group")
    # Nothing may happen in this time, so there is no condition to wait for.
    time.sleep(HOLD_TTL_SECONDS * 1.5)
    site.release_and_check_charge()


@pytest.mark.parametrize("signal", [SIGINT, SIGKILL], ids=lambda signal: signal.name)
def test_halt_cuts_the_requests_of_a_program_that_has_exited(site: Site, signal: Signals) -> None:
    site.abandon_requests(signal, "group")
    site.admin("kill", "engage", site.scope, "--reason=test")
    site.wait_for_disconnects(20)
    spent, held = site.final_balance()
    assert spent > 0 and held == 0


def test_closing_a_stream_closes_it_at_the_provider(site: Site) -> None:
    program = site.start("close-stream")
    site.wait_for_disconnects(1)
    assert program.poll() is None
    _, stderr = program.communicate(timeout=TIMEOUT)
    assert program.returncode == 0, stderr
    spent, held = site.final_balance()
    assert spent > 0 and held == 0


class Site:
    """A program with its own provider and budget.

    `mode` is `run` for `haltgate run`, `local` for `init` with `data_dir`, or `cluster` for `init`
    on a cluster.
    """

    def __init__(self, program: Program, mode: str, workspace: Workspace, node: DevNode) -> None:
        self.program, self.mode, self.workspace, self.node = program, mode, workspace, node
        self.gate = threading.Event()
        self.provider = workspace.enter_context(ModelServer(replace(REPLY, gate=self.gate)))
        workspace.env["OPENAI_BASE_URL"] = self.provider.openai_url
        self.scope, self.data_dir = "org/local", workspace.directory / "data"
        self.init_options = {"budget_usd": "5"}
        if mode == "local":
            self.init_options["data_dir"] = str(self.data_dir)
        elif mode == "cluster":
            agent = uuid.uuid4().hex
            self.scope = f"org/acme/agent/{agent}"
            node.set_budget("org/acme", "unlimited")
            workspace.env |= {
                "HALTGATE_URL": node.url,
                "HALTGATE_CA": str(node.ca),
                "HALTGATE_API_KEY": issue_key(node, agent),
            }

    def start(self, action: str) -> subprocess.Popen[str]:
        command = [*self.program.command, action]
        if self.mode == "run":
            return self.workspace.start(BINARY, "run", "--budget=5", "--", *command, "null")
        return self.workspace.start(*command, json.dumps(self.init_options))

    def abandon_requests(self, signal: Signals, target: str) -> str:
        """Signals a program that has 20 open requests, and returns its standard error."""
        process = self.start("wait")
        assert process.stdout
        pid = process.stdout.readline()
        assert pid, process.communicate(timeout=TIMEOUT)
        self.provider.wait_until(lambda: len(self.provider.requests) == 20, TIMEOUT)
        targets = {"process": int(pid), "launcher": process.pid, "group": -process.pid}
        os.kill(targets[target], signal)
        if (signal, target) == (SIGKILL, "launcher"):
            # `haltgate run` cannot forward this signal.
            process.wait()
            send_signal({int(pid)}, signal)
        # This returns only when no process has the program's pipes open anymore.
        _, stderr = process.communicate(timeout=TIMEOUT)
        assert process.returncode in (-signal, 128 + signal), stderr
        assert self.workspace.processes(), f"no proxy has outlived the program\n{stderr}"
        return stderr

    def release_and_check_charge(self) -> None:
        assert not any(request.disconnected for request in self.provider.requests)
        self.gate.set()
        assert self.final_balance() == (self.provider.bill.cost("2.50", "10"), ZERO)

    def wait_for_disconnects(self, count: int) -> None:
        self.provider.wait_until(
            lambda: sum(each.disconnected for each in self.provider.requests) == count, TIMEOUT
        )

    def final_balance(self) -> tuple[Decimal, Decimal]:
        """Returns the amounts that are spent and held once no process is left."""
        self.workspace.wait_until_empty()
        usage, sessions = self.admin("usage", self.scope), self.admin("session", "list", self.scope)
        assert sessions
        spent = sum((Decimal(row["cost"]) for row in usage), ZERO)
        return spent, Decimal(sum(session["budget_held_usd"] for session in sessions))

    def set_guard(self, text: str) -> None:
        file = self.workspace.directory / "guard.toml"
        file.write_text(text)
        if self.mode == "local":
            self.init_options["guard_file"] = str(file)
        else:
            self.admin("guard", "set", self.scope, str(file))

    def admin(self, *arguments: str) -> Any:
        if self.mode == "cluster":
            return self.node.cli(*arguments)
        if self.mode == "run":
            return cli(self.workspace.env, "--context=local", *arguments)
        with private_node(self.data_dir) as env:
            return cli(env, *arguments)


@pytest.fixture(scope="module")
def typescript_package() -> None:
    subprocess.run([ROOT / "scripts/test/typescript", "build"], check=True)


@pytest.fixture(params=SETUPS, ids="-".join)
def site(request: pytest.FixtureRequest, tmp_path: Path, dev_node: DevNode) -> Iterator[Site]:
    language, mode = request.param
    if language == "typescript":
        request.getfixturevalue("typescript_package")
    with Workspace(tmp_path / "work", home=tmp_path) as workspace:
        yield Site(PROGRAMS[language], mode, workspace, dev_node)
    stop_local_node(tmp_path)
    # Each node preallocates about 100 MiB, and pytest keeps the directories of recent runs.
    shutil.rmtree(tmp_path)
