"""Runs agents that call a cluster at a steady rate."""

import json
import os
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPSConnection
from itertools import count
from typing import NamedTuple

from support.cluster import NO_LOOP_DETECTION, ThreeNodeCluster

AGENTS = 16
# The total number of calls per second. On a slow machine, the agents fall behind.
RATE = 100


class Call(NamedTuple):
    started: float
    latency: float
    verdict: str | None


@contextmanager
def background_load(cluster: ThreeNodeCluster, **headers: str) -> Iterator[list[Call]]:
    """Generates load on the first node, and yields the list of completed calls."""
    calls: list[Call] = []
    stop = threading.Event()

    def agent(index: int) -> None:
        """Makes calls on a fixed schedule, and starts a new session after every 200 calls."""
        connection = HTTPSConnection(
            cluster.https[0], context=ssl.create_default_context(cafile=cluster.ca)
        )
        run, start_at = os.urandom(8).hex(), time.monotonic() + index / RATE
        for number in count():
            if stop.wait(start_at + number * AGENTS / RATE - time.monotonic()):
                return
            body = json.dumps(
                {
                    "session_key": f"{run}-{number // 200}",
                    "tool": "look",
                    "params": {"page": number},
                }
            )
            started = time.monotonic()
            connection.request(
                "POST",
                "/v1/calls",
                body,
                {"x-api-key": cluster.api_key, "idempotency-key": f"{run}-{number}", **headers},
            )
            verdict = json.load(connection.getresponse()).get("verdict")
            calls.append(Call(started, time.monotonic() - started, verdict))

    cluster.put_guard(NO_LOOP_DETECTION)
    cluster.cli("budget", "set", "total", "--org=acme", "unlimited")
    pool = ThreadPoolExecutor(AGENTS)
    agents = [pool.submit(agent, index) for index in range(AGENTS)]
    pool.shutdown(wait=False)
    try:
        yield calls
    finally:
        stop.set()
        for future in agents:
            future.result(30)
