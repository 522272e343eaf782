"""Starts programs, finds the processes that they leave, and reads the ledger afterward."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from support.local_user import TIMEOUT
from support.paths import BINARY
from support.polling import until


class Workspace(ExitStack):
    """A new working directory, which identifies a program's processes even after they detach.

    Its processes are killed at the end of the `with` block.
    """

    def __init__(self, directory: Path, home: Path) -> None:
        super().__init__()
        directory.mkdir()
        self.directory, self.home = directory.resolve(), home
        inherited = "PATH", "PYTHONPATH", "PYTHONPYCACHEPREFIX"
        self.env = {name: os.environ[name] for name in inherited if name in os.environ}
        self.env |= {"HOME": str(home), "HALTGATE_BIN": BINARY}

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Starts a program as the leader of a new process group."""
        process = subprocess.Popen(
            # If the tests run as a background job, the program would inherit an ignored SIGINT.
            ["env", "--default-signal=INT", *command],
            env=self.env,
            cwd=self.directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.enter_context(process)
        self.callback(lambda: send_signal(self.processes(), signal.SIGKILL))
        return process

    def processes(self) -> set[int]:
        """Returns the IDs of the processes, without the local node, which is meant to stay."""
        found = set()
        for link in (Path("/proc", name, "cwd") for name in os.listdir("/proc") if name.isdigit()):
            with suppress(OSError):
                if link.readlink() == self.directory:
                    found.add(int(link.parent.name))
        return found - self.local_node()

    def local_node(self) -> set[int]:
        """Returns the process ID of the local node, if one has started."""
        file = self.home / ".local/state/haltgate/node.pid"
        return set(map(int, file.read_text().split())) if file.exists() else set()

    def wait_until_empty(self) -> None:
        until(lambda: not self.processes(), TIMEOUT, description="no process is left")


def send_signal(pids: set[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def cli(env: dict[str, str], *arguments: str) -> Any:
    """Runs a command of the CLI, and returns its JSON output."""
    command = [BINARY, *arguments, "--output=json", "--timeout=60s"]
    return json.loads(subprocess.check_output(command, env={"PATH": os.environ["PATH"], **env}))


def stop_local_node(home: Path) -> None:
    env = {"PATH": os.environ["PATH"], "HOME": str(home)}
    subprocess.run([BINARY, "local-node", "stop"], env=env, capture_output=True, check=False)


@contextmanager
def private_node(data_dir: Path) -> Iterator[dict[str, str]]:
    """Opens the `data_dir` of a program, and yields the variables that `cli` needs for it."""
    command = [BINARY, "private-node", "--data-dir", str(data_dir)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdout
        yield json.loads(node.stdout.readline())["admin_env"]
