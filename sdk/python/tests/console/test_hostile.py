"""What agents, other people and other sites do to a page."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice, product
from string import ascii_letters
from urllib.error import HTTPError

import pytest
from browsers import PHONE, Cluster, Opens
from playwright.sync_api import Page, expect
from test_console import PAGES, fits
from test_decide import press

MARKUP = ["<script>alert(1)</script>", '"><img/src=x/onerror=alert(1)>', "</textarea><i>", "javascript:alert(1)"]
HIDDEN = {"a\u202eb": "a\\u202eb", "a\u2066b": "a\\u2066b", "a\0b": "a\\u0000b"}


def watched(page: Page) -> Page:
    page.add_init_script("window.violated = []; addEventListener('securitypolicyviolation', (one) => violated.push(one.violatedDirective))")
    return page


def unharmed(page: Page) -> None:
    assert page.evaluate("violated") == []
    assert not page.locator("main :is(script, img, i, [href^=javascript])").count(), page.url
    assert not set(page.content()) & set("\u202e\u2066\0"), page.url
    fits(page)


@pytest.mark.parametrize("text", [*MARKUP, *HIDDEN, "w" * 120], ids=lambda text: ascii(text[:12]))
def test_what_others_wrote_is_shown_as_it_is(cluster: Cluster, signed_in: Opens, text: str) -> None:
    page = watched(signed_in("approver", PHONE))
    try:
        page.goto(cluster.held(text))
        expect(page.get_by_role("heading", level=1)).to_have_text(HIDDEN.get(text, text))
        unharmed(page)
    except HTTPError as refused:
        assert refused.code == 400 and b"tool" in refused.read()
    page.goto(cluster.held("hostile", **{text: text}))
    expect(page.get_by_text(HIDDEN.get(text, text), exact=True)).to_have_count(2)
    unharmed(page)
    page.get_by_label("Note").first.evaluate("(note, text) => note.value = text", text)
    if press(page, "Reject this call") == 200:
        expect(page.locator("q")).to_have_text(HIDDEN.get(text, text))
    else:
        expect(page.get_by_role("alert")).to_contain_text("note")
    unharmed(page)
    admin = watched(signed_in("admin", PHONE))
    for name in PAGES:
        admin.goto(f"{cluster.url}/console/{name}")
        unharmed(admin)


def test_the_largest_arguments_fit_a_phone_and_larger_ones_are_unseen(cluster: Cluster, signed_in: Opens) -> None:
    keys = ["".join(name) for name in islice(product(ascii_letters, repeat=3), 10_000)]
    page = watched(signed_in("approver", PHONE))
    for params in [{"line": "x" * 65_536}, dict.fromkeys(keys, 0)]:
        page.goto(cluster.held("large", **params))
        expect(page.get_by_text("SHA-256 of them")).to_be_visible()
        assert press(page, "Approve unseen") == 409
        unharmed(page)
    for params in [{"line": "x" * 65_000}, dict.fromkeys(keys[:6_500], 0)]:
        page.goto(cluster.held("large", **params))
        assert page.locator(".tree li").count() == len(params)
        unharmed(page)


def test_another_site_neither_decides_nor_frames(cluster: Cluster, signed_in: Opens, elsewhere: Callable[[str], str]) -> None:
    page, url = signed_in("approver"), cluster.held("wanted")
    page.goto(url)
    fields = {name: page.locator(f"main [name={name}]").first.input_value() for name in ["form", "shown", "request_id"]}
    fields["ruling"] = "approve"
    # Even one that has found out all that the form says.
    inputs = "".join(f'<input name="{name}" value="{value}">' for name, value in fields.items())
    page.goto(elsewhere(f'<iframe src="{url}"></iframe><form method="post" action="{url}">{inputs}<button>Win</button></form>'))
    assert page.frames[1].url.startswith("chrome-error:")
    assert press(page, "Win") in (401, 403)
    assert page.request.post(url, form=fields | {"form": ""}).status == 403
    page.request.get(url, params=fields | {"_method": "POST"}, headers={"X-HTTP-Method-Override": "POST"})
    for path in ["", "/enter", "//chat.example", "/%2fchat.example"]:
        page.goto(f"{cluster.url}/console{path}?next=//chat.example&redirect_uri=//chat.example")
        assert page.url.startswith(f"{cluster.url}/console")
    page.goto(url)
    assert press(page, "Reject this call") == 200


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_no_page_comes_back_after_signing_out(cluster: Cluster, signed_in: Opens, script: bool) -> None:
    page = signed_in("approver", script=script)
    page.goto(cluster.held("secret"))
    press(page, "Sign out")
    page.go_back()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_no_certificate_names_a_person_so(cluster: Cluster) -> None:
    """What pages make of such names all the same: crates/daemon/tests/node/planted.rs."""
    for text in [*MARKUP, "a\u202eb", "a\u2066b", "w" * 65_536]:
        refused = cluster.shell(f"haltgate pki issue 'org/acme/approver/{text}' --dir . --name hostile")
        assert refused.returncode == 2 and not set(refused.stderr) & set("\u202e\u2066"), refused.stderr
