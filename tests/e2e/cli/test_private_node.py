"""Tests `haltgate private-node`, the child process of local mode, without the SDK's launcher."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import ssl
import stat
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from support.open_files import open_files
from support.paths import BINARY
from support.polling import until

from haltgate import ApprovalPending, Denied, Haltgate

STATE_DIR = ".local/state/haltgate"


class PrivateNode:
    def __init__(self, *options: str, env: dict[str, str]) -> None:
        self.process = subprocess.Popen(
            [BINARY, "private-node", *options],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=env,
        )
        assert self.process.stdout
        line = self.process.stdout.readline()
        assert line, self.stop()
        self.info = json.loads(line)
        self.directory = Path(self.info["url"].removeprefix("unix://")).parent

    def client(self) -> Haltgate:
        return Haltgate(self.info["url"], api_key=self.info["api_key"], timeout=20)

    def admin(self, *arguments: str) -> Any:
        command = [BINARY, "--output=json", *arguments]
        return json.loads(subprocess.check_output(command, env=self.info["admin_env"]))

    def stop(self) -> str:
        """Closes the node's input, and returns its error output."""
        output, errors = self.process.communicate(timeout=30)
        assert not output or json.loads(output)["open_requests"] == 0
        return errors


Start = Callable[..., PrivateNode]


@pytest.fixture
def short_dir() -> Iterator[str]:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        yield directory


@pytest.fixture
def start(short_dir: str) -> Iterator[Start]:
    nodes: list[PrivateNode] = []

    def start(*options: str, **env: str) -> PrivateNode:
        nodes.append(PrivateNode(*options, env={"TMPDIR": short_dir, **env}))
        return nodes[-1]

    yield start
    for node in nodes:
        if node.process.returncode is None:
            node.stop()


def pay(node: PrivateNode, number: int, estimate: str = "0.60") -> None:
    """Makes one call in a run whose budget is one dollar."""
    with (
        node.client() as client,
        client.session("run", limits={"budget_usd": 1}) as session,
        session.call("pay", {"number": number}, estimate=estimate),
    ):
        pass


def test_node_enforces_a_budget_silently_and_removes_its_directory(
    start: Start, short_dir: str
) -> None:
    node = start(HALTGATE_LISTEN_SOCKET="/nonexistent/ignored")
    assert (node.info["protocol"], node.info["console_url"]) == (1, None)
    assert stat.S_IMODE(node.directory.stat().st_mode) == 0o700
    pay(node, 1)
    with pytest.raises(Denied, match="budget"):
        pay(node, 2)
    files = [path for path in node.directory.rglob("*") if path.is_file()]
    assert {path.suffix for path in files} == {"", ".crt", ".key"}
    assert all(path.stat().st_size < 4096 for path in files)
    assert node.stop() == ""
    assert os.listdir(short_dir) == []
    # The node kills itself if its shutdown takes half a second, as it can on a busy machine.
    assert node.process.returncode in (0, -signal.SIGKILL)


def run_local(home: Path, *arguments: str) -> str:
    """Runs a command on the local node of the user whose home directory is `home`."""
    env = {"HOME": str(home), "HALTGATE_CONTEXT": "local"}
    return subprocess.check_output([BINARY, *arguments], env=env, text=True)


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Callable[..., str]]:
    yield partial(run_local, tmp_path)
    run_local(tmp_path, "local-node", "stop")


@pytest.mark.parametrize("scope", ["global", "org/local"])
def test_local_kill_switch_stops_running_and_later_nodes(
    start: Start, local: Callable[..., str], tmp_path: Path, scope: str
) -> None:
    running, self_halted = start(HOME=str(tmp_path)), start(HOME=str(tmp_path))
    self_halted.admin("kill", "engage", "global", "--reason=its own")
    pay(running, 1, "0")
    local("kill", "engage", scope, "--reason=test")
    with pytest.raises(Denied, match="run_halted:global"):
        pay(running, 2, "0")
    stop_file = tmp_path / STATE_DIR / "stopped"
    stop_file.unlink()
    until(stop_file.exists)
    local("local-node", "stop")
    later = start(HOME=str(tmp_path))
    with pytest.raises(Denied, match="run_halted:global"):
        pay(later, 3, "0")

    local("kill", "release", scope, "--reason=test")
    for node in running, later:
        until(lambda node=node: not node.admin("kill", "list"))  # type: ignore[misc]
        pay(node, 4, "0")
    assert len(self_halted.admin("kill", "list")) == 1


