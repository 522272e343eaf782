"""Decide and stop, as people do it: by the names of buttons, on a desk and on a phone, with and without script."""

from __future__ import annotations

import re
import signal
import subprocess
import time
from pathlib import Path

import pytest
from browsers import AXE, DESKTOP, PHONE, Cluster, Opens
from playwright.sync_api import Page, expect

PAGES = ["approvals", "stop", "sessions", "budgets", "guards", "audit", "cluster", "keys"]


def fits(page: Page) -> None:
    """Nothing is wider than the screen."""
    wide = page.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth")
    assert wide <= 0, f"{page.url} is {wide} pixels too wide"


def accessible(page: Page) -> None:
    if not AXE:
        pytest.skip("AXE names no axe.min.js")
    # Given by the debugger: the page's own policy lets nothing in.
    page.evaluate(Path(AXE).read_text())
    found = page.evaluate("axe.run({runOnly: ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa', 'best-practice']})")
    wrong = [(rule["id"], [node["html"][:200] for node in rule["nodes"]]) for rule in found["violations"]]
    assert not wrong, f"{page.url}: {wrong}"


def looked_again(page: Page) -> None:
    """The page has followed the cluster once more."""
    page.evaluate("document.getElementById('live-region').dataset.old = 'yes'")
    page.evaluate("last = ''; look()")
    expect(page.locator("#live-region[data-old]")).to_have_count(0, timeout=30_000)


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
@pytest.mark.parametrize("size", [DESKTOP, PHONE], ids=["desk", "phone"])
def test_an_approver_sees_a_call_and_decides(cluster: Cluster, signed_in: Opens, size: tuple[int, int], script: bool) -> None:
    page = signed_in("approver", size, script)
    if script:
        expect(page.get_by_text("Live", exact=True)).to_be_visible()
    answer = cluster.ask("pay", amount=250, to="Zoë <b>")
    row = page.get_by_role("link", name="pay")
    if not script:
        while not row.count():
            page.reload()
    expect(row.first).to_be_visible(timeout=2_000)
    row.first.click()
    expect(page.get_by_text("Zoë <b>", exact=True)).to_be_visible()
    expect(page.get_by_text("$2.00")).to_be_visible()
    if script:
        fits(page)
    page.get_by_label("Note").first.fill("the invoice is right")
    page.get_by_role("button", name="Approve this call").click()
    expect(page.get_by_role("status").filter(has_text="Approved")).to_be_visible()
    assert answer.result(30)["verdict"] == "ALLOW"


def test_a_rejected_call_does_not_run_and_an_edited_one_runs_as_edited(cluster: Cluster, signed_in: Opens) -> None:
    page = signed_in("approver")
    rejected = cluster.ask("wire", amount=1)
    page.get_by_role("link", name="wire").click()
    page.get_by_role("button", name="Reject this call").click()
    expect(page.get_by_text("The call does not run.")).to_be_visible()
    assert rejected.result(30)["verdict"] == "DENY"

    page.get_by_role("link", name="Approvals", exact=True).click()
    edited = cluster.ask("transfer", amount=9_000)
    page.get_by_role("link", name="transfer").click()
    page.get_by_text("Edit the arguments").click()
    page.get_by_label("Arguments that may run instead").fill('{"amount": 9}')
    page.get_by_role("button", name="Approve the edited call").click()
    expect(page.get_by_text("Approved as edited")).to_be_visible()
    answer = edited.result(30)
    assert answer["verdict"] != "ALLOW"
    assert answer["successor"]["params"] == {"amount": 9}


@pytest.mark.parametrize("ruling", ["Reject", "Approve"])
def test_of_two_approvers_one_decides_and_the_other_reads_who(cluster: Cluster, signed_in: Opens, ruling: str) -> None:
    first, second = signed_in("approver"), signed_in(cluster.person("org/acme/approver/bob"), script=False)
    answer = cluster.ask("refund", amount=2)
    first.get_by_role("link", name="refund").click()
    # On another node.
    second.goto(first.url.replace(cluster.https[0], cluster.https[1]))
    first.get_by_role("button", name="Approve this call").click()
    expect(first.get_by_text("Decided by")).to_be_visible()
    with second.expect_response(lambda response: response.request.method == "POST") as told:
        second.get_by_role("button", name=f"{ruling} this call").click()
    assert told.value.status == 409
    expect(second.get_by_text("Nothing was decided.")).to_be_visible()
    expect(second.get_by_text("Decided by")).to_contain_text("org/acme/approver/ada")
    assert answer.result(30)["verdict"] == "ALLOW"


