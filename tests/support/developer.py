"""A developer who signs in to a company's cluster, and that company's LLM proxy."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.coding_agents import TIMEOUT, VARIABLES
from support.paths import BINARY
from support.proxy_process import ProxyProcess


class Developer:
    """A user with an empty home directory, an empty project and no provider key."""

    def __init__(self, home: Path) -> None:
        self.home, self.project = home, home / "project"
        self.env = {name: value for name, value in VARIABLES.items() if "API_KEY" not in name}
        self.env |= {"HOME": str(home), "NO_PROXY": "127.0.0.1,localhost", "BROWSER": "true"}
        subprocess.run(["git", "init", "-q", self.project], check=True)

    def sign_in(self, url: str, ca: str, open_link: Callable[[str], object], *options: str) -> None:
        """Runs `haltgate login`, and passes the link that it prints to `open_link`."""
        command = [BINARY, "login", url, f"--ca={ca}", *options]
        with subprocess.Popen(command, env=self.env, stderr=subprocess.PIPE, text=True) as login:
            assert login.stderr
            try:
                for line in login.stderr:
                    print(line, end="")
                    if line.strip().startswith("http"):
                        open_link(line.strip())
                        break
                assert login.wait(TIMEOUT) == 0, login.stderr.read()
            finally:
                login.kill()

    def run(self, *command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command,
            env=self.env,
            cwd=self.project,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def haltgate(self, *arguments: str) -> str:
        result = self.run(BINARY, *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def runs_with_calls(self) -> int:
        return sum(run["calls"] > 0 for run in self.json("whoami")["runs"])

    def json(self, *arguments: str) -> Any:
        return json.loads(self.haltgate(*arguments, "--output=json"))


def company_proxy(url: str, directory: Path, upstream: str) -> ProxyProcess:
    """Starts a proxy for the cluster in `directory`, which serves HTTPS with that cluster's CA."""
    options = [f"--dir={directory}", "--name=llm", "--host=127.0.0.1", "--force"]
    subprocess.check_output([BINARY, "access", "pki", "issue", "org/acme/proxy/llm", *options])
    cert, key = f"{directory}/llm.crt", f"{directory}/llm.key"
    settings = f'tls = {{ cert = "{cert}", key = "{key}" }}\n'
    return ProxyProcess(
        url,
        directory / "ca.crt",
        upstream,
        settings,
        HALTGATE_PROXY_CERT=cert,
        HALTGATE_PROXY_KEY=key,
    )
