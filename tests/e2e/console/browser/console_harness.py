"""A three-node cluster with a test agent, and the browser settings for the console tests."""

from __future__ import annotations

import json
import os
import signal
import ssl
import subprocess
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import count
from typing import TYPE_CHECKING, Any
from urllib.request import Request, urlopen

from playwright.sync_api import Page
from support.cluster import ThreeNodeCluster
from support.polling import until

if TYPE_CHECKING:
    from typing_extensions import Self

CHROMIUM = os.environ.get("CHROMIUM", "/usr/bin/chromium")
FLAGS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-first-run",
]
FLAGS += ["--host-resolver-rules=MAP *.example 127.0.0.1"]
AXE = os.environ.get("AXE", "")
"""The path of `axe.min.js`, the axe accessibility checker."""
DESKTOP, PHONE = (1280, 800), (360, 740)
# A guard (a set of rules) under which every call needs approval. A waiting call does not block the
# rest of its session, and calls may repeat.
ALWAYS_REQUIRE_APPROVAL = (
    'approvals.hitl_mode = "always"\napprovals.pause_scope = "call"\nmax_repeat_calls = 0\n'
)


class Cluster(ThreeNodeCluster):
    """A three-node cluster in which every call needs approval, with methods that make calls."""

    def __init__(self, settings: str = "") -> None:
        super().__init__(settings)
        self.id_counter = count(1)
        self.agents = ThreadPoolExecutor(32)
        self.cli("budget", "set", "total", "--org=acme", "500.00")
        self.put_guard(ALWAYS_REQUIRE_APPROVAL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def issue_certificate(self, name: str, identity: str, *args: str) -> None:
        issue = [
            "access",
            "pki",
            "issue",
            identity,
            f"--dir={self.directory}",
            f"--name={name}",
            "--force",
            *args,
        ]
        subprocess.run([self.binary, *issue], check=True)

    def add_user(self, identity: str) -> str:
        """Issues a certificate for another user, and returns the name to pass as `user`."""
        name = identity.rpartition("/")[2]
        self.issue_certificate(name, identity)
        for file in [f"{name}.crt", f"{name}.key"]:
            (self.directory / file).rename(self.directory / "clients" / file)
        return name

    def kill(self, *nodes: int) -> None:
        """Kills the nodes with these zero-based indexes."""
        for node in nodes:
            self.local.stop(node + 1, signal.SIGKILL)

    def start(self, *nodes: int, **environment: str) -> None:
        """Restarts nodes with extra environment variables, and waits until they are ready."""
        for node in nodes:
            self.local.start(node + 1, environment)
        for node in nodes:
            probe = [self.binary, "probe", f"--config={self.directory}/node-{node + 1}.toml"]
            until(lambda probe=probe: not subprocess.run(probe, check=False).returncode)

    def shell(self, line: str, user: str = "admin") -> subprocess.CompletedProcess[str]:
        """Runs a shell command line with the CLI credentials of `user`."""
        environment = os.environ | self.local.credentials(user)
        # Define `haltgate` as a shell function that runs the binary under test, which is `$0`.
        command = ["bash", "-c", f'haltgate() {{ "$0" "$@"; }}; {line}', self.binary]
        return subprocess.run(
            command,
            capture_output=True,
            text=True,
            cwd=self.directory,
            env=environment,
            check=False,
        )

    def status_check(self, user: str = "admin") -> subprocess.CompletedProcess[str]:
        return self.shell("haltgate status check", user)

    def pending_call_url(self, tool: str, **params: Any) -> str:
        """Makes a call that needs approval, and returns the URL of its console page."""
        return f"{self.url}/console/approvals/{self.submit_call(tool, '0s', **params).result(60)['approval']['id']}"

    def submit_call(self, tool: str, wait: str = "60s", **params: Any) -> Future[dict[str, Any]]:
        """Makes a call in a new session. The response waits up to `wait` for an approver."""
        body = {
            "session_key": f"run-{next(self.id_counter)}",
            "tool": tool,
            "params": params,
            "estimate": "2.00",
        }
        return self.send(body, f"call-{next(self.id_counter)}", wait)

    def send(self, body: dict[str, Any], id: str, wait: str = "0s") -> Future[dict[str, Any]]:
        """Posts a call with the idempotency key `id` on a background thread."""
        headers = {"authorization": f"Bearer {self.api_key}", "idempotency-key": id}
        request = Request(
            f"{self.url}/v1/calls?wait={wait}",
            json.dumps(body, separators=(",", ":")).encode(),
            headers,
        )
        tls = ssl.create_default_context(cafile=self.ca)
        return self.agents.submit(lambda: json.load(urlopen(request, context=tls)))

    def link(self, user: str) -> str:
        """Returns a console sign-in link for `user`."""
        return str(self.cli("console", user=user)["url"])


OpenPage = Callable[..., Page]
"""A function that opens a signed-in page for a user in a new browser context."""
