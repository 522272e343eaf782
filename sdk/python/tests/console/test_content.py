"""What people see of signals, labels and meters, and what other agents feel of an expression over a long list."""

from __future__ import annotations

import json
import ssl
import time
from statistics import quantiles
from urllib.request import Request, urlopen

from browsers import Cluster, Opens, until
from people import TIRELESS
from playwright.sync_api import expect
from test_decide import press
from test_load import RATE, calling

FLOW = """pause_scope = "call"
tools = [
  { tool = "fetch", reads = ["untrusted"] },
  { tool = "send", sinks = ["egress"], inspect = [{ path = ["to"], as = "mail", known = ["*@acme.example"] }] },
]
"""


def test_a_reported_label_holds_a_mail_until_it_is_cleared(signed_in: Opens) -> None:
    def mail(to: str) -> dict:
        return own.send({"session_key": "run", "tool": "send", "params": {"to": f"{to}@evil.example"}}, to).result(30)

    with Cluster() as own:
        own.guard(FLOW + own.shell("haltgate guard preset flow").stdout)
        own.cli("budget", "meter", "set", "org/acme", "mails", "2", "--period=total", "--unit=calls")
        assert mail("ann")["verdict"] == "ALLOW"
        outcome = json.dumps({"session_key": "run", "call": "ann", "ok": True, "labels": ["untrusted"]}).encode()
        report = Request(f"{own.url}/v1/calls/outcome", outcome, {"x-api-key": own.api_key})
        urlopen(report, context=ssl.create_default_context(cafile=own.ca)).close()
        held = mail("bob")
        page = signed_in("approver", at=own)
        page.goto(f"{own.url}/console/approvals/{held['approval']['id']}")
        expect(page.get_by_text("mail.outside")).to_contain_text("untrusted")

        page = signed_in("admin", at=own)
        page.goto(f"{own.url}/console/sessions/{held['session']}")
        expect(page.get_by_text("untrusted")).to_be_visible()
        page.get_by_label("Justification").fill("the answer was ours")
        assert press(page, "Clear its labels") == 200
        assert mail("cem")["verdict"] == "ALLOW"
        assert "org/acme#mails" in mail("dan")["model_message"]
        page.goto(f"{own.url}/console/budgets")
        expect(page.get_by_text("mails: 2 calls")).to_be_visible()


def test_others_go_on_beside_a_list_of_30_000() -> None:
    def p99(begun: float) -> float:
        return quantiles([call.took * 1_000 for call in calls if call.begun > begun], n=100)[98]

    with Cluster("[limits]\nregisters_per_second_per_address = 0") as own, calling(own) as calls:
        own.guard(f'{TIRELESS}\n[[rules]]\nid = "none"\ntools = ["judged"]\nexpr = "args.a.all(x, x < 2)"\n')
        until(lambda: len(calls) > RATE)
        found = {}
        # The same bytes twice: what differs is the expression.
        for tool in ["unjudged", "judged"]:
            begun, first = time.monotonic(), len(calls)
            for after in range(first, first + 10 * RATE, RATE // 10):
                until(lambda: len(calls) > after)
                assert (own.ask(tool, a=[1] * 30_000).result(30)["reason"] == "policy:none") == (tool == "judged")
            found[tool] = p99(begun)
    print(f"p99 of others in ms, beside ten lists a second: {found}")
    assert {call.verdict for call in calls} == {"ALLOW"}
    assert found["judged"] < found["unjudged"] + 250
