"""A user of `haltgate run`, and the small Python programs that this user runs."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from support.model_server import ModelServer, Reply
from support.paths import BINARY
from support.polling import until

TIMEOUT = 120
"""The time after which a test gives up, in seconds."""

# Each call costs 0.0125 US dollars at the list price of gpt-4o.
REPLY = Reply("Hello.", input_tokens=1_000, output_tokens=1_000)
PRELUDE = """
import json, os, signal, sys, urllib.error, urllib.request

def post(url, body, run="one"):
    headers = {"authorization": "Bearer sk-user", "x-haltgate-session": run}
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    try:
        return 200, urllib.request.urlopen(request).read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()

def ask(model="gpt-4o", run="one"):
    body = {"model": model, "max_tokens": 1000, "messages": [{"role": "user", "content": "x" * 4000}]}
    return post(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, run)
"""


def python(code: str) -> list[str]:
    return [sys.executable, "-c", PRELUDE + code]


class User:
    """A user with an empty home directory, whose OpenAI base URL is the scripted server."""

    def __init__(self, home: Path, server: ModelServer, stack: ExitStack) -> None:
        self.home, self.server, self._stack = home, server, stack
        self.state = home / ".local/state/haltgate"
        self.env = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "OPENAI_BASE_URL": server.openai_url,
        }

    def haltgate(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [BINARY, *arguments],
            env=self.env,
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def run(self, code: str, *options: str) -> subprocess.CompletedProcess[str]:
        return self.haltgate("run", *options, "--", *python(code))

    def start(self, code: str, *options: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [BINARY, "run", *options, "--", *python(code)],
            env=self.env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def node_pid(self) -> int:
        return int((self.state / "node.pid").read_text())

    def kill_node(self) -> None:
        pid = self.node_pid()
        os.kill(pid, signal.SIGKILL)
        wait_for_exit(pid)

    def is_node_running(self) -> bool:
        with suppress(FileNotFoundError), (self.state / "node.pid").open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def install(self, name: str, code: str) -> str:
        """Creates a program that takes the place of a coding agent."""
        path = self.home / name
        path.write_text(f"#!{sys.executable}\n{PRELUDE}{code}")
        path.chmod(0o755)
        return str(path)


@contextmanager
def new_user(home: Path, server: ModelServer) -> Iterator[User]:
    """Yields a user, and afterward ends that user's runs and local node."""
    with ExitStack() as stack:
        user = User(home, server, stack)
        yield user
    if user.is_node_running():
        user.kill_node()
    # Each node preallocates about 100 MiB, and pytest keeps the directories of recent runs.
    shutil.rmtree(user.state, ignore_errors=True)


def wait_for_exit(pid: int) -> None:
    """Waits until all threads of a process that is not our child have exited."""

    def has_exited() -> bool:
        status = Path(f"/proc/{pid}/status").read_text()
        return "State:\tZ" in status and "Threads:\t1\n" in status

    with suppress(FileNotFoundError, ProcessLookupError):
        until(has_exited, TIMEOUT, description=f"the exit of process {pid}")
