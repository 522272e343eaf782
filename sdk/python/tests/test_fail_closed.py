"""Tests that the client fails closed: only a valid ALLOW runs a tool."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from fake_node import (
    FakeNode,
    Handler,
    ReceivedRequest,
    http_response,
    problem_response,
    verdict_body,
    verdict_response,
)

from haltgate import AsyncHaltgate, Denied, Haltgate, Unavailable


def allow_body(request: ReceivedRequest) -> bytes:
    return json.dumps(verdict_body(request)).encode()


# Each response is an ALLOW with one defect, so the tool runs if the client misses that defect.
INVALID_ALLOWS: dict[str, Handler] = {
    "error status": lambda request: http_response(allow_body(request), 500),
    "success status other than 200": lambda request: http_response(allow_body(request), 202),
    "wrong content type": lambda request: http_response(
        allow_body(request), content_type="text/html"
    ),
    "empty content type": lambda request: http_response(allow_body(request), content_type=""),
    "two content types": lambda request: http_response(
        allow_body(request), extra_headers="content-type: text/html\r\n"
    ),
    "truncated JSON": lambda request: http_response(allow_body(request)[:-20]),
    "body shorter than its length": lambda request: http_response(
        allow_body(request), length=9999, extra_headers="connection: close\r\n"
    ),
    "trailing JSON value": lambda request: http_response(allow_body(request) + b"{}"),
    "duplicate key": lambda request: http_response(
        b'{"verdict": "DENY", ' + allow_body(request)[1:]
    ),
    "nested duplicate key": lambda request: http_response(
        allow_body(request)[:-1] + b', "x": [{"a": 1, "a": 2}]}'
    ),
    "NaN": lambda request: http_response(allow_body(request)[:-1] + b', "x": NaN}'),
    "not UTF-8": lambda request: http_response(allow_body(request)[:-1] + b', "x": "\xe9"}'),
    "UTF-16": lambda request: http_response(json.dumps(verdict_body(request)).encode("utf-16")),
    "excessive nesting": lambda request: http_response(
        allow_body(request)[:-1] + b', "x": ' + b"[" * 200_000 + b"]" * 200_000 + b"}"
    ),
    "oversized body": lambda request: http_response(allow_body(request) + b" " * (2 << 20)),
    "wrong request ID": lambda request: verdict_response(request, request_id="call_other"),
    "null request ID": lambda request: verdict_response(request, request_id=None),
    "lowercase verdict": lambda request: verdict_response(request, "allow"),
    "verdict with trailing space": lambda request: verdict_response(request, "ALLOW "),
    "verdict in an array": lambda request: http_response(b"[" + allow_body(request) + b"]"),
    "missing verdict": lambda request: http_response(
        allow_body(request).replace(b"verdict", b"Verdict")
    ),
    "not HTTP": lambda request: allow_body(request),
    "no response": lambda request: None,
    "closed connection": lambda request: b"",
}


@pytest.mark.parametrize("defect", INVALID_ALLOWS)
@pytest.mark.parametrize("is_async", [False, True])
def test_invalid_allow_does_not_run_the_tool(node: FakeNode, defect: str, is_async: bool) -> None:
    # The retry receives a permanent error, which ends the call.
    node.handler = lambda request: (
        INVALID_ALLOWS[defect](request) if len(node.calls) == 1 else problem_response()
    )
    ran = []

    def run_sync() -> None:
        with (
            Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as client,
            client.session("run-1") as session,
            session.call("pay", {"amount": 5}),
        ):
            ran.append(True)

    async def run_async() -> None:
        async with (
            AsyncHaltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as client,
            client.session("run-1") as session,
            session.call("pay", {"amount": 5}),
        ):
            ran.append(True)

    with pytest.raises(Unavailable) as raised:
        asyncio.run(run_async()) if is_async else run_sync()
    assert not ran
    assert raised.value.reason == "INVALID_REQUEST"
    first, second = node.calls
    assert first.headers["idempotency-key"] == second.headers["idempotency-key"]


@pytest.mark.parametrize("name", ["spiffe://test/org/acme/agent/bot-1", "spiffe://test/node-1"])
def test_server_certificate_must_identify_a_node(tmp_path: Path, name: str) -> None:
    node = FakeNode(tmp_path, name=name)
    with (
        Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=5) as client,
        pytest.raises(Unavailable, match="not a Haltgate node"),
    ):
        client.session("run-1").ask("pay", {})
    node.stop()
    assert not node.other_requests


def test_server_certificate_from_another_ca_is_rejected(node: FakeNode, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    other = FakeNode(tmp_path / "other")
    with (
        Haltgate(node.url, api_key="hg_test", ca=other.ca, timeout=5) as client,
        pytest.raises(Unavailable, match="certificate"),
    ):
        client.session("run-1").ask("pay", {})
    other.stop()
    assert not node.other_requests


def connection_error(url: str, is_async: bool, timeout: float) -> Unavailable:
    """Returns the error from a client that trusts only the system's CAs and cannot reach `url`."""
    with pytest.raises(Unavailable) as raised:
        if is_async:
            client = AsyncHaltgate(url, api_key="hg_test", timeout=timeout)
            asyncio.run(client.session().ask("pay", {}))
        else:
            Haltgate(url, api_key="hg_test", timeout=timeout).session().ask("pay", {})
    assert raised.value.reason == "daemon_unavailable"
    assert url not in raised.value.model_message
    return raised.value


@pytest.mark.parametrize("url", ["https://127.0.0.1:1", "https://[::1]:1", "unix:///nonexistent"])
@pytest.mark.parametrize("is_async", [False, True])
def test_connection_error_names_the_url(url: str, is_async: bool) -> None:
    message = str(connection_error(url, is_async, timeout=2))
    assert f"the request to {url} failed" in message
    assert "HALTGATE_CA" not in message


@pytest.mark.parametrize("is_async", [False, True])
def test_certificate_error_names_the_url_and_haltgate_ca(node: FakeNode, is_async: bool) -> None:
    message = str(connection_error(node.url, is_async, timeout=8))
    assert node.url in message
    assert "HALTGATE_CA" in message


def test_unsolicited_response_is_not_used_for_the_next_call(node: FakeNode) -> None:
    with (
        Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as client,
        client.session("run-1") as session,
    ):
        # The node appends an ALLOW for the second call to its first response.
        early = ReceivedRequest("POST", "", {"idempotency-key": "call_2"}, None)
        node.handler = lambda request: (
            verdict_response(request, "DENY")
            + (verdict_response(early) if len(node.calls) == 1 else b"")
        )
        assert not session.ask("pay", {}, id="call_1").allowed
        assert not session.ask("pay", {}, id="call_2").allowed


def test_denial_is_not_retried_on_another_node(node: FakeNode) -> None:
    node.handler = lambda request: verdict_response(request, "DENY")
    with (
        Haltgate([node.url, node.url], api_key="hg_test", ca=node.ca, timeout=8) as client,
        client.session("run-1") as session,
        pytest.raises(Denied) as raised,
        session.call("pay", {}),
    ):
        raise AssertionError("the tool ran")
    assert not isinstance(raised.value, Unavailable) and len(node.calls) == 1


def test_unresponsive_node_times_out(node: FakeNode) -> None:
    node.handler = lambda request: None
    with (
        Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as client,
        client.session("run-1") as session,
    ):
        client._cluster.timeout = 2
        with pytest.raises(Unavailable) as raised:
            session.ask("pay", {})
    assert raised.value.reason == "daemon_unavailable"
    assert {request.headers["idempotency-key"] for request in node.calls} == {
        node.calls[0].headers["idempotency-key"]
    }
