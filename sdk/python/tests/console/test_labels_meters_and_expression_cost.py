"""Tests how the console shows signals, labels and meters, and the cost of rule expressions.

A signal is a finding about a call's parameters, such as `mail.outside` for an external recipient. A
label marks a session, for example because it has read untrusted data. A meter limits usage per
period, and a guard is a set of rules. The guard preset `flow` requires approval if a session with
the label `untrusted` sends data out.
"""

from __future__ import annotations

import json
import ssl
import time
from statistics import quantiles
from urllib.request import Request, urlopen

from cluster import NO_LOOP_DETECTION
from console_harness import Cluster, OpenPage, until
from playwright.sync_api import expect
from test_approvals import press
from test_kill_switch_and_tracing_under_load import RATE, background_load

FLOW = """pause_scope = "call"
tools = [
  { tool = "fetch", adds_labels = ["untrusted"] },
  { tool = "send", sinks = ["egress"], inspect = [{ path = ["to"], as = "mail", allowlist = ["*@acme.example"] }] },
]
"""


def test_reported_label_requires_approval_until_it_is_cleared(signed_in: OpenPage) -> None:
    def mail(to: str) -> dict:
        return cluster.send(
            {"session_key": "run", "tool": "send", "params": {"to": f"{to}@evil.example"}}, to
        ).result(30)

    with Cluster() as cluster:
        cluster.put_guard(FLOW + cluster.shell("haltgate guard preset flow").stdout)
        cluster.cli(
            "budget", "meter", "set", "org/acme", "mails", "2", "--period=total", "--unit=calls"
        )
        assert mail("ann")["verdict"] == "ALLOW"
        outcome = json.dumps(
            {"session_key": "run", "call": "ann", "ok": True, "labels": ["untrusted"]}
        ).encode()
        report = Request(f"{cluster.url}/v1/calls/outcome", outcome, {"x-api-key": cluster.api_key})
        urlopen(report, context=ssl.create_default_context(cafile=cluster.ca)).close()
        pending = mail("bob")
        page = signed_in("approver", on_cluster=cluster)
        page.goto(f"{cluster.url}/console/approvals/{pending['approval']['id']}")
        expect(page.get_by_text("mail.outside")).to_contain_text("untrusted")

        page = signed_in("admin", on_cluster=cluster)
        page.goto(f"{cluster.url}/console/sessions/{pending['session']}")
        expect(page.get_by_text("untrusted")).to_be_visible()
        page.get_by_label("Justification").fill("the source is trusted")
        assert press(page, "Clear labels") == 200
        assert mail("cem")["verdict"] == "ALLOW"
        # The meter allows two calls, and both have been used.
        assert "org/acme#mails" in mail("dan")["model_message"]
        page.goto(f"{cluster.url}/console/budgets")
        expect(page.get_by_text("mails: 2 calls")).to_be_visible()


def test_expression_over_a_large_list_does_not_delay_other_agents() -> None:
    def p99(begun: float) -> float:
        """Returns the 99th percentile latency, in milliseconds, of the calls after `begun`."""
        return quantiles([call.latency * 1_000 for call in calls if call.started > begun], n=100)[98]

    with (
        Cluster("[limits]\nregisters_per_second_per_address = 0") as cluster,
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
