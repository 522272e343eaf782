"""Questions that move while somebody reads them, and people who have no mouse."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable

import pytest
from browsers import ASKS, PHONE, Cluster, Opens, ahead, until
from playwright.sync_api import Locator, Page, expect


def press(page: Page, button: str) -> int:
    """Gives the status of the page that follows."""
    with page.expect_navigation() as went:
        page.get_by_role("button", name=button, exact=True).click()
    return went.value.status


def by_keys(meant: Locator, typed: str = "\n") -> None:
    expect(meant).to_be_visible()
    for _ in range(80):
        if meant.evaluate("one => one === document.activeElement"):
            return meant.page.keyboard.type(typed)
        meant.page.keyboard.press("Tab")
    pytest.fail(f"no key leads to {meant}")


def test_a_row_arrives_within_a_second_and_the_focus_stays(cluster: Cluster, signed_in: Opens) -> None:
    cluster.held("earlier")
    page = signed_in("approver")
    expect(page.get_by_text("Live", exact=True)).to_be_visible()
    by_keys(page.get_by_role("link", name="earlier"), "")
    begun = time.monotonic()
    cluster.held("later")
    until(page.get_by_role("link", name="later").count, 1)
    print(f"seen after {time.monotonic() - begun:.2f} s")
    expect(page.get_by_role("link", name="earlier")).to_be_focused()


def test_keys_alone_decide_stop_and_release(cluster: Cluster, signed_in: Opens) -> None:
    page = signed_in("approver", PHONE)
    answer = cluster.ask("typed", amount=1)
    by_keys(page.get_by_role("link", name="typed"))
    for button, said in [("Put off", "Put off."), ("Hand up", "Handed up."), ("Approve this call", "Approved.")]:
        assert not answer.done()
        by_keys(page.get_by_role("button", name=button))
        expect(page.get_by_text(said)).to_be_visible()
    assert answer.result(30)["verdict"] == "ALLOW"
    page.goto(cluster.held("retyped"))
    by_keys(page.get_by_text("Edit the arguments"))
    by_keys(page.get_by_role("button", name="Approve the edited call"))
    expect(page.get_by_text("Approved as edited.")).to_be_visible()

    page = signed_in("admin")
    by_keys(page.get_by_role("link", name="Stop agents"))
    by_keys(page.get_by_label("Scope"), "org/acme")
    by_keys(page.get_by_label("Reason"), "runaway\n")
    by_keys(page.get_by_text("Release org/acme…"))
    by_keys(page.get_by_label("Justification"), "over\n")
    expect(page.get_by_text("Nothing is stopped.")).to_be_visible()
    by_keys(page.get_by_role("button", name="Sign out"))
    expect(page.get_by_role("heading", name="Signed out")).to_be_visible()


def test_a_page_from_before_an_edit_decides_nothing(cluster: Cluster, signed_in: Opens) -> None:
    call = {"session_key": "edited", "tool": "edited", "params": {"amount": 9_000}}
    approval = cluster.send(call, "edited").result(30)["approval"]["id"]
    page = signed_in("approver", script=False)
    page.goto(f"{cluster.url}/console/approvals/{approval}")
    cluster.cli("approvals", "modify", approval, '--params={"amount":9}', who="approver")
    assert press(page, "Approve this call") == 409
    expect(page.get_by_role("alert")).to_contain_text("is modified already")
    original = cluster.send(call, "edited").result(30)
    assert original["verdict"] == "DENY"
    successor = original["successor"]
    call |= {"params": successor["params"], "nonce": successor["nonce"], "call_number": successor["call"], "approval": approval}
    assert cluster.send(call, "successor").result(30)["verdict"] == "ALLOW"


def test_of_two_edits_at_once_the_agent_gets_the_one_that_won(cluster: Cluster) -> None:
    people = ["approver", cluster.person("org/acme/approver/bob")]
    for run in (f"twice-{number}" for number in range(10)):
        call = {"session_key": run, "tool": "twice", "params": {}}
        modify = ["approvals", "modify", cluster.send(call, run).result(30)["approval"]["id"]]
        edits = {who: cluster.agents.submit(cluster.cli, *modify, f'--params={{"by":"{who}"}}', who=who) for who in people}
        (winner,) = (who for who, edit in edits.items() if not edit.exception())
        assert cluster.send(call, run).result(30)["successor"]["params"] == {"by": winner}


def test_a_node_that_has_the_edit_that_lost_fetches_the_one_that_won(signed_in: Opens) -> None:
    with Cluster() as own:
        call = {"session_key": "run", "tool": "twice", "params": {}}
        approval = own.send(call, "call").result(30)["approval"]["id"]
        page = signed_in("approver", at=own)
        page.goto(f"{own.url}/console/approvals/{approval}")
        fields = {name: page.locator(f"main [name={name}]").first.input_value() for name in ["form", "request_id"]}
        lost = fields | {"ruling": "modify", "shown": "01" * 32, "params": '{"edit":"lost"}'}
        assert page.request.post(page.url, form=lost).status == 409
        own.kill(0)
        own.cli("approvals", "modify", approval, '--params={"edit":"won"}', who="approver")
        own.start(0)
        assert own.send(call, "call").result(30)["successor"]["params"] == {"edit": "won"}
        until(lambda: not own.shell("grep -r lost data-*/held").stdout)


def test_what_expires_while_it_is_read_does_not_run(cluster: Cluster, signed_in: Opens) -> None:
    live, still = signed_in("approver"), signed_in("approver", script=False)
    cluster.guard(f"{ASKS}approval_ttl_seconds = 8")
    answer = cluster.ask("brief")
    live.get_by_role("link", name="brief").click()
    cluster.guard(ASKS)
    still.goto(live.url)
    assert answer.result(30)["verdict"] == "DENY"
    expect(live.get_by_role("main")).to_contain_text("its time was over, nothing runs")
    expect(live.get_by_role("button", name="Approve this call")).to_have_count(0)
    assert press(still, "Approve this call") == 409
    expect(still.get_by_role("alert")).to_contain_text("expired")


def test_arguments_that_were_lost_are_not_approved_by_a_click(signed_in: Opens) -> None:
    with Cluster() as own:
        page = signed_in("approver", script=False, at=own)
        page.goto(own.held("pay", amount=1))
        own.kill(0, 1, 2)
        for folder in own.folder.glob("data-*/held"):
            shutil.rmtree(folder)
        own.start(0, 1, 2)
        assert press(page, "Approve this call") == 409
        expect(page.get_by_text("SHA-256 of them")).to_be_visible()
        assert press(page, "Approve unseen") == 409
        page.get_by_label("type: approve unseen").fill("approve unseen")
        assert press(page, "Approve unseen") == 200


def test_an_order_without_an_answer_is_not_said_to_be_undone(signed_in: Opens) -> None:
    with Cluster() as own:
        page = signed_in("admin", script=False, at=own)
        page.goto(f"{own.url}/console/stop?scope=org/acme")
        page.get_by_label("Reason").fill("runaway")
        own.kill(1, 2)
        assert press(page, "Stop org/acme") == 503
        expect(page.get_by_role("alert")).to_contain_text("NOT confirmed")


def test_an_old_sign_in_stops_agents_and_lets_none_go_on(signed_in: Opens) -> None:
    # The clock of whoever signs stays behind.
    with Cluster("[cluster]\nrequire_signed_orders = false") as own:
        approver, admin = (signed_in(who, script=False, at=own) for who in ["approver", "admin"])
        own.kill(0, 1, 2)
        own.start(0, 1, 2, **ahead(16 * 60))
        approver.goto(own.held("pay"))
        assert press(approver, "Approve this call") == 403
        expect(approver.get_by_role("alert")).to_contain_text("sign in again")
        anew = signed_in("approver", at=own)
        anew.goto(approver.url)
        assert press(anew, "Approve this call") == 200
        admin.goto(f"{own.url}/console/stop?scope=org/acme")
        admin.get_by_label("Reason").fill("runaway")
        assert press(admin, "Stop org/acme") == 200
        admin.get_by_text("Release org/acme…").click()
        admin.get_by_label("Justification").fill("over")
        assert press(admin, "Release org/acme") == 403
        # Half an hour without use.
        own.kill(0, 1, 2)
        own.start(0, 1, 2, **ahead(50 * 60))
        until(lambda: admin.goto(f"{own.url}/console/stop").status == 401)


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_a_channels_link_opens_its_call(cluster: Cluster, signed_in: Opens, elsewhere: Callable[[str], str], script: bool) -> None:
    page = signed_in("approver", PHONE, script)
    chat = elsewhere(f'<a href="{cluster.held("linked")}">Open</a>')
    page.goto(chat)
    page.get_by_role("link").click()
    expect(page.get_by_role("heading", name="linked")).to_be_visible()
    assert press(page, "Reject this call") == 200
    press(page, "Sign out")
    page.goto(chat)
    page.get_by_role("link").click()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
