"""Tests order rules and argument totals on real nodes (docs/how-to/limit-order-and-totals.md)."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import DevNode, ThreeNodeCluster

from haltgate import Haltgate


def test_concurrent_refunds_fill_the_total_exactly() -> None:
    cluster = ThreeNodeCluster("[limits]\nregisters_per_second_per_address = 1000")

    def refund(number: int) -> Any:
        params = {"order": number, "amount": 100}
        call = {"session_key": f"ticket-{number}", "tool": "refund", "params": params}
        return cluster.post(number % 3, "/v1/calls", call)["reason"]

    try:
        # This time zone keeps the test away from the end of a day.
        zone = f"--time-zone={12 - time.gmtime().tm_hour:+03}:00"
        options = ["--period=day", zone, "--tool=refund", "--argument=amount"]
        cluster.cli("budget", "meter", "set", "org/acme", "refunds", "1000", *options)
        with ThreadPoolExecutor(64) as pool:
            reasons = Counter(pool.map(refund, range(64)))
        assert reasons == {"within_thresholds": 10, "organization_quota_exceeded": 54}
    finally:
        cluster.stop()


def test_call_does_not_overtake_the_report_that_it_depends_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with DevNode() as dev, Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60) as client:
        dev.put_guard(
            'rules = [{ id = "order", tools = ["deploy"], given = { not_succeeded = "test" } }]'
        )
        session, send = client.session(), client._outbox._send

        def send_slowly(request: Any) -> None:
            time.sleep(0.2)
            send(request)

        monkeypatch.setattr(client._outbox, "_send", send_slowly)
        for ok in True, False:
            with session.call("test", {}) as call:
                call.done(ok=ok)
            assert session.ask("deploy", {}).allowed == ok
