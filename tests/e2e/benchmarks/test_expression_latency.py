"""Times other calls while a slow expression is evaluated. Run it with `make bench SUITE=flood`."""

import time
from statistics import quantiles

import pytest
from support.background_load import RATE, background_load
from support.cluster import NO_LOOP_DETECTION, ThreeNodeCluster
from support.polling import until

pytestmark = pytest.mark.suite("flood")

RULE = '[[rules]]\nid = "none"\ntools = ["with-rule"]\nexpr = "args.a.all(x, x < 2)"\n'


def test_expression_over_a_large_list_does_not_delay_other_calls(cluster: ThreeNodeCluster) -> None:
    p99_ms = {}
    with background_load(cluster) as calls:
        cluster.put_guard(NO_LOOP_DETECTION + RULE)
        until(lambda: len(calls) > RATE)
        # Both tools receive the same arguments, so any difference is caused by the expression.
        for tool in ["without-rule", "with-rule"]:
            begun, first = time.monotonic(), len(calls)
            # The background calls pace ten large calls per second for ten seconds.
            for after in range(first, first + 10 * RATE, RATE // 10):
                until(lambda after=after: len(calls) > after)
                body = {"session_key": f"run-{after}", "tool": tool, "params": {"a": [1] * 30_000}}
                reason = cluster.post(0, "/v1/calls", body)["reason"]
                assert (reason == "policy:none") == (tool == "with-rule")
            latencies_ms = [call.latency * 1000 for call in calls if call.started > begun]
            p99_ms[tool] = quantiles(latencies_ms, n=100)[98]
    print(f"\np99 latency of other calls in ms, at ten large calls per second: {p99_ms}")
    assert {call.verdict for call in calls} == {"ALLOW"}
    assert p99_ms["with-rule"] < p99_ms["without-rule"] + 250
