"""Times the kill switch while a tenant floods three nodes. Run it with `make bench SUITE=flood`.

The tenant stacks as many expensive patterns as the cluster accepts, and then calls the most
ambiguous tool name that it accepts, with several keys and on many connections.
"""

import json
import ssl
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from typing import Any
from uuid import uuid4

import pytest
from support.cluster import NO_LOOP_DETECTION, ThreeNodeCluster

pytestmark = pytest.mark.suite("flood")

AGENTS, CONNECTIONS, HALTS = 4, 384, 10


def post(connection: HTTPSConnection, key: str, path: str, **body: Any) -> int:
    headers = {"authorization": f"Bearer {key}", "idempotency-key": uuid4().hex}
    connection.request("POST", path, json.dumps({"session_key": "run", **body}), headers)
    response = connection.getresponse()
    response.read()
    return response.status


def prepare_run(connection: HTTPSConnection, key: str) -> str:
    """Registers the limits, and returns the tool to call."""
    for pattern in "*" * 109, "*_*_*", "*_":
        for layer in range(8):
            window = {"window_duration_s": layer + 1, "window_max_calls": 1_000_000}
            tools = [f"{pattern}{number}_*" for number in range(64)]
            rules = [{"id": f"r{layer}-{n}", "effect": "note", "tools": tools} for n in range(5)]
            post(connection, key, "/v1/sessions", limits={"rules": rules, **window})
    names = ("mcp" + "_" * length for length in range(125, 0, -1))
    return next(n for n in names if post(connection, key, "/v1/calls", tool=n, params={}) != 400)


def test_halt_returns_within_one_second_during_a_flood() -> None:
    cluster = ThreeNodeCluster()
    tls, done = ssl.create_default_context(cafile=cluster.ca), threading.Event()
    statuses: list[int] = []

    def connect(node: int) -> closing[HTTPSConnection]:
        return closing(HTTPSConnection(cluster.https[node % 3], context=tls, timeout=30))

    def flood(node: int, key: str, tool: str) -> None:
        while not done.wait(0.1):
            with suppress(OSError, HTTPException), connect(node) as connection:
                while not done.is_set():
                    statuses.append(post(connection, key, "/v1/calls", tool=tool, params={}))

    def halt(scope: str) -> float:
        time.sleep(1)
        started = time.monotonic()
        cluster.cli("kill", "engage", scope, "--reason=benchmark")
        return time.monotonic() - started

    pool = ThreadPoolExecutor(CONNECTIONS)
    try:
        cluster.put_guard(f'breakers.trip_policy = "never"\n{NO_LOOP_DETECTION}')
        cluster.set_budget("org/other", "1")
        runs = []
        for number in range(AGENTS):
            key = cluster.cli("access", "api-key", "issue", f"org/acme/agent/flood-{number}")["key"]
            with connect(0) as connection:
                runs.append((key, prepare_run(connection, key)))
        idle = halt("org/other")
        for number in range(CONNECTIONS):
            pool.submit(flood, number, *runs[number % AGENTS])
        time.sleep(5)
        # The tenant is halted last, because its calls are cheap after that.
        times = [halt(scope) for scope in ["org/other"] * (HALTS - 2) + ["org/acme"] * 2]
    finally:
        done.set()
        cluster.stop()
        pool.shutdown()
    print(f"\ntool {runs[0][1]}, responses by status: {dict(Counter(statuses))}")
    print(f"kill engage: {idle:.2f} s when idle, at most {max(times):.2f} s during the flood")
    assert statuses.count(200) >= CONNECTIONS, "the flood did not reach the state machine"
    assert max(times) <= 1
