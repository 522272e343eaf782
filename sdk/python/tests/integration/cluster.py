"""Real nodes, and the people around them."""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from email.message import Message
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from haltgate.testing import Node

BINARY = os.environ.get("HALTGATE_BIN") or shutil.which("haltgate") or ""
PRICE, NOTHING = Decimal("0.01"), Decimal()
"""What a call is held at that names no cost."""
TIRELESS = (
    "max_repeat_calls = 0\n"
    "breakers = { loop_repeats = 0, known_calls = 0, changing_calls = 0, polling_calls = 0, unreported_calls = 0 }\n"
)
"""A guard of agents that do the same all the time, which is a loop to whoever looks for one."""
T = TypeVar("T")


class People:
    """What persons do by the command line."""

    binary: str
    folder: Path
    endpoints: str

    def cli(self, *words: str, who: str = "admin") -> Any:
        person = [f"--{end}={self.folder}/clients/{who}.{file}" for end, file in [("cert", "crt"), ("key", "key")]]
        remote = [f"--endpoints={self.endpoints}", f"--ca={self.folder}/ca.crt", "--timeout=60s", *person]
        done = subprocess.run([self.binary, *words, *remote, "--output=json"], stdout=subprocess.PIPE, check=True)
        return json.loads(done.stdout)

    def guard(self, text: str, scope: str = "org/acme") -> None:
        (self.folder / "guard.toml").write_text(text)
        self.cli("guard", "put", scope, str(self.folder / "guard.toml"))

    def open(self) -> list[str]:
        """The questions that wait for people."""
        return [approval["approval"] for approval in self.cli("approvals", "list", who="approver")]

    def money(self) -> tuple[Decimal, Decimal]:
        """What the organization has spent, and what is held."""
        (account,) = (account for account in self.cli("budget", "show") if account["scope"] == "org/acme")
        return Decimal(account["spent"]), Decimal(account["held"])


class Answer(NamedTuple):
    status: int
    headers: Message
    body: Any


class Site(Node, People):
    """One node."""

    def __init__(self) -> None:
        super().__init__(BINARY, Path(tempfile.mkdtemp(prefix="haltgate-")))
        self.endpoints = self.told["grpc"]
        self.trusts = ssl.create_default_context(cafile=self.ca)

    def stop(self) -> None:
        super().stop()
        # What one that was killed leaves.
        shutil.rmtree(f"/dev/shm/haltgate-dev-{self.endpoints.rpartition(':')[2]}", ignore_errors=True)

    def __enter__(self) -> Site:
        return self

    def ask(self, path: str, body: Any = None, **headers: str) -> Answer:
        """One request with the agent's key, unless `authorization` says another."""
        named = {name.replace("_", "-"): text for name, text in headers.items()}
        connection = HTTPSConnection(self.told["https"], context=self.trusts, timeout=60)
        sent = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection.connect()
        # A node answers a body that is too large before all of it came.
        with suppress(ConnectionError, ssl.SSLEOFError):
            connection.request("GET" if body is None else "POST", path, sent, {"authorization": f"Bearer {self.api_key}", **named})
        answer = connection.getresponse()
        read = answer.read()
        connection.close()
        return Answer(answer.status, answer.headers, json.loads(read) if "json" in answer.headers["content-type"] else read)


class Three(People):
    """Three nodes; agents ask the first. Each has these settings, too."""

    def __init__(self, settings: str = "") -> None:
        self.binary, self.folder = BINARY, Path(tempfile.mkdtemp(prefix="haltgate-"))
        made = subprocess.run(
            [BINARY, "local-cluster", str(self.folder), "--base-port=0", "--output=json"], stdout=subprocess.PIPE, check=True
        )
        nodes = json.loads(made.stdout)["nodes"]
        for node in nodes:
            with open(node["config"], "a") as config:
                config.write(f"\n{settings}\n")
        self.endpoints = ",".join(node["grpc"] for node in nodes)
        self.https = [node["https"] for node in nodes]
        self.url, self.ca = f"https://{nodes[0]['https']}", str(self.folder / "ca.crt")
        # They end with this process, however it ends.
        server = ["setpriv", "--pdeathsig", "KILL", BINARY, "server", "--config"]
        self.nodes = [subprocess.Popen([*server, node["config"]]) for node in nodes]
        until(lambda: not subprocess.run([BINARY, "init", "--config", nodes[0]["config"]]).returncode)
        self.cli("budget", "set", "org/acme", "5.00")
        self.api_key = self.cli("key", "issue", "org/acme/agent/bot-1")["key"]

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()
            node.wait()
        shutil.rmtree(self.folder)


def until(true: Callable[[], T], within: float = 60) -> T:
    end = time.monotonic() + within
    while not (found := true()):
        assert time.monotonic() < end, "it did not come"
        time.sleep(0.05)
    return found