def test_stop_survives_a_broken_local_node_and_the_loss_of_its_data(
    start: Start, local: Callable[..., str], tmp_path: Path
) -> None:
    node = start(HOME=str(tmp_path))
    local("kill", "list")
    local("local-node", "stop")
    (tmp_path / STATE_DIR / "data-1/state-1/CURRENT").write_text("")
    engage = [str(BINARY), "--context=local", "kill", "engage", "global", "--reason=test"]
    env = {"HOME": str(tmp_path)}
    failure = subprocess.run(engage, env=env, capture_output=True, text=True, check=False)
    assert "the kill switch was NOT engaged" in failure.stderr
    (hint,) = re.findall(r"`(touch [^`]+)`", failure.stderr)
    subprocess.run(hint, shell=True, check=True)

    shutil.rmtree(tmp_path / STATE_DIR / "data-1")
    until(lambda: "global" in local("kill", "list"))
    with pytest.raises(Denied, match="run_halted:global"):
        pay(node, 1, "0")
    local("kill", "release", "global", "--reason=test")
    until(lambda: not node.admin("kill", "list"))
    pay(node, 2, "0")


def test_node_does_not_start_with_an_unreadable_stop_file(start: Start, tmp_path: Path) -> None:
    # Even root cannot follow a link that points to itself.
    (tmp_path / "state").symlink_to("state")
    with pytest.raises(AssertionError, match="cannot check the kill switch at .* XDG_STATE_HOME"):
        start(XDG_STATE_HOME=str(tmp_path / "state"))


@pytest.mark.skipif(os.geteuid() != 0, reason="not applicable: only root can change an owner")
def test_unreadable_home_of_another_user_does_not_halt(start: Start, tmp_path: Path) -> None:
    (tmp_path / "home").symlink_to("home")
    os.lchown(tmp_path / "home", 65534, 65534)
    pay(start(HOME=str(tmp_path / "home")), 1)
    pay(start(HOME=os.devnull), 1)


def test_unreadable_stop_file_does_not_release_the_halt(start: Start, tmp_path: Path) -> None:
    state, stop_file = tmp_path / "state", tmp_path / "real/haltgate/stopped"
    stop_file.parent.mkdir(parents=True)
    stop_file.touch()
    state.symlink_to("real")
    node = start(XDG_STATE_HOME=str(state))
    until(lambda: node.admin("kill", "list"))
    (tmp_path / "loop").symlink_to("state")
    (tmp_path / "loop").replace(state)
    deadline = time.monotonic() + 1
    while time.monotonic() < deadline:
        assert node.admin("kill", "list")


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: reads /proc")
def test_node_opens_tcp_ports_only_for_the_proxy_and_the_console(start: Start) -> None:
    def tcp_sockets(node: PrivateNode) -> int:
        files = {path.name for path in open_files(node.process.pid)}
        rows = [
            row.split()
            for table in Path("/proc/net").glob("tcp*")
            for row in table.read_text().splitlines()
        ]
        # A table can repeat a row if other processes open sockets while it is being read.
        return len(files & {f"socket:[{row[9]}]" for row in rows})

    assert tcp_sockets(start()) == 1
    node = start("--console")
    assert tcp_sockets(node) == 2
    context = ssl.create_default_context(cafile=node.info["admin_env"]["HALTGATE_CA"])
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}),
        urllib.request.HTTPSHandler(context=context),
        urllib.request.HTTPCookieProcessor(),
    )
    for url in node.info["console_url"], node.admin("console")["url"]:
        with opener.open(url) as page:
            assert page.status == 200


