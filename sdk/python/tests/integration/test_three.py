"""Three nodes, as agents with a key feel them while the leader dies."""

from __future__ import annotations

import json
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPSConnection
from itertools import count
from typing import Any

import pytest
from people import BINARY, TIRELESS, Three, until

CALLS, SESSIONS = "/v1/calls", "/v1/sessions"
# A thread keeps its connections: a node takes few new ones a second from one address.
kept = threading.local()


@pytest.fixture
def three() -> Iterator[Three]:
    if not BINARY:
        pytest.skip("needs a haltgate on the PATH, or HALTGATE_BIN")
    three = Three()
    try:
        three.guard(TIRELESS)
        yield three
    finally:
        three.stop()


def ask(three: Three, node: int, path: str, id: str, body: Any) -> Any:
    """What one node says, once; nothing where it is gone."""
    address = three.https[node]
    if address not in vars(kept):
        vars(kept)[address] = HTTPSConnection(address, context=ssl.create_default_context(cafile=three.ca), timeout=10)
    connection = vars(kept)[address]
    try:
        connection.request("POST", path, json.dumps(body), {"authorization": f"Bearer {three.api_key}", "idempotency-key": id})
        return json.loads(connection.getresponse().read())
    except (OSError, HTTPException, ValueError):
        connection.close()
        return None


def answer(three: Three, node: int, path: str, id: str, body: Any) -> Any:
    """The same request, sent again until it is answered: a node may be full, or without a leader, and says for how long."""

    def answered() -> Any:
        said = ask(three, node, path, id, body) or {"code": "gone"}
        if "code" not in said:
            return said
        time.sleep(said.get("retry_after_ms", 500) / 1000)
        return None

    return until(answered, 180)


def call(number: int, run: str = "run") -> dict[str, Any]:
    return {"session_key": run, "tool": "read", "params": {"n": number}, "estimate": "0.001"}


def kill_leader(three: Three) -> int:
    (leader,) = (member["grpc"] for member in three.cli("members") if member["leader"])
    place = three.endpoints.split(",").index(leader)
    three.nodes[place].kill()
    return place


def test_an_answer_that_was_lost_is_given_by_another_node(three: Three) -> None:
    # Whoever asked never saw it.
    lost = answer(three, 0, CALLS, "lost", call(1))
    gone = kill_leader(three)
    again = answer(three, 2 if gone == 1 else 1, CALLS, "lost", call(1))
    assert lost["verdict"] == "ALLOW" and again == {**lost, "replayed": True}
    assert str(three.money()[1]) == "0.001", "one hold"


def test_a_new_name_of_a_run_is_one_session_whoever_comes_first(three: Three) -> None:
    def opened(client: int) -> str:
        return str(answer(three, client % 3, SESSIONS, f"open-{client}", {"session_key": "new"})["session"])

    with ThreadPoolExecutor(64) as clients:
        assert len(set(clients.map(opened, range(64)))) == 1


def test_numbers_of_the_cluster_have_no_gap_and_no_double(three: Three) -> None:
    def number(turn: int) -> int:
        return int(answer(three, turn % 3, CALLS, f"call-{turn}", call(turn))["call"])

    with ThreadPoolExecutor(24) as clients:
        assert sorted(clients.map(number, range(1000))) == list(range(1, 1001))


def test_nothing_is_allowed_under_a_key_once_it_was_revoked(three: Three) -> None:
    allowed: list[float] = []
    refused: list[float] = []
    is_over = threading.Event()

    def agent(number: int) -> None:
        for turn in count():
            # Each id comes again: a recorded ALLOW is one, too.
            id, sent = f"{number}-{turn % 20}", time.monotonic()
            said = ask(three, (number + turn) % 3, CALLS, id, call(turn % 20, f"run-{number}")) or {}
            if said.get("verdict") == "ALLOW":
                allowed.append(sent)
            if said.get("code") == "AUTHENTICATION_FAILED":
                refused.append(sent)
            if is_over.wait(0.04):
                return

    with ThreadPoolExecutor(12) as agents:
        working = [agents.submit(agent, number) for number in range(12)]
        try:
            until(lambda: len(allowed) > 500)
            print(f"{300 / (allowed[-1] - allowed[-301]):.0f} calls a second")
            three.cli("key", "revoke", three.api_key.split("_")[1], "--reason", "leaked")
            revoked = time.monotonic()
            kill_leader(three)
            led = time.monotonic()
            # Under the next leader, too.
            until(lambda: sum(sent > led for sent in refused) > 200)
        finally:
            is_over.set()
        for done in working:
            done.result()
    assert not [sent - revoked for sent in allowed if sent > revoked]
