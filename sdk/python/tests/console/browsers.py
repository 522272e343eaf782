"""Three real nodes, an agent that asks them, and what a browser is started with."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from playwright.sync_api import Page

sys.path.insert(0, str(Path(__file__).parent.parent / "surface"))

from people import Three, until  # noqa: E402

CHROMIUM = os.environ.get("CHROMIUM", "/usr/bin/chromium")
FLAGS = ["--no-sandbox", "--disable-gpu", "--disable-background-networking", "--disable-component-update", "--no-first-run"]
FLAGS += ["--host-resolver-rules=MAP *.example 127.0.0.1"]
AXE = os.environ.get("AXE", "")
"""The file axe.min.js."""
DESKTOP, PHONE = (1280, 800), (360, 740)
ASKS = 'hitl_mode = "always"\npause_scope = "call"\nmax_repeat_calls = 0\n'
BUILT = tempfile.TemporaryDirectory()


def ahead(seconds: int) -> dict[str, str]:
    """The variables under which a process finds its wall clock so far ahead."""
    source, library = Path(__file__).parents[4] / "chaos/src/rig/levers.c", Path(BUILT.name) / "levers.so"
    if not library.exists():
        subprocess.run(["gcc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
    return {"LD_PRELOAD": str(library), "CHAOS_AHEAD_S": str(seconds)}


class Cluster(Three):
    """Three nodes, and an agent that asks."""

    def __init__(self, settings: str = "") -> None:
        super().__init__(settings)
        self.calls = count(1)
        self.agents = ThreadPoolExecutor(32)
        self.cli("budget", "set", "org/acme", "500.00")
        self.guard(ASKS)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def certify(self, name: str, identity: str, *more: str) -> None:
        issue = ["pki", "issue", identity, f"--dir={self.folder}", f"--name={name}", "--force", *more]
        subprocess.run([self.binary, *issue], check=True)

    def person(self, identity: str) -> str:
        """Somebody more; gives what `who` calls them."""
        name = identity.rpartition("/")[2]
        self.certify(name, identity)
        for file in [f"{name}.crt", f"{name}.key"]:
            (self.folder / file).rename(self.folder / "clients" / file)
        return name

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.nodes[node].kill()
            self.nodes[node].wait()

    def start(self, *nodes: int, **environment: str) -> None:
        for node in nodes:
            self.nodes[node] = subprocess.Popen(self.nodes[node].args, env=os.environ | environment)
        for node in nodes:
            until(lambda: not subprocess.run([self.binary, "probe", f"--config={self.folder}/node-{node + 1}.toml"]).returncode)

    def shell(self, line: str, who: str = "admin") -> subprocess.CompletedProcess[str]:
        """As somebody types it."""
        remote = {"ENDPOINTS": self.endpoints, "CA": self.ca, "CERT": f"clients/{who}.crt", "KEY": f"clients/{who}.key"}
        environment = os.environ | {f"HALTGATE_{name}": text for name, text in remote.items()}
        typed = ["bash", "-c", f'haltgate() {{ "$0" "$@"; }}; {line}', self.binary]
        return subprocess.run(typed, capture_output=True, text=True, cwd=self.folder, env=environment)

    def doctor(self, who: str = "admin") -> subprocess.CompletedProcess[str]:
        return self.shell("haltgate doctor", who)

    def held(self, tool: str, **params: Any) -> str:
        """The page of a call that waits."""
        return f"{self.url}/console/approvals/{self.ask(tool, '0s', **params).result(60)['approval']['id']}"

    def ask(self, tool: str, wait: str = "60s", **params: Any) -> Future[dict[str, Any]]:
        """One call, whose answer waits for people."""
        body = {"session_key": f"run-{next(self.calls)}", "tool": tool, "params": params, "estimate": "2.00"}
        return self.send(body, f"call-{next(self.calls)}", wait)

    def send(self, body: dict[str, Any], id: str, wait: str = "0s") -> Future[dict[str, Any]]:
        headers = {"authorization": f"Bearer {self.api_key}", "idempotency-key": id}
        request = Request(f"{self.url}/v1/calls?wait={wait}", json.dumps(body, separators=(",", ":")).encode(), headers)
        trusts = ssl.create_default_context(cafile=self.ca)
        return self.agents.submit(lambda: json.load(urlopen(request, context=trusts)))

    def link(self, who: str) -> str:
        return str(self.cli("console", who=who)["url"])


Opens = Callable[..., Page]
"""Opens a page as somebody, in a browser of its own."""
