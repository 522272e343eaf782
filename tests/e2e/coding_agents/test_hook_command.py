"""Tests `haltgate hook claude-code` against a development node with its default settings."""

from __future__ import annotations

import json
import os
import subprocess

from support.cluster import DisposableNode

BLOCKED = 2


def test_repeats_are_counted_for_each_subagent() -> None:
    subagents = ["a1", "a2", "a3", "a4", "a5", *["a0"] * 5]
    statuses = []
    with DisposableNode.dev() as node:
        environment = {
            **os.environ,
            "HALTGATE_URL": f"https://{node.info['https']}",
            "HALTGATE_CA": str(node.ca),
            "HALTGATE_API_KEY": node.api_key,
        }
        for number, subagent in enumerate(subagents):
            event = {
                "hook_event_name": "PreToolUse",
                "session_id": "run",
                "agent_id": subagent,
                "tool_use_id": f"toolu_{number}",
                "tool_name": "Read",
                "tool_input": {"file_path": "/README.md"},
            }
            hook = subprocess.run(
                [node.binary, "hook", "claude-code"],
                input=json.dumps(event).encode(),
                env=environment,
                capture_output=True,
                check=False,
            )
            statuses.append(hook.returncode)
    assert statuses == [0] * 9 + [BLOCKED]
    assert b"max_repeat_exceeded" in hook.stderr
