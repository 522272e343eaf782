"""Tests that a rule expression that is slow to evaluate does not delay the calls of other agents.

The test opens no browser. It is in this directory because it needs the console tests' cluster and
background load.
"""

from __future__ import annotations

import time
from statistics import quantiles

import pytest
from support.cluster import NO_LOOP_DETECTION
from support.polling import until

from e2e.console.browser.console_harness import Cluster
from e2e.console.browser.test_kill_switch_and_tracing_under_load import RATE, background_load

pytestmark = pytest.mark.suite("console")


def test_expression_over_a_large_list_does_not_delay_other_agents() -> None:
    def p99(begun: float) -> float:
        """Returns the 99th percentile latency, in milliseconds, of the calls after `begun`."""
        return quantiles([call.latency * 1_000 for call in calls if call.started > begun], n=100)[
            98
        ]

    with (
        Cluster() as cluster,
        background_load(cluster) as calls,
    ):
        cluster.put_guard(
            f'{NO_LOOP_DETECTION}\n[[rules]]\nid = "none"\ntools = ["with-rule"]\nexpr = "args.a.all(x, x < 2)"\n'
        )
        until(lambda: len(calls) > RATE)
        latencies = {}
        # Both tools receive the same arguments, so any difference is caused by the expression.
        for tool in ["without-rule", "with-rule"]:
            begun, first = time.monotonic(), len(calls)
            # Send a large call ten times per second for ten seconds, paced by the background calls.
            for after in range(first, first + 10 * RATE, RATE // 10):
                until(lambda after=after: len(calls) > after)
                assert (
                    cluster.submit_call(tool, a=[1] * 30_000).result(30)["reason"] == "policy:none"
                ) == (tool == "with-rule")
            latencies[tool] = p99(begun)
    print(f"p99 latency of other agents in ms, at ten large calls per second: {latencies}")
    assert {call.verdict for call in calls} == {"ALLOW"}
    assert latencies["with-rule"] < latencies["without-rule"] + 250
