"""Tests budgets and the kill switch with many concurrent streams, two proxies and three nodes."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from decimal import Decimal
from http.client import HTTPException

import pytest
from support.cluster import ThreeNodeCluster
from support.model_server import ModelRequest, ModelServer, Reply
from support.polling import until
from support.proxy_process import ProxyProcess, model_request, read_rest

pytestmark = pytest.mark.suite("proxy")

CLIENTS = 64
# The list prices of gpt-4o per million input and output tokens.
PRICES = "2.50", "10.00"


class Deployment:
    def __init__(self, stack: ExitStack) -> None:
        self.cluster = ThreeNodeCluster()
        stack.callback(self.cluster.stop)
        self.server = stack.enter_context(ModelServer())
        urls = ",".join(f"https://{address}" for address in self.cluster.https)
        self.proxies = [
            stack.enter_context(ProxyProcess(urls, self.cluster.ca, self.server.url))
            for _ in range(2)
        ]
        self.spent_at_first_refusal: Decimal | None = None

    def spend_until_refused(self, client: int) -> None:
        """Sends streamed requests until the budget is exhausted, and retries after any failure."""
        request = model_request("chat", stream=True, prompt="Please continue. " * 50)
        turn = client
        while True:
            try:
                proxy = self.proxies[turn % 2]
                status, _ = proxy.send(self.cluster.api_key, *request, session=f"client-{client}")
            except (OSError, HTTPException):
                turn += 1
                continue
            if status == 402:
                if self.spent_at_first_refusal is None:
                    self.spent_at_first_refusal = self.server.bill.cost(*PRICES)
                return
            assert status in (200, 429, 503)

    def settled_spend(self) -> Decimal:
        until(lambda: not self.cluster.balance()[1])
        return self.cluster.balance()[0]


@pytest.fixture
def deployment() -> Iterator[Deployment]:
    with ExitStack() as stack:
        yield Deployment(stack)


def varied_reply(request: ModelRequest) -> Reply:
    tokens = 100 + request.number * 137 % 900
    return Reply("word " * 20, output_tokens=tokens, chunk_delay=0.03)


def test_concurrent_clients_spend_nearly_all_of_a_budget(deployment: Deployment) -> None:
    deployment.cluster.set_budget("org/acme", "1.00", "--strict")
    deployment.server.script = varied_reply
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(deployment.spend_until_refused, range(CLIENTS)))
    bill = deployment.server.bill.cost(*PRICES)
    print(f"first refusal at {deployment.spent_at_first_refusal} USD; final bill {bill} USD")
    assert (deployment.spent_at_first_refusal or 0) >= Decimal("0.90")
    assert bill == deployment.settled_spend() <= 1


def test_no_overspend_when_the_leader_and_a_proxy_are_killed(deployment: Deployment) -> None:
    cluster, server = deployment.cluster, deployment.server
    cluster.set_budget("org/acme", "1.00", "--strict")
    cluster.put_guard("calls.hold_ttl_seconds = 10")
    server.script = varied_reply
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = pool.map(deployment.spend_until_refused, range(CLIENTS))
        server.wait_until(lambda: server.bill.requests > 40 and server.open_streams > 5)
        cluster.kill_leader()
        deployment.proxies[0].process.kill()
        before = server.bill.requests
        list(clients)
    # The budget keeps the rest of each hold that has expired, until an operator releases it.
    release = "budget", "correct", "0", "--org=acme", "--release-holds", "--reason=test"
    until(lambda: cluster.cli(*release) and not cluster.balance()[1], interval=1)
    recorded, bill = deployment.settled_spend(), server.bill.cost(*PRICES)
    print(f"the bill is {bill} USD, and {recorded} USD are recorded")
    assert server.bill.requests > before
    assert bill <= min(recorded, Decimal(1))


def test_runs_are_refused_only_at_the_session_limit_and_may_retry(deployment: Deployment) -> None:
    cluster, runs = deployment.cluster, 1_100
    cluster.set_budget("org/acme", "1000.00")

    def start_run(number: int) -> int:
        request = model_request("chat")
        return deployment.proxies[0].send(cluster.api_key, *request, session=f"run-{number}")[0]

    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(start_run, range(runs))) == {200}
    cluster.put_guard("sessions.max_sessions_per_agent = 1")
    assert start_run(runs) == 429
    assert start_run(runs - 1) == 200


def test_hold_is_renewed_while_a_stream_is_open(deployment: Deployment) -> None:
    cluster = deployment.cluster
    cluster.put_guard("calls.hold_ttl_seconds = 6")
    gate = threading.Event()
    deployment.server.script = Reply("One two.", gate=gate)
    response = deployment.proxies[0].open(cluster.api_key, *model_request("chat", stream=True))
    # The hold of a request whose proxy was killed expires, although it was taken later.
    # Its stream must stay open until the kill, or the proxy would settle it as canceled.
    with deployment.proxies[1].open(cluster.api_key, *model_request("chat", stream=True), "other"):
        deployment.proxies[1].process.kill()
        deployment.proxies[1].process.wait()
    until(lambda: cluster.balance()[0])
    expired, held = cluster.balance()
    # An expired hold is charged its estimate, which is also what the open one holds.
    assert expired == held
    gate.set()
    assert "[DONE]" in read_rest(response)


def test_kill_switch_cuts_all_streams(deployment: Deployment) -> None:
    cluster, server, streams = deployment.cluster, deployment.server, 100
    server.script = Reply("word " * 900, output_tokens=900, chunk_delay=0.2)

    def stream(client: int) -> tuple[int, str, float]:
        proxy, request = deployment.proxies[client % 2], model_request("chat", stream=True)
        return *proxy.send(cluster.api_key, *request, session=f"client-{client}"), time.monotonic()

    with ThreadPoolExecutor(streams) as pool:
        responses = pool.map(stream, range(streams))
        server.wait_until(lambda: server.open_streams == streams)
        cluster.cli("kill", "engage", "org/acme", "--reason", "test")
        engaged = time.monotonic()
        _, bodies, ends = zip(*responses, strict=True)
        print(f"the last stream ended {max(ends) - engaged:.3f} s after the command returned")
        assert all('"error"' in body and "[DONE]" not in body for body in bodies)
        assert {status for status, _, _ in pool.map(stream, range(streams))} == {402}
    server.wait_until(lambda: not server.open_streams)
    assert len(server.requests) == streams
