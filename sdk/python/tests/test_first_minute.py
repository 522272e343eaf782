"""What `haltgate dev` prints for curl and for Python does what it says, pasted as it stands."""

from __future__ import annotations

import json
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from test_real import BINARY

pytestmark = pytest.mark.skipif(not BINARY, reason="needs a haltgate on the PATH, or HALTGATE_BIN")


@pytest.fixture
def printed(tmp_path: Path) -> Iterator[list[str]]:
    """The paragraphs that a new node says."""
    command = ["setpriv", "--pdeathsig", "KILL", str(BINARY), "dev", str(tmp_path), "--memory", "--base-port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dev:
        assert dev.stdout
        said = ""
        for line in dev.stdout:
            said += line
            if line.startswith("Claude Code"):
                break
        yield said.split("\n\n")
        dev.terminate()


@pytest.fixture
def paste(tmp_path: Path) -> Callable[[str], str]:
    """Into a shell that has read the agent's environment."""

    def paste(text: str) -> str:
        shell = f". {tmp_path}/agent-env\n{text}"
        return subprocess.run(["bash", "-c", shell], stdout=subprocess.PIPE, text=True, timeout=60, check=True).stdout

    return paste


def test_what_dev_prints_decides(printed: list[str], paste: Callable[[str], str]) -> None:
    (curl,) = (part for part in printed if part.startswith("  curl"))
    (python,) = (textwrap.dedent(part) for part in printed if part.startswith("  from"))
    assert paste(f"{sys.executable} - <<'END'\n{python}\nEND") == "allowed: {'query': 'rust raft'}\n"
    first, second = (json.loads(paste(curl)) for _ in range(2))
    assert (first["verdict"], second["verdict"], second["reason"]) == ("ALLOW", "DENY", "organization_quota_exceeded")


def test_the_hook_blocks_an_event_without_a_name() -> None:
    environment = {"HALTGATE_URL": "unix:///nowhere", "HALTGATE_API_KEY": "hg_none"}
    ran = subprocess.run([str(BINARY), "hook", "claude-code"], input="{}", env=environment, capture_output=True, text=True)
    assert ran.returncode == 2 and "hook_event_name" in ran.stderr, ran
