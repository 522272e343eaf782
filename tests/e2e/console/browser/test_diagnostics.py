"""Tests that the CLI and the console point out likely mistakes and explain what stops an agent."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect
from support.polling import until

from e2e.console.browser.console_harness import Cluster, OpenPage
from haltgate import Haltgate, Proposal

pytestmark = pytest.mark.suite("console")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Haltgate]:
    cluster.put_guard(
        """
        risk.levels = [{ level = 3, points = 50, approvers = 2 }]
        rules = [{ id = "release", effect = "note", tools = ["deploy"], points = 56 }]
        """
    )
    with Haltgate(cluster.url, api_key=cluster.api_key, ca=cluster.ca, timeout=30) as client:
        yield client


def test_guard_put_warns_about_implicit_denials_and_summarizes_presets(cluster: Cluster) -> None:
    def put(text: str) -> str:
        result = cluster.shell(f"echo '{text}' | haltgate guard set org/acme /dev/stdin")
        result.check_returncode()
        return result.stderr

    rule = '[[rules]]\nid = "big"\ntools = ["refund"]\nlevel = 3\n'
    assert "rule big" not in put(rule + 'effect = "deny"')
    assert 'effect = "note"' in put(rule)
    assert put('extends = ["risk"]').count("less strict") < 10
    assert 0 < put("max_total_calls = 9").count("less strict") < 10


def test_budget_and_report_commands_explain_mistakes(cluster: Cluster) -> None:
    budget = "refunds 10/day --org acme --where tool=refund --argument args.amount"
    assert "argument amount" in cluster.shell(f"haltgate budget set {budget}").stderr
    assert "deleted" in cluster.shell("haltgate budget delete refunds --org acme").stdout
    report = "haltgate audit report soc2 a.jsonl --keys k.json --out r.pdf"
    assert "only as HTML or JSON" in cluster.shell(report).stderr


def test_approval_names_its_rules_and_links_to_its_evidence(
    cluster: Cluster, client: Haltgate, signed_in: OpenPage
) -> None:
    session = client.session("release")
    with session.call("run_tests", {}) as tests:
        pass
    approval = session.ask("deploy", {}, proposal=Proposal(evidence=[tests])).approval
    assert approval
    page = signed_in("approver")
    page.goto(f"{cluster.url}/console/approvals/{approval.id}")
    for text in "release (56 points)", "reported as successful by the agent":
        expect(page.get_by_text(text)).to_be_visible()
    page.get_by_role("link", name="View the call").click()
    expect(page.locator("tr:has(:target)")).to_contain_text("run_tests")
    cluster.put_guard("max_total_calls = 9")
    page.goto(f"{cluster.url}/console/approvals")
    expect(page.get_by_text("Void", exact=True)).to_be_visible()


def test_parent_and_ended_child_link_to_each_other(
    cluster: Cluster, client: Haltgate, signed_in: OpenPage
) -> None:
    with client.session("orchestrator") as parent, parent.delegate() as child:
        label = f"Delegated session {child.id[:12]}"
    page = signed_in("operator")
    page.goto(f"{cluster.url}/console/sessions/{parent.id}")
    page.get_by_role("link", name=label).click()
    expect(page.get_by_role("heading", name=label)).to_be_visible()
    page.get_by_role("link", name="View the session that delegated").click()
    expect(page.get_by_role("heading", name="orchestrator")).to_be_visible()


def test_stop_page_shows_circuits_and_detectors(
    cluster: Cluster, client: Haltgate, signed_in: OpenPage
) -> None:
    cluster.put_guard('max_total_calls = 1\nbreakers.trip_policy = "every_denial"')
    session = client.session("looping")
    until(lambda: session.ask("read", {}).reason == "circuit_open")
    key = cluster.cli("access", "api-key", "issue", "org/acme/detector/fraud")["key"]
    report = {"scope": "org/acme/agent/other", "severity": "SEVERITY_HIGH", "reason": "spike"}
    cluster.post(0, "/v1/admin/detectors/report", report, key)
    require = "haltgate kill detector set frad org/acme/agent/other --every"
    assert "frad has not checked in yet" in cluster.shell(f"{require} 1h").stderr
    page = signed_in("operator")
    page.goto(f"{cluster.url}/console/stop")
    for text in "looping", "No check-in yet", "fraud":
        expect(page.get_by_text(text, exact=True)).to_be_visible()
    cluster.shell(f"{require} 10s")
    until(lambda: "frad of org/acme/agent/other is overdue" in cluster.status_check().stdout)
