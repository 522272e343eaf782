"""Tests that the curl and Python examples that `haltgate dev` prints work when pasted."""

from __future__ import annotations

import json
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from test_real_node import BINARY

pytestmark = pytest.mark.skipif(not BINARY, reason="needs haltgate on PATH or HALTGATE_BIN")


@pytest.fixture
def printed(tmp_path: Path) -> Iterator[list[str]]:
    """Starts a node and yields the paragraphs of its startup output."""
    command = [
        "setpriv",
        "--pdeathsig",
        "KILL",
        str(BINARY),
        "dev",
        str(tmp_path),
        "--memory",
        "--base-port",
        "0",
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dev:
        assert dev.stdout
        output = ""
        for line in dev.stdout:
            output += line
            if line.startswith("Claude Code"):
                break
        yield output.split("\n\n")
        dev.terminate()


@pytest.fixture
def paste(tmp_path: Path) -> Callable[[str], str]:
    """Returns a function that runs text in a shell that has sourced the agent's environment."""

    def paste(text: str) -> str:
        shell = f". {tmp_path}/agent-env\n{text}"
        return subprocess.run(
            ["bash", "-c", shell], stdout=subprocess.PIPE, text=True, timeout=60, check=True
        ).stdout

    return paste


def test_printed_examples_receive_verdicts(printed: list[str], paste: Callable[[str], str]) -> None:
    (curl,) = (part for part in printed if part.startswith("  curl"))
    (python,) = (textwrap.dedent(part) for part in printed if part.startswith("  from"))
    assert (
        paste(f"{sys.executable} - <<'END'\n{python}\nEND") == "allowed: {'query': 'rust raft'}\n"
    )
    first, second = (json.loads(paste(curl)) for _ in range(2))
    assert (first["verdict"], second["verdict"], second["reason"]) == (
        "ALLOW",
        "DENY",
        "organization_quota_exceeded",
    )


def test_hook_command_blocks_an_event_without_a_name() -> None:
    environment = {"HALTGATE_URL": "unix:///nowhere", "HALTGATE_API_KEY": "hg_none"}
    process = subprocess.run(
        [str(BINARY), "hook", "claude-code"],
        input="{}",
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 2 and "hook_event_name" in process.stderr, process
