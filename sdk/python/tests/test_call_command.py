"""Tests `haltgate call` against a real node."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from test_real_node import BINARY

from haltgate.testing import Node

pytestmark = pytest.mark.skipif(not BINARY, reason="needs haltgate on PATH or HALTGATE_BIN")


def test_repeated_command_fails_once_its_call_was_allowed() -> None:
    with Node.dev() as node:
        agent = Path(node.ca).parent / "clients" / "agent"
        command = [str(BINARY), "call", "pay", "--org=acme", "--agent=bot-1", "--request-id=pay-1"]
        command += [f"--endpoints={node.info['grpc']}", f"--ca={node.ca}"]
        command += [f"--cert={agent}.crt", f"--key={agent}.key"]
        first, second = (
            subprocess.run(command, capture_output=True, text=True, check=False) for _ in range(2)
        )
    assert first.returncode == 0, first.stderr
    assert second.returncode == 1 and "may already have run" in second.stderr
