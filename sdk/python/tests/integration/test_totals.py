"""Tests argument totals on three real nodes (docs/how-to/limit-order-and-totals.md)."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from cluster import ThreeNodeCluster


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