def test_admin_variables_can_approve_halt_back_up_and_export(start: Start, tmp_path: Path) -> None:
    node = start()
    with node.client() as client, client.session("run", limits={"hitl_mode": "always"}) as session:
        with pytest.raises(ApprovalPending), session.call("pay", {"to": "ada"}, id="pay-1", wait=0):
            pass
        (approval,) = node.admin("approvals", "list")
        assert "ada" in json.dumps(node.admin("approvals", "show", approval["approval"]))
        node.admin("approvals", "approve", approval["approval"])
        with session.call("pay", {"to": "ada"}, id="pay-1", wait=0):
            pass
        node.admin("kill", "engage", "global", "--reason=test")
        with pytest.raises(Denied), session.call("read", {}):
            pass
    node.admin("cluster", "backup", str(tmp_path / "backup"))
    export = str(tmp_path / "audit.jsonl")
    node.admin("audit", "export", "--to", export)
    assert "org/local/approver/owner" in Path(export).read_text()


def test_data_directory_keeps_the_spend_and_admits_one_node(start: Start, tmp_path: Path) -> None:
    option = f"--data-dir={tmp_path / ('long' * 30)}"
    first = start(option)
    pay(first, 1)
    with pytest.raises(AssertionError, match="is in use by another node"):
        start(option)
    first.process.kill()
    first.stop()
    second = start(option)
    with pytest.raises(Denied, match="budget"):
        pay(second, 2)
    (key,) = second.admin("access", "api-key", "list")
    assert key["id"] in second.info["api_key"]
    second.admin("kill", "engage", "global", "--reason=test")
    second.admin("kill", "release", "global", "--reason=test")
    assert second.stop() == ""


def test_node_exits_with_its_parent_although_the_pipe_stays_open(short_dir: str) -> None:
    script = "import subprocess, sys; subprocess.run([sys.argv[1], 'private-node'])"
    with subprocess.Popen(
        [sys.executable, "-c", script, BINARY],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "TMPDIR": short_dir},
    ) as parent:
        assert parent.stdout and parent.stdout.readline()
        parent.kill()
        # The output ends when the node, which is its last writer, has exited.
        assert json.loads(parent.stdout.read())["open_requests"] == 0
        assert os.listdir(short_dir) == []


def test_node_ignores_terminal_signals_but_not_sigterm(start: Start) -> None:
    node = start()
    for ignored in signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGTSTP:
        node.process.send_signal(ignored)
    pay(node, 1)
    node.process.terminate()
    until(lambda: node.process.poll() is not None)
    assert (node.stop(), node.directory.exists()) == ("", False)


def test_next_node_removes_only_the_directory_of_a_killed_node(start: Start) -> None:
    running, killed = start(), start()
    killed.process.kill()
    killed.stop()
    assert killed.directory.exists()
    start()
    assert (running.directory.exists(), killed.directory.exists()) == (True, False)


@pytest.mark.parametrize("name", ["long" * 30, "a,b c"])
def test_node_avoids_a_tmpdir_that_is_unsuitable_for_a_socket(
    start: Start, short_dir: str, name: str
) -> None:
    (directory := Path(short_dir, name)).mkdir()
    node = start(TMPDIR=str(directory))
    pay(node, 1)
    assert node.directory.parent == Path("/tmp")
    assert node.admin("session", "list") is not None


def test_node_refuses_calls_when_its_memory_is_full(start: Start) -> None:
    node = start("--memory-mib=1")
    # The SDK would retry the refused call until its timeout.
    with closing(HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(node.info["url"].removeprefix("unix://"))

        def status(number: int) -> int:
            headers = {
                "Authorization": f"Bearer {node.info['api_key']}",
                "Idempotency-Key": f"call-{number}",
            }
            body = json.dumps({"session_key": f"run-{number}", "tool": "read", "params": {}})
            connection.request("POST", "/v1/calls", body, headers)
            with connection.getresponse() as response:
                response.read()
                return response.status

        answered = next(number for number in range(10_000) if status(number) != 200)
        assert answered > 10 and status(answered + 1) == 503
    node.admin("kill", "engage", "global", "--reason=test")
    assert "use a data directory" in node.stop()
