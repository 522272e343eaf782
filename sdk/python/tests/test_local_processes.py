"""Tests local mode in separate programs: exits, signals, worker processes and the terminal."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest

PRELUDE = """
import multiprocessing, os, sys, haltgate

@haltgate.guard(estimate="1")
def buy(item):
    return 1

def try_to_buy(item):
    try:
        return buy(item)
    except haltgate.Denied:
        return 0
"""


def command(directory: Path, code: str) -> list[str]:
    (directory / "program.py").write_text(PRELUDE + code)
    # Python warns about every fork of a process that has threads.
    options = ["-W", "error", "-W", "ignore:This process:DeprecationWarning"]
    return [sys.executable, *options, str(directory / "program.py")]


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
@pytest.mark.parametrize("indent", ["", "if __name__ == '__main__': "], ids=["module", "main"])
def test_workers_share_the_budget(tmp_path: Path, method: str, indent: str) -> None:
    code = f"""
{indent}haltgate.init(budget_usd=7)

def spend():
    with multiprocessing.get_context({method!r}).Pool(2) as pool:
        return sum(pool.map(try_to_buy, range(10)))

if __name__ == "__main__":
    with haltgate.run(budget_usd=2):
        print(spend())
    print(buy("first") + spend(), try_to_buy("last"))
"""
    result = subprocess.run(command(tmp_path, code), capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == ("2\n5 0\n", "")


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_init_in_a_worker_only_tightens(tmp_path: Path, method: str) -> None:
    late = "import haltgate; haltgate.init(budget_usd=3, limits={'default_cost_usd': 1})"
    (tmp_path / "late.py").write_text(late)
    code = f"""
def spend(item):
    import late
    return try_to_buy(item)

def restrict():
    haltgate.init(budget_usd=100, allowed_tools=["other"])
    return try_to_buy("restricted")

if __name__ == "__main__":
    spend("first")
    with multiprocessing.get_context({method!r}).Pool(1) as pool:
        print(sum(pool.map(spend, range(5))))
    with haltgate.run(), multiprocessing.get_context({method!r}).Pool(1) as pool:
        print(pool.apply(restrict))
"""
    result = subprocess.run(command(tmp_path, code), capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == ("2\n0\n", "")


def test_exit_of_a_fork_leaves_the_node_running(tmp_path: Path) -> None:
    code = """
haltgate.init(budget_usd=2)
if not os.fork():
    buy("child")
    sys.exit()
os.wait()
print(try_to_buy(1), try_to_buy(2))
"""
    result = subprocess.run(command(tmp_path, code), capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == ("1 0\n", "")


def test_node_exits_after_sigkill_of_its_parent(tmp_path: Path) -> None:
    # The fork outlives its parent, and waits until the node closes a connection. A node that never
    # exits makes the read time out.
    code = """
import socket
haltgate.init()
connection = socket.socket(socket.AF_UNIX)
connection.connect(haltgate.current_session()._transport.node.url.removeprefix("unix://"))
if os.fork():
    os.kill(os.getpid(), 9)
connection.settimeout(60)
try:
    connection.recv(1)
except ConnectionError:
    pass
connection.close()
print(try_to_buy(1))
"""
    result = subprocess.run(command(tmp_path, code), capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (-signal.SIGKILL, "0\n")


def test_node_survives_ctrl_c(tmp_path: Path) -> None:
    code = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
haltgate.init()
try:
    os.killpg(0, signal.SIGINT)
    signal.pause()
except KeyboardInterrupt:
    print(buy("cleanup"))
"""
    assert subprocess.check_output(command(tmp_path, code), start_new_session=True) == b"1\n"


@pytest.mark.parametrize(("answer", "result"), [(b"y\n", b"1\n"), (b"\n", b"0\n")])
def test_terminal_shows_escaped_arguments(tmp_path: Path, answer: bytes, result: bytes) -> None:
    code = """
haltgate.init(limits={"hitl_mode": "always"})
print(try_to_buy("pens\\x1b[2J\\u202e\\x9b"))
"""
    terminal, device = pty.openpty()
    # This was typed before the question, so it must not count.
    os.write(terminal, b"y\n")
    with subprocess.Popen(command(tmp_path, code), stdin=device, stdout=subprocess.PIPE) as program:
        os.close(device)
        screen = b""
        while b"[y/N]" not in screen:
            screen += os.read(terminal, 1024)
        os.write(terminal, answer)
        assert program.communicate()[0] == result
    os.close(terminal)
    assert rb'"item": "pens\u001b[2J\u202e\x9b"' in screen


def test_call_without_an_approver_does_not_wait(tmp_path: Path) -> None:
    program = command(tmp_path, 'haltgate.init(limits={"hitl_mode": "always"}); buy(1)')
    result = subprocess.run(program, input=b"y\n", capture_output=True, check=False)
    assert b"ApprovalPending" in result.stderr
    assert b"pass approvals= to haltgate.init" in result.stderr.splitlines()[-1]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_runs_in_workers_share_the_enclosing_budget(tmp_path: Path, method: str) -> None:
    code = f"""
def work():
    with haltgate.run():
        try:
            buy("item")
        except haltgate.Denied as denied:
            return denied.reason

if __name__ == "__main__":
    haltgate.init(budget_usd=7)
    with haltgate.run(budget_usd=1):
        for _ in range(2):
            with multiprocessing.get_context({method!r}).Pool(1) as pool:
                print(pool.apply(work), file=sys.stderr, flush=True)
"""
    result = subprocess.run(command(tmp_path, code), capture_output=True, text=True, check=True)
    assert result.stderr.splitlines() == ["None", "budget_overrun"]