def test_what_people_type_stays_while_the_page_follows(cluster: Cluster, signed_in: Opens) -> None:
    page = signed_in("approver")
    waiting = cluster.ask("mail", "0s", amount=3)
    page.get_by_role("link", name="mail").click()
    note = page.get_by_label("Note").first
    note.fill("looking at it")
    looked_again(page)
    expect(note).to_have_value("looking at it")
    expect(note).to_be_focused()
    page.get_by_role("button", name="Reject this call").click()
    expect(page.get_by_text("Decided by")).to_be_visible()
    assert waiting.result(30)["verdict"] == "HITL"


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
@pytest.mark.parametrize("size", [DESKTOP, PHONE], ids=["desk", "phone"])
def test_stopped_is_said_once_every_node_has_confirmed(
    cluster: Cluster, signed_in: Opens, size: tuple[int, int], script: bool
) -> None:
    page = signed_in("admin", size, script)
    page.get_by_role("link", name="Stop agents").click()
    paused = cluster.nodes[2]
    paused.send_signal(signal.SIGSTOP)
    try:
        page.get_by_label("Scope").fill("org/acme")
        page.get_by_label("Reason").fill("runaway")
        page.get_by_role("button", name="Stop org/acme" if script else "Stop", exact=True).click()
        force = page.get_by_role("region", name="In force")
        expect(force.get_by_text("node 3: does not answer")).to_be_visible()
        expect(force.get_by_text("confirmed", exact=False).first).to_be_visible()
        expect(page.get_by_text(re.compile("is stopped"))).to_have_count(0)
    finally:
        paused.send_signal(signal.SIGCONT)
    if not script:
        page.goto(page.url)
        while not page.get_by_text("org/acme is stopped").count():
            page.reload()
    expect(force.get_by_text("org/acme is stopped")).to_be_visible(timeout=10_000)
    if script:
        fits(page)
    page.get_by_text("Release org/acme…").click()
    page.get_by_label("Justification").fill("it was a test")
    page.get_by_role("button", name="Release org/acme").click()
    expect(page.get_by_text("released on every node")).to_be_visible()
    expect(page.get_by_text("Nothing is stopped.")).to_be_visible()


def test_a_release_stays_with_its_halt_while_the_page_follows(cluster: Cluster, signed_in: Opens) -> None:
    scopes = ["global", "org/acme"]
    for scope in scopes:
        cluster.cli("kill", "engage", scope, "--reason=drill")
    page = signed_in("admin")
    page.get_by_role("link", name="Stop agents").click()
    for scope in scopes:
        page.get_by_text(f"Release {scope}…", exact=True).click()
    forms = [page.locator("form", has=page.get_by_role("button", name=f"Release {scope}", exact=True)) for scope in scopes]
    [other, meant] = [form.get_by_label("Justification") for form in forms]
    meant.fill("false alarm")
    looked_again(page)
    expect(meant).to_have_value("false alarm")
    expect(meant).to_be_focused()
    expect(other).to_have_value("")
    page.keyboard.press("Enter")
    expect(page.get_by_text("released on every node")).to_contain_text(scopes[1])
    cluster.cli("kill", "release", scopes[0], "--justification=drill")


def test_the_eighth_tab_still_stops(cluster: Cluster, signed_in: Opens) -> None:
    page = signed_in("admin")
    for _ in range(7):
        page = page.context.new_page()
        page.goto(f"{cluster.url}/console/stop")
        expect(page.get_by_text("Live", exact=True)).to_be_visible()
    page.get_by_label("Scope").fill("org/acme")
    page.get_by_label("Reason").fill("runaway")
    page.get_by_role("button", name="Stop org/acme").click()
    expect(page.get_by_text("org/acme is stopped")).to_be_visible()
    expect(page.context.pages[0].get_by_text("Live", exact=True)).to_be_visible()
    cluster.cli("kill", "release", "org/acme", "--justification=drill")


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_everything_is_stopped_by_nobody_who_did_not_type_it(cluster: Cluster, signed_in: Opens, script: bool) -> None:
    page = signed_in("admin", script=script)
    page.goto(f"{cluster.url}/console/stop?scope=global")
    page.get_by_label("Reason").fill("drill")
    page.get_by_role("button", name="Stop global").click()
    expect(page.get_by_text("NOT stopped.")).to_be_visible()
    if script:
        looked_again(page)
    # What was refused is still there: only the confirmation was missing.
    expect(page.get_by_label("Reason")).to_have_value("drill")
    page.get_by_label("Type global to confirm").fill("global")
    page.get_by_role("button", name="Stop global").click()
    expect(page.get_by_text("global is stopped")).to_be_visible()
    cluster.cli("kill", "release", "global", "--justification=drill")


