"""Tests that the client waits for a slow node, and leaves a silent one."""

from __future__ import annotations

import time
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from fake_node import FakeNode, ReceivedRequest, http_response, verdict_response
from test_network import both_clients, is_allowed

from haltgate import Unavailable
from haltgate._transport.client_logic import Attempt, Cluster
from haltgate._transport.http import Endpoint, HttpProtocol, PrivateNodeProtocol, Request, Response

PROCESSING = b"HTTP/1.1 102 Processing\r\n\r\n"


@both_clients
def test_node_that_sends_interim_responses_is_waited_for(node: FakeNode, is_async: bool) -> None:
    def respond_slowly(request: ReceivedRequest) -> Iterator[bytes]:
        start = time.monotonic()
        # The silence limit is three seconds.
        while (elapsed := time.monotonic() - start) < 4:
            yield PROCESSING
            time.sleep(0.1)
        header = b"\r\nhaltgate-checked-after-ms: %d\r\n" % (elapsed * 1000)
        yield verdict_response(request).replace(b"\r\n", header, 1)

    node.handler = respond_slowly
    assert is_allowed(node.url, node.ca, is_async, timeout=10)
    assert len(node.calls) == 1


@both_clients
def test_interim_responses_do_not_extend_the_deadline(node: FakeNode, is_async: bool) -> None:
    node.handler = lambda request: iter(lambda: PROCESSING, None)
    with pytest.raises(Unavailable, match="timed out"):
        is_allowed(node.url, node.ca, is_async, timeout=2)


@both_clients
def test_silent_node_is_left(node: FakeNode, is_async: bool) -> None:
    other = FakeNode(node.ca.parent)
    node.handler = other.handler = lambda request: (
        verdict_response(request) if node.calls and other.calls else None
    )
    assert is_allowed(f"{node.url},{other.url}", node.ca, is_async, timeout=10)
    other.stop()
    assert len(node.calls) == len(other.calls) == 1


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("endpoints", "long_poll", "limits"),
    [
        ("https://a", 0, (3, 3)),
        ("https://a", 20, (3, 23)),
        ("unix:///a,unix:///b", 0, (3, 3)),
        ("unix:///a", 0, (10, 10)),
    ],
)
def test_silence_limit_applies_except_to_a_single_unix_socket(
    endpoints: str, long_poll: float, limits: tuple[float, float]
) -> None:
    attempt = next(Cluster(endpoints, None).send(Request("GET", "/"), dict, long_poll))
    assert isinstance(attempt, Attempt)
    assert (attempt.time_to_connect(), attempt.time_to_respond()) == limits


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("protocol", [HttpProtocol, PrivateNodeProtocol])
@pytest.mark.parametrize("path", ["/calls", "/redeem"])
@pytest.mark.parametrize(
    "header", ["1500", "2000", None, "1499", "2001", "-1", "2e3", "1900, 1900"]
)
def test_slow_allow_is_accepted_only_after_a_recent_check(
    protocol: type[HttpProtocol], path: str, header: str | None
) -> None:
    request, http = Request("POST", path), protocol(Endpoint("a", 443), None)
    http.encode(request)
    line = f"haltgate-checked-after-ms: {header}\r\n" if header else ""
    assert http.receive(http_response(b"{}", extra_headers=line))
    response = http.take_response()._replace(elapsed=2)

    cluster = Cluster("https://a,https://b", None)
    steps, first = cluster.send(request, dict), cluster.current
    next(steps)
    if header in ("1500", "2000"):
        with pytest.raises(StopIteration):
            steps.send(response)
    else:
        assert isinstance(steps.send(response), Attempt) and cluster.current == first
        assert isinstance(steps.send(response), float) and cluster.current != first


def test_refusal_after_a_long_wait_ends_the_call_on_the_same_node(clock: Mock) -> None:
    cluster = Cluster("https://a,https://b", None)
    steps, first = cluster.send(Request("POST", "/calls"), dict), cluster.current
    next(steps)
    clock.return_value = 7.5
    with pytest.raises(Unavailable, match="daemon_unavailable"):
        steps.send(Response(503, "", b"", elapsed=7.5, retry_after=1))
    assert cluster.current == first


@pytest.mark.parametrize(
    ("refusal", "stays"),
    [
        (Response(503, "", b"", elapsed=4, retry_after=1), False),
        (Response(503, "", b"", elapsed=7.5), False),
        (Response(429, "", b'{"code": "RATE_LIMITED", "detail": ""}', retry_after=1), True),
    ],
)
def test_other_refusals_are_retried(clock: Mock, refusal: Response, stays: bool) -> None:
    cluster = Cluster("https://a,https://b", None)
    steps, first = cluster.send(Request("POST", "/calls"), dict), cluster.current
    next(steps)
    clock.return_value = refusal.elapsed
    assert isinstance(steps.send(refusal), float)
    assert (cluster.current == first) == stays
