"""Runs the CLI for a user who answers its requests to sign in or to confirm in a browser."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from support.issuer import Browser
from support.paths import BINARY, ROOT


def run_with_browser(
    *args: str, ca: str, env: Mapping[str, str], cwd: Path, user: str = ""
) -> subprocess.CompletedProcess[str]:
    """Runs `haltgate` with this module as its `BROWSER`, which signs in as `user`."""
    with tempfile.TemporaryDirectory() as directory:
        script, terminal = Path(directory, "browser"), Path(directory, "stderr")
        command = ["env", f"PYTHONPATH={ROOT / 'tests'}", sys.executable, "-m", __name__]
        script.write_text(
            f'#!/bin/sh\nexec {shlex.join([*command, ca, user, str(terminal)])} "$1"\n'
        )
        script.chmod(0o700)
        with terminal.open("w") as stderr:
            process = subprocess.run(
                [BINARY, *args],
                env={**env, "BROWSER": str(script)},
                cwd=cwd,
                stdout=subprocess.PIPE,
                stderr=stderr,
                text=True,
                timeout=120,
                check=False,
            )
        process.stderr = terminal.read_text()
    return process


def printed_request(output: str) -> tuple[str, str] | None:
    """Returns the URL and the code of the last request in the CLI's output."""
    requests = re.findall(r"the code (\w{4}-\w{4}):\n +(\S+)\n", output)
    return requests[-1][::-1] if requests else None


def main(ca: str, user: str, terminal: str, url: str) -> None:
    request = printed_request(Path(terminal).read_text())
    assert request
    Browser(ca, user).answer(url, request[1])


if __name__ == "__main__":
    main(*sys.argv[1:])