def test_a_guard_is_compared_and_tried_before_it_is_put(cluster: Cluster, signed_in: Opens) -> None:
    page = signed_in("admin")
    page.get_by_role("link", name="Guards").click()
    page.get_by_text("Put the guard of another scope…").click()
    page.get_by_role("textbox", name="Scope").fill("org/initech")
    page.get_by_role("textbox", name="The whole guard").fill("max_total_calls = 7\nmax_repeat = 1")
    page.get_by_role("button", name="Show what would change").click()
    expect(page.get_by_role("alert")).to_contain_text("max_repeat")
    draft = page.get_by_role("region", name="Not put yet")
    draft.get_by_label("The whole guard").fill("max_total_calls = 7")
    draft.get_by_role("button", name="Show what would change").click()
    expect(page.get_by_text("max_total_calls: ")).to_contain_text("then 7")
    draft.get_by_label("Justification").fill("a trial")
    draft.get_by_role("button", name="Put this guard").click()
    expect(page.get_by_text("The guard of org/initech was put.")).to_be_visible()
    page.get_by_text("What would a call get?").click()
    page.get_by_label("Agent or session").fill("org/initech/agent/bot-1")
    page.get_by_role("textbox", name="Tool").fill("search")
    page.get_by_role("button", name="Check this call").click()
    expect(page.get_by_role("heading", name="search")).to_be_visible()


def test_the_record_is_proved_and_a_session_has_its_own(cluster: Cluster, signed_in: Opens) -> None:
    session = cluster.ask("browse", "0s").result(30)["session"]
    page = signed_in("admin")
    page.goto(f"{cluster.url}/console/sessions/{session}")
    page.get_by_role("link", name="What happened to this session").click()
    expect(page.get_by_role("listitem").filter(has_text="browse").first).to_be_visible()
    page.get_by_role("link", name="Audit").click()
    page.get_by_role("button", name="Prove the newest").click()
    expect(page.get_by_text("are whole and signed")).to_be_visible()


def test_every_node_takes_the_session_until_it_is_revoked(cluster: Cluster, signed_in: Opens) -> None:
    page = signed_in("approver")
    urls = [f"https://{address}/console/approvals" for address in cluster.https]
    for url in urls:
        page.goto(url)
        expect(page.get_by_role("heading", name="Approvals")).to_be_visible()
    cluster.cli("console", "revoke", "org/acme/approver/ada")
    for url in urls:
        page.goto(url)
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_a_lost_node_is_seen_and_found_again(cluster: Cluster, signed_in: Opens) -> None:
    page = signed_in("approver")
    expect(page.get_by_text("Live", exact=True)).to_be_visible()
    cluster.nodes[0].send_signal(signal.SIGSTOP)
    try:
        expect(page.get_by_text("Not live")).to_be_visible(timeout=6_000)
    finally:
        cluster.nodes[0].send_signal(signal.SIGCONT)
    expect(page.get_by_text("Live", exact=True)).to_be_visible(timeout=15_000)


def test_ten_consoles_find_their_way_back_when_the_leader_is_killed(cluster: Cluster, signed_in: Opens) -> None:
    def leading() -> int:
        return next(int(row["node"]) for row in cluster.cli("members") if row["leader"]) - 1

    # The agent asks the first node, so another one leads, and dies.
    while not (killed := leading()):
        cluster.cli("drain")
    pages = [signed_in("approver") for _ in range(10)]
    for page in pages:
        page.goto(f"https://{cluster.https[killed]}/console/approvals")
        expect(page.get_by_text("Live", exact=True)).to_be_visible()
    cluster.nodes[killed].kill()
    cluster.nodes[killed].wait()
    end = time.monotonic() + 5
    for page in pages:
        expect(page.get_by_text("Not live")).to_be_visible(timeout=max(1, 1_000 * (end - time.monotonic())))
    tools = [f"missed-{number}" for number in range(3)]
    waiting = [cluster.ask(tool, "0s").result(60)["approval"]["id"] for tool in tools]
    cluster.nodes[killed] = subprocess.Popen(cluster.nodes[killed].args)
    for page in pages:
        expect(page.get_by_text("Live", exact=True)).to_be_visible(timeout=60_000)
        for tool in tools:
            expect(page.get_by_role("link", name=tool, exact=True)).to_have_count(1)
    for approval in waiting:
        cluster.cli("approvals", "reject", approval, who="approver")


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
def test_every_page_is_accessible_and_fits_a_phone(cluster: Cluster, signed_in: Opens, dark: bool) -> None:
    waiting = cluster.ask("search", "0s", amount=4, deep={"list": [1, "x" * 3_000]}).result(30)
    approver = signed_in("approver", PHONE, dark=dark)
    approver.goto(f"{cluster.url}/console/approvals/{waiting['approval']['id']}")
    fits(approver)
    accessible(approver)
    admin = signed_in("admin", PHONE, dark=dark)
    for name in PAGES:
        answer = admin.goto(f"{cluster.url}/console/{name}")
        assert answer and answer.status == 200, name
        fits(admin)
        accessible(admin)
    approver.get_by_role("button", name="Reject this call").click()
