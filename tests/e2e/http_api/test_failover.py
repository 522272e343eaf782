"""Tests the HTTP API of a three-node cluster under concurrency and leader failure."""

from __future__ import annotations

import json
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPSConnection
from itertools import count
from typing import Any

import pytest
from support.cluster import NO_LOOP_DETECTION, ThreeNodeCluster
from support.polling import until

pytestmark = pytest.mark.suite("slow-e2e")

CALLS, SESSIONS = "/v1/calls", "/v1/sessions"
# Each thread reuses its connections, because nodes rate-limit new connections from each address.
connections = threading.local()


@pytest.fixture
def cluster(cluster: ThreeNodeCluster) -> ThreeNodeCluster:
    cluster.put_guard(NO_LOOP_DETECTION)
    return cluster


def post_once(cluster: ThreeNodeCluster, node: int, path: str, id: str, body: Any) -> Any:
    """Sends one request to one node. Returns the response body, or `None` if the node is down."""
    address = cluster.https[node]
    if address not in vars(connections):
        vars(connections)[address] = HTTPSConnection(
            address, context=ssl.create_default_context(cafile=cluster.ca), timeout=10
        )
    connection = vars(connections)[address]
    try:
        connection.request(
            "POST",
            path,
            json.dumps(body),
            {"authorization": f"Bearer {cluster.api_key}", "idempotency-key": id},
        )
        return json.loads(connection.getresponse().read())
    except (OSError, HTTPException, ValueError):
        connection.close()
        return None


def post_with_retries(cluster: ThreeNodeCluster, node: int, path: str, id: str, body: Any) -> Any:
    """Retries a request until it succeeds, honoring the node's `retry_after_ms`."""

    def attempt() -> Any:
        response = post_once(cluster, node, path, id, body) or {"code": "gone"}
        # Only error responses have a code.
        if "code" not in response:
            return response
        time.sleep(response.get("retry_after_ms", 500) / 1000)
        return None

    return until(attempt, 180)


def call_body(number: int, run: str = "run") -> dict[str, Any]:
    return {"session_key": run, "tool": "read", "params": {"n": number}, "estimate": "0.001"}


def test_retry_after_failover_returns_the_recorded_verdict(cluster: ThreeNodeCluster) -> None:
    # The test treats this response as lost, and retries the request after a failover.
    lost = post_with_retries(cluster, 0, CALLS, "lost", call_body(1))
    killed = cluster.kill_leader()
    retried = post_with_retries(cluster, 2 if killed == 1 else 1, CALLS, "lost", call_body(1))
    assert lost["verdict"] == "ALLOW" and retried == {**lost, "replayed": True}
    # A hold is the budget that an allowed call reserves.
    _, held = cluster.balance()
    assert str(held) == "0.001", "the retry must not create a second hold"


def test_concurrent_registrations_with_one_key_share_a_session(cluster: ThreeNodeCluster) -> None:
    def open_session(client: int) -> str:
        return str(
            post_with_retries(
                cluster, client % 3, SESSIONS, f"open-{client}", {"session_key": "new"}
            )["session"]
        )

    with ThreadPoolExecutor(64) as clients:
        assert len(set(clients.map(open_session, range(64)))) == 1


def test_call_numbers_have_no_gaps_or_duplicates(cluster: ThreeNodeCluster) -> None:
    def call_number(index: int) -> int:
        return int(
            post_with_retries(cluster, index % 3, CALLS, f"call-{index}", call_body(index))["call"]
        )

    with ThreadPoolExecutor(24) as clients:
        assert sorted(clients.map(call_number, range(1000))) == list(range(1, 1001))


def test_revoked_api_key_is_never_allowed_even_after_failover(cluster: ThreeNodeCluster) -> None:
    allowed: list[float] = []
    rejected: list[float] = []
    stop = threading.Event()

    def agent(number: int) -> None:
        for index in count():
            # IDs repeat, so that the test also covers replays of a recorded ALLOW.
            id, sent = f"{number}-{index % 20}", time.monotonic()
            response = (
                post_once(
                    cluster, (number + index) % 3, CALLS, id, call_body(index % 20, f"run-{number}")
                )
                or {}
            )
            if response.get("verdict") == "ALLOW":
                allowed.append(sent)
            if response.get("code") == "AUTHENTICATION_FAILED":
                rejected.append(sent)
            if stop.wait(0.04):
                return

    with ThreadPoolExecutor(12) as agents:
        futures = [agents.submit(agent, number) for number in range(12)]
        try:
            until(lambda: len(allowed) > 500)
            print(f"{300 / (allowed[-1] - allowed[-301]):.0f} calls per second")
            # A key has the form `hg_ID_SECRET`, and the command takes the ID.
            cluster.cli(
                "access", "api-key", "revoke", cluster.api_key.split("_")[1], "--reason", "leaked"
            )
            revoked_at = time.monotonic()
            cluster.kill_leader()
            leader_killed_at = time.monotonic()
            # The revocation must also apply under the new leader.
            until(lambda: sum(sent > leader_killed_at for sent in rejected) > 200)
        finally:
            stop.set()
        for future in futures:
            future.result()
    assert not [sent - revoked_at for sent in allowed if sent > revoked_at]
