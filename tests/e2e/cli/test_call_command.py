"""Tests `haltgate call` against a real node."""

from __future__ import annotations

import subprocess
from pathlib import Path

from support.cluster import DisposableNode
from support.paths import BINARY

from haltgate.testing import Node


def command_line(node: Node, user: str, *arguments: str) -> list[str]:
    """Returns a `haltgate` command that connects to the node with a user's certificate."""
    name = Path(node.ca).parent / "clients" / user
    connection = [f"--endpoints={node.info['grpc']}", f"--ca={node.ca}"]
    return [BINARY, *arguments, *connection, f"--cert={name}.crt", f"--key={name}.key"]


def call_command(node: Node) -> list[str]:
    return command_line(node, "agent", "call", "pay", "--org=acme", "--agent=bot-1")


def test_repeated_command_fails_once_its_call_was_allowed() -> None:
    with DisposableNode.dev() as node:
        command = [*call_command(node), "--request-id=pay-1"]
        first, second = (
            subprocess.run(command, capture_output=True, text=True, check=False) for _ in range(2)
        )
    assert first.returncode == 0, first.stderr
    assert second.returncode == 1 and "may already have run" in second.stderr


def test_waiting_command_fails_if_the_approver_edits_the_call(tmp_path: Path) -> None:
    with DisposableNode.dev() as node:
        guard = tmp_path / "guard.toml"
        guard.write_text('approvals.hitl_mode = "always"')
        put = command_line(node, "admin", "guard", "set", "org/acme", str(guard))
        subprocess.run(put, check=True)
        command = [*call_command(node), '{"amount": 250}', "--wait=1m"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as waiting:
            assert waiting.stderr
            approval = waiting.stderr.readline().split()[-1]
            modify = ["approvals", "modify", approval, '--params={"amount": 100}']
            subprocess.run(command_line(node, "approver", *modify), check=True)
            message = waiting.stderr.read()
    assert waiting.returncode == 1 and "100" in message and "must not run" in message
