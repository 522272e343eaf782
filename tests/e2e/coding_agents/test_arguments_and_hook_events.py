"""Tests secret and oversized arguments, and unusual hook events, with the real CLI and node."""

from __future__ import annotations

import json
import select
import socket
import subprocess
from contextlib import suppress
from threading import Thread

import pytest
from support.cluster import DevNode
from support.polling import until

import haltgate

pytestmark = pytest.mark.suite("slow-e2e")


def test_cli_masks_secrets_and_an_edit_keeps_them(dev_node: DevNode) -> None:
    dev_node.put_guard('rules = [{ id = "pay", effect = "ask", tools = ["pay"] }]')
    call = {
        "session_key": "secrets",
        "tool": "pay",
        "params": {"amount": 5, "to": "account-4711"},
        "secret_params": ["/to"],
    }
    approval = dev_node.request("/v1/calls", call, idempotency_key="1").body["approval"]["id"]
    shown = dev_node.cli("approvals", "show", approval, user="approver")
    assert shown["masked"] == ["/to"]
    assert "account-4711" not in json.dumps(shown)
    revealed = dev_node.cli("approvals", "show", approval, "--show-secrets", user="approver")
    assert json.loads(revealed["params"]) == call["params"]

    edit = shown["params"].replace("5", "3")
    dev_node.cli("approvals", "modify", approval, "--params", edit, user="approver")
    assert "account-4711" not in json.dumps(
        dev_node.cli("approvals", "show", approval, user="approver")
    )
    successor = dev_node.request("/v1/calls", call, idempotency_key="1").body["successor"]
    assert successor["params"] == {"amount": 3, "to": "account-4711"}


@pytest.mark.parametrize("decision", [["approve"], ["modify", "--params={}"]])
def test_purpose_is_not_recorded_if_only_the_approval_request_marks_a_secret(
    dev_node: DevNode, decision: list[str]
) -> None:
    dev_node.put_guard('rules = [{ id = "pay", effect = "ask", tools = ["pay"] }]')
    call = {
        "session_key": f"purpose-{decision[0]}",
        "tool": "pay",
        "params": {"to": "account-4711"},
        "proposal": {"purpose": "Pay account-4711"},
    }
    marked = {**call, "secret_params": ["/to"]}
    approval = dev_node.request("/v1/calls", marked, idempotency_key="1").body["approval"]["id"]
    dev_node.cli("approvals", *decision, approval, user="approver")
    verdict = dev_node.request("/v1/calls", call, idempotency_key="1").body
    if successor := verdict.get("successor"):
        call |= {name: successor[name] for name in ("params", "nonce")}
        key = successor["request_id"] or "2"
        verdict = dev_node.request("/v1/calls", call, idempotency_key=key).body
    assert verdict["verdict"] == "ALLOW"
    records = dev_node.cli("session", "arguments", "show", verdict["session"])
    assert records and "account-4711" not in json.dumps(records)


def test_model_is_told_the_size_of_oversized_arguments(dev_node: DevNode) -> None:
    client = haltgate.Haltgate(dev_node.url, ca=dev_node.ca, api_key=dev_node.api_key, timeout=30)
    with (
        client.session("oversized") as session,
        pytest.raises(haltgate.Unavailable) as raised,
        session.call("write", {"a": "x" * (1 << 20)}),
    ):
        pytest.fail("the call must not run")
    message = raised.value.model_message
    assert "1048584 bytes" in message and "1048576 bytes" in message
    assert "another way" not in message


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ('"hook_event_name": "PreToolUse", "tool_use_id": "1"', 0),
        ('"hook_event_name": "PostToolUse", "tool_use_id": "1"', 0),
        ('"hook_event_name": "BeforeTool"', 2),
        ('"hook_event_name": "PreToolUse", "hook_event_name": "Stop"', 2),
    ],
)
def test_command_hook_blocks_events_without_a_verdict(
    dev_node: DevNode, fields: str, status: int
) -> None:
    event = f'{{"session_id": "hook", "tool_name": "x", "tool_input": {{}}, {fields}}}'
    options = [f"--url={dev_node.url}", f"--ca={dev_node.ca}", f"--api-key={dev_node.api_key}"]
    command = [dev_node.binary, "hook", "claude-code", *options]
    assert subprocess.run(command, input=event.encode(), check=False).returncode == status


def test_interrupted_hook_withdraws_a_call_whose_verdict_was_lost(dev_node: DevNode) -> None:
    dev_node.put_guard("")
    before, signals = dev_node.balance(), []
    host, port = dev_node.info["https"].rsplit(":", 1)

    def relay(client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection((host, int(port))) as node:
            while data := (source := select.select([client, node], [], [])[0][0]).recv(1 << 16):
                if source is node and not signals and dev_node.balance() != before:
                    signals.append("SIGTERM")
                    hook.terminate()
                    return
                (client if source is node else node).sendall(data)

    def serve() -> None:
        with suppress(OSError):
            while True:
                Thread(target=relay, args=[server.accept()[0]], daemon=True).start()

    event = {"hook_event_name": "PreToolUse", "session_id": "lost", "tool_name": "pay"}
    with socket.create_server((host, 0)) as server:
        url = f"https://{host}:{server.getsockname()[1]}"
        options = [f"--url={url}", f"--ca={dev_node.ca}", f"--api-key={dev_node.api_key}"]
        command = [dev_node.binary, "hook", "claude-code", *options]
        hook = subprocess.Popen(command, stdin=subprocess.PIPE)
        Thread(target=serve, daemon=True).start()
        hook.communicate(json.dumps({**event, "tool_use_id": "1", "tool_input": {}}).encode())
        server.shutdown(socket.SHUT_RDWR)
    assert signals
    until(lambda: dev_node.balance() == before)
