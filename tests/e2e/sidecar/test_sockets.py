"""Tests `haltgate sidecar` and SP/1.0's socket transports against a real node."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import socket
import ssl
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DisposableNode
from support.node_commands import cli, put_guard, spent
from support.paths import BINARY
from support.polling import until
from support.sidecar_process import HMAC_KEY, Sidecar, agent, read_response, start
from support.sp1_client import Connection, Message, WebSocket, encode

from haltgate import Haltgate
from haltgate.testing import Node

Connect = Callable[[], Connection]
GUARD = '[[rules]]\nid = "ask"\ntools = ["refund"]\neffect = "ask"\n'


@contextmanager
def start_node(**limits: int) -> Iterator[Node]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in limits.items():
            patch.setenv(f"HALTGATE_LIMITS_{name.upper()}", str(value))
        node = DisposableNode.dev()
    with node:
        yield node


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with start_node() as node:
        put_guard(node, "org/acme", GUARD)
        yield node


@pytest.fixture(scope="module")
def key(node: Node) -> Any:
    return cli(node, "access", "api-key", "issue", "org/acme/sidecar/host", "--agents=bot-*")["key"]


@pytest.fixture(scope="module")
def sidecar(node: Node, key: str) -> Iterator[Sidecar]:
    with start(node.local_url, key, agent("bot-1")) as sidecar:
        yield sidecar


@pytest.fixture(params=["frames", "websocket"])
def connect(request: pytest.FixtureRequest, node: Node, sidecar: Sidecar) -> Connect:
    return sidecar.frames if request.param == "frames" else lambda: websocket(node)


def websocket(node: Node, key: str | None = None) -> WebSocket:
    context = ssl.create_default_context(cafile=node.ca)
    return WebSocket(node.info["https"], context, f"Authorization: Bearer {key or node.api_key}")


@contextmanager
def halted(node: Node) -> Iterator[None]:
    cli(node, "kill", "engage", "org/acme", "--reason=test")
    try:
        yield
    finally:
        cli(node, "kill", "release", "org/acme", "--reason=test")


def decide(node: Node, decision: str, *options: str) -> None:
    approvals = cli(node, "approvals", "list", user="approver")
    (approval,) = (approval for approval in approvals if approval["status"] == "pending")
    cli(node, "approvals", decision, approval["approval"], *options, user="approver")


def register(client: Connection, message_id: str | None = None) -> Message:
    return {"session_id": client.request("register", {}, message_id)["session_id"]}


def sp1_call(session: Message, number: int, tool: str = "search") -> Message:
    digest = hashlib.sha256(b'{"page":%d}' % number).digest()
    return {
        **session,
        "call_number": number,
        "tool_name": tool,
        "tool_params_hash": digest,
        "nonce": number,
    }


def http_call(tool: str = "search", **fields: object) -> Message:
    return {
        "session_id": f"task {uuid.uuid4()}",
        "tool_name": tool,
        "parameters": {"args": [], "kwargs": {"amount": 250}},
        "estimated_cost": 0.0,
        "context": None,
        **fields,
    }


def assert_denied(response: Message, reason: str) -> None:
    assert response["decision"] == "DENY" and response["reason"].startswith(reason), response


def assert_closed_with(client: Connection, code: str) -> None:
    assert client.receive()[1]["code"] == code
    assert client.is_closed()


def test_client_registers_calls_reports_and_sends_heartbeats(node: Node, connect: Connect) -> None:
    before = spent(node)
    with connect() as client:
        session = register(client)
        call = {**sp1_call(session, 1), "estimated_cost_usd": 0.5}
        assert client.request("pre_exec", call, "first")["verdict"] == "ALLOW"
        # Only the same message ID makes a request a retry.
        assert client.request("pre_exec", call, "first")["verdict"] == "ALLOW"
        assert client.request("pre_exec", call, "second").get("verdict") != "ALLOW"
        report = {**session, "call_number": 1, "actual_cost_usd": 0.125, "success": True}
        client.send("post_exec", report)
        assert client.request("heartbeat", session)["session_id"] == session["session_id"]
        assert spent(node) - before == Decimal("0.125")
        failed = client.request("post_exec", {**report, "call_number": 9})
        assert failed["code"] == "FAILED_PRECONDITION"
        with halted(node):
            assert client.request("pre_exec", sp1_call(session, 2))["verdict"] == "DENY"


def test_approved_call_is_allowed_when_it_is_sent_again(node: Node, connect: Connect) -> None:
    with connect() as client:
        call = sp1_call(register(client), 1, "refund")
        assert [client.request("pre_exec", call)["verdict"] for _ in range(2)] == ["HITL"] * 2
        decide(node, "approve", "--without-params")
        assert client.request("pre_exec", call)["verdict"] == "ALLOW"


def test_late_report_resolves_its_call(node: Node, key: str) -> None:
    put_guard(
        node, "org/acme/agent/bot-4", 'calls.unresolved = "block"\ncalls.hold_ttl_seconds = 1'
    )
    with start(node.local_url, key, agent("bot-4")) as sidecar, sidecar.frames() as client:
        session = register(client)
        assert client.request("pre_exec", sp1_call(session, 1))["verdict"] == "ALLOW"
        until(lambda: cli(node, "session", "unresolved")[0]["state"] != "running")
        client.send("post_exec", {**session, "call_number": 1, "success": True})
        assert client.request("pre_exec", sp1_call(session, 2))["verdict"] == "ALLOW"


def test_bad_frame_closes_only_its_own_connection(connect: Connect) -> None:
    with connect() as other:
        session = register(other)
        frame, envelope = other.frame, other.envelope
        for data, code in [
            (frame(b""), "INVALID_REQUEST"),
            (frame(b"\xff\xff"), "INVALID_REQUEST"),
            (frame(b"{}"), "INVALID_REQUEST"),
            (frame(envelope("heartbeat", session, "")), "INVALID_REQUEST"),
            (frame(envelope("heartbeat_ack", session, "a")), "INVALID_REQUEST"),
            (frame(envelope("heartbeat", session, "a"))[:-1], "INVALID_REQUEST"),
            (frame(envelope("heartbeat", session, "a", "2.0.0")), "PROTOCOL_VERSION_MISMATCH"),
            (frame(bytes(2**20 + 1))[:100_000], "MESSAGE_TOO_LARGE"),
        ]:
            with connect() as client:
                client.socket.sendall(data)
                assert_closed_with(client, code)
            assert "session_id" in other.request("heartbeat", session)


def test_frame_must_be_complete_and_authentic(sidecar: Sidecar) -> None:
    with sidecar.frames() as other, sidecar.frames(b"wrong") as forger:
        signed = other.envelope("register", {"framework": "one"}, "a")
        for data, code in [
            (other.frame(forger.envelope("register", {}, "a")), "AUTHENTICATION_FAILED"),
            (other.frame(encode({2: "a", 13: b""})), "AUTHENTICATION_FAILED"),
            (other.frame(signed.replace(b"one", b"two")), "AUTHENTICATION_FAILED"),
            (other.frame(signed + encode({13: encode({3: "two"})})), "INVALID_REQUEST"),
            (other.frame(signed)[:2], "INVALID_REQUEST"),
            (other.frame(signed)[:-1], "INVALID_REQUEST"),
        ]:
            with sidecar.frames() as client:
                client.socket.sendall(data)
                client.socket.shutdown(socket.SHUT_WR)
                assert_closed_with(client, code)
        register(other)


def test_agents_that_share_a_credential_are_isolated(
    node: Node, key: str, sidecar: Sidecar
) -> None:
    with (
        start(node.local_url, key, agent("bot-2", f"gids = [{os.getegid()}]")) as second,
        second.frames() as intruder,
        sidecar.frames() as owner,
    ):
        session = register(owner, "same-id")
        assert register(owner, "same-id") == session != register(intruder, "same-id")
        for kind, fields in [
            ("register", {"agent_id": "bot-1"}),
            ("register", session),
            ("pre_exec", sp1_call(session, 1)),
            ("post_exec", {**session, "call_number": 1}),
            ("heartbeat", session),
        ]:
            assert intruder.request(kind, fields)["code"] == "AUTHENTICATION_FAILED"


def test_websocket_requires_an_agent_credential(node: Node) -> None:
    for user, header, status in [
        (None, "Accept: */*", 401),
        (None, "Authorization: Bearer hg_wrong", 401),
        ("admin", "Accept: */*", 403),
        ("agent", "Origin: https://example.com", 403),
        ("agent", "Accept: */*", 101),
    ]:
        context = ssl.create_default_context(cafile=node.ca)
        if user:
            path = node.directory / "clients" / user
            context.load_cert_chain(f"{path}.crt", f"{path}.key")
        with WebSocket(node.info["https"], context, header) as client:
            assert client.status == status


def test_revocation_closes_busy_and_idle_websockets(node: Node) -> None:
    key = cli(node, "access", "api-key", "issue", "org/acme/agent/bot-3")["key"]
    with websocket(node, key) as busy, websocket(node, key) as idle:
        session = register(busy)
        cli(node, "access", "api-key", "revoke", key.split("_")[1], "--reason=test")
        busy.send("pre_exec", sp1_call(session, 1))
        assert_closed_with(busy, "AUTHENTICATION_FAILED")
        assert_closed_with(idle, "AUTHENTICATION_FAILED")


def test_websocket_obeys_the_limits_and_the_shutdown_of_its_node() -> None:
    with start_node(connections=32, calls_per_second_per_session=1) as node, ExitStack() as stack:
        client = stack.enter_context(websocket(node))
        call = sp1_call(register(client), 1)
        until(lambda: client.request("pre_exec", call, "a").get("code") == "RATE_LIMITED")
        assert {stack.enter_context(websocket(node)).status for _ in range(32)} == {101, 503}
        os.kill(node.pid, signal.SIGTERM)
        assert_closed_with(client, "DAEMON_UNAVAILABLE")


def test_report_settles_the_oldest_matching_call(node: Node, sidecar: Sidecar) -> None:
    before, call = spent(node), http_call()
    for estimate in 0.5, 0.25:
        assert (
            sidecar.http("/pre_exec", {**call, "estimated_cost": estimate})["decision"] == "ALLOW"
        )
    assert sidecar.http("/post_exec", {**call, "parameters": {}})["status"] == "ERROR"
    report = {
        **call,
        "parameters": dict(reversed(call["parameters"].items())),
        "result": float("nan"),
        "execution_time_ms": 1.5,
    }
    statuses = [
        sidecar.http("/post_exec", {**report, "actual_cost": cost})["status"]
        for cost in (0.01, 0.0, 1.0)
    ]
    assert statuses == ["ACK", "ACK", "ERROR"]
    # The second report has no cost, so the second call is charged its estimate.
    assert spent(node) - before == Decimal("0.26")


def test_newer_reference_client_receives_its_own_ids(node: Node, sidecar: Sidecar) -> None:
    call = http_call("refund", request_id="r-1")
    token = {"hitl_token": sidecar.http("/pre_exec", call)["hitl_token"]}
    with sidecar.connect() as waiting:
        waiting.request("POST", "/hitl_wait", json.dumps(token))
        decide(node, "approve")
        response = read_response(waiting)
    assert response["decision"] == "ALLOW"
    assert (response["session_id"], response["request_id"]) == (call["session_id"], "r-1")
    assert_denied(sidecar.http("/hitl_wait", token), "not_found")
    assert sidecar.http("/post_exec", {**call, "parameters": {}})["status"] == "ERROR"
    assert sidecar.http("/post_exec", call)["status"] == "ACK"


def test_one_approval_allows_one_of_two_identical_calls(node: Node, sidecar: Sidecar) -> None:
    call = http_call("refund")
    paths = [sidecar.wait_path(call) for _ in range(2)]
    decide(node, "approve")
    assert [sidecar.http(path)["decision"] for path in reversed(paths)] == ["ALLOW", "DENY"]


@pytest.mark.parametrize("decision", [["reject"], ["modify", "--params={}"]])
def test_rejected_or_edited_call_is_denied(
    node: Node, sidecar: Sidecar, decision: list[str]
) -> None:
    path = sidecar.wait_path(http_call("refund"))
    decide(node, *decision, "--reason=too much")
    response = sidecar.http(path)
    assert_denied(response, "hitl_transition")
    assert "too much" in response["notes"]


def test_halt_denies_new_and_approved_calls(node: Node, sidecar: Sidecar) -> None:
    path = sidecar.wait_path(http_call("refund"))
    decide(node, "approve")
    with halted(node):
        assert_denied(sidecar.http(path), "run_halted")
        assert_denied(sidecar.http("/pre_exec", http_call()), "run_halted")


def test_approval_timeout_denies_the_call_but_not_its_retry(node: Node, key: str) -> None:
    with start(node.local_url, key, agent("bot-1"), "--wait=100ms") as sidecar:
        call = http_call("refund")
        assert_denied(sidecar.http(sidecar.wait_path(call)), "hitl_pending")
        decide(node, "approve")
        assert sidecar.http("/pre_exec", call)["decision"] == "ALLOW"


def test_shutdown_denies_waiting_calls(node: Node, key: str) -> None:
    with start(node.local_url, key, agent("bot-1")) as sidecar, sidecar.connect() as waiting:
        waiting.request("GET", sidecar.wait_path(http_call("refund")))
        sidecar.http("/pre_exec", http_call())
        sidecar.process.terminate()
        assert_denied(read_response(waiting), "daemon_unavailable")
        assert sidecar.process.wait() == 0 and not (sidecar.directory / "http").exists()
    decide(node, "reject")


def test_call_is_denied_without_a_cluster(key: str) -> None:
    with start("unix:///nonexistent", key, agent("bot-1")) as sidecar:
        assert sidecar.http("/health") == {"status": "healthy"}
        assert_denied(sidecar.http("/pre_exec", http_call()), "daemon_unavailable")


def test_unknown_user_is_denied(node: Node, key: str) -> None:
    with start(node.local_url, key, agent("bot-1", f"uids = [{os.geteuid() + 1}]")) as sidecar:
        assert sidecar.http("/health") == {"status": "healthy"}
        call = http_call(parameters={"text": "x" * 900_000})
        assert_denied(sidecar.http("/pre_exec", call), "authentication_failed")
        assert_denied(sidecar.http("/hitl_wait/token"), "authentication_failed")
        with sidecar.frames(None) as client:
            client.send("register", {})
            assert_closed_with(client, "AUTHENTICATION_FAILED")


def test_call_beyond_the_connection_limit_is_denied(node: Node, key: str) -> None:
    with start(node.local_url, key, agent("bot-1")) as sidecar, ExitStack() as stack:
        for _ in range(512):
            stack.enter_context(sidecar.connect())
        assert_denied(sidecar.http("/pre_exec", http_call()), "rate_limited")


def test_burst_of_new_sessions_is_allowed(sidecar: Sidecar) -> None:
    assert {sidecar.http("/pre_exec", http_call())["decision"] for _ in range(50)} == {"ALLOW"}


def test_invalid_request_is_denied(sidecar: Sidecar) -> None:
    for body, reason in [
        (b"{", "invalid_request"),
        (b"\xff", "invalid_request"),
        (http_call(session_id=""), "invalid_request: session_id"),
        (http_call(tool_name=""), "invalid_request: tool_name"),
        (http_call(estimated_cost=-1), "invalid_request: estimated_cost"),
        (http_call(estimated_cost=float("nan")), "invalid_request"),
        (http_call(parameters=None), "policy_violation:malformed_input"),
        (http_call(parameters={"text": "x" * 2**20}), "message_too_large"),
        (bytes(10 << 20), "message_too_large"),
    ]:
        assert_denied(sidecar.http("/pre_exec", body), reason)
    assert_denied(sidecar.http("/unknown"), "not_found")


@pytest.mark.parametrize(
    ("config", "wait", "field"),
    [
        (agent("a") + agent("b"), "1s", "agents[1].uids"),
        (agent("a", ""), "1s", "agents[0].uids"),
        (agent("a b"), "1s", "agents[0].id"),
        (agent("a").replace('"key"', '"/dev/null"'), "1s", "agents[0].hmac_key_file"),
        (agent("a"), "30s", "--wait"),
    ],
)
def test_configuration_error_names_the_field(
    tmp_path: Path, config: str, wait: str, field: str
) -> None:
    (tmp_path / "key").write_bytes(HMAC_KEY)
    (tmp_path / "config").write_text(config)
    command = [BINARY, "sidecar", f"--config={tmp_path}/config", f"--wait={wait}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert result.returncode == 2 and field in result.stderr


def test_delegated_credential_is_confined_to_its_session(node: Node) -> None:
    with (
        Haltgate(node.url, api_key=node.api_key, ca=node.ca, timeout=20).session() as parent,
        parent.delegate(tools=["search"]) as child,
        websocket(node, child.credential) as client,
        start(node.local_url, child.credential, agent("bot-1")) as sidecar,
        sidecar.frames() as frames,
    ):
        other = {"session_id": parent.id}
        for connection in client, frames:
            assert register(connection) == {"session_id": child.id}
            for kind, fields in [
                ("register", other),
                ("pre_exec", sp1_call(other, 1)),
                ("post_exec", {**other, "call_number": 1}),
                ("heartbeat", other),
            ]:
                assert connection.request(kind, fields)["code"] == "AUTHENTICATION_FAILED"
        assert sidecar.http("/pre_exec", http_call())["decision"] == "ALLOW"
        assert_denied(sidecar.http("/pre_exec", http_call("pay")), "escalation")
        cli(node, "kill", "engage", f"session/{parent.id}", "--reason=test")
        assert_denied(sidecar.http("/pre_exec", http_call()), "run_halted")
