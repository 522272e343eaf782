"""Tests the console's defenses against XSS, CSRF, clickjacking and open redirects."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice, product
from string import ascii_letters
from urllib.error import HTTPError

import pytest
from playwright.sync_api import Page, expect

from e2e.console.browser.console_harness import PHONE, Cluster, OpenPage
from e2e.console.browser.test_approvals import press
from e2e.console.browser.test_console import PAGES, assert_fits_screen

pytestmark = pytest.mark.suite("console")

MARKUP = [
    "<script>alert(1)</script>",
    '"><img/src=x/onerror=alert(1)>',
    "</textarea><i>",
    "javascript:alert(1)",
]
# Texts with invisible characters, each with the escaped form that the console must show.
HIDDEN = {"a\u202eb": "a\\u202eb", "a\u2066b": "a\\u2066b", "a\0b": "a\\u0000b"}


def record_csp_violations(page: Page) -> Page:
    """Makes the page record Content Security Policy violations."""
    page.add_init_script(
        "window.violated = [];"
        "addEventListener('securitypolicyviolation', (e) => violated.push(e.violatedDirective))"
    )
    return page


def assert_no_injection(page: Page) -> None:
    """Asserts that no injected markup or invisible character affected the page."""
    assert page.evaluate("violated") == []
    assert not page.locator("main :is(script, img, i, [href^=javascript])").count(), page.url
    assert not set(page.content()) & set("\u202e\u2066\0"), page.url
    assert_fits_screen(page)


@pytest.mark.parametrize("text", [*MARKUP, *HIDDEN, "w" * 120], ids=lambda text: ascii(text[:12]))
def test_untrusted_text_is_escaped(cluster: Cluster, signed_in: OpenPage, text: str) -> None:
    page = record_csp_violations(signed_in("approver", PHONE))
    try:
        page.goto(cluster.pending_call_url(text))
        expect(page.get_by_role("heading", level=1)).to_have_text(HIDDEN.get(text, text))
        assert_no_injection(page)
    # The node may instead reject the text as an invalid tool name.
    except HTTPError as refused:
        assert refused.code == 400 and b"tool" in refused.read()
    page.goto(cluster.pending_call_url("hostile", **{text: text}))
    expect(page.get_by_text(HIDDEN.get(text, text), exact=True)).to_have_count(2)
    assert_no_injection(page)
    page.get_by_label("Note").first.evaluate("(note, text) => note.value = text", text)
    if press(page, "Reject this call") == 200:
        expect(page.locator("q")).to_have_text(HIDDEN.get(text, text))
    else:
        expect(page.get_by_role("alert")).to_contain_text("note")
    assert_no_injection(page)
    admin = record_csp_violations(signed_in("admin", PHONE))
    for name in PAGES:
        admin.goto(f"{cluster.url}/console{name}")
        assert_no_injection(admin)


def test_large_arguments_fit_a_phone(cluster: Cluster, signed_in: OpenPage) -> None:
    keys = ["".join(name) for name in islice(product(ascii_letters, repeat=3), 10_000)]
    page = record_csp_violations(signed_in("approver", PHONE))
    for params in [{"line": "x" * 200_000}, dict.fromkeys(keys, 0)]:
        page.goto(cluster.pending_call_url("large", **params))
        assert page.locator(".tree li").count() == len(params)
        assert_no_injection(page)


def test_other_origins_cannot_submit_frame_or_redirect(
    cluster: Cluster, signed_in: OpenPage, cross_origin_page: Callable[[str], str]
) -> None:
    page, url = signed_in("approver"), cluster.pending_call_url("wanted")
    page.goto(url)
    fields = {
        name: page.locator(f"main [name={name}]").first.input_value()
        for name in ["form", "shown", "request_id"]
    }
    fields["decision"] = "approve"
    # The attacker knows every form field, including the CSRF token.
    inputs = "".join(f'<input name="{name}" value="{value}">' for name, value in fields.items())
    page.goto(
        cross_origin_page(
            f'<iframe src="{url}"></iframe><form method="post" action="{url}">{inputs}<button>Win</button></form>'
        )
    )
    # The browser must refuse to show the console in the frame.
    assert page.frames[1].url.startswith("chrome-error:")
    assert press(page, "Win") in (401, 403)
    assert page.request.post(url, form=fields | {"form": ""}).status == 403
    page.request.get(
        url, params=fields | {"_method": "POST"}, headers={"X-HTTP-Method-Override": "POST"}
    )
    for path in ["", "/enter", "//chat.example", "/%2fchat.example"]:
        page.goto(f"{cluster.url}/console{path}?next=//chat.example&redirect_uri=//chat.example")
        assert page.url.startswith(f"{cluster.url}/console")
    page.goto(url)
    assert press(page, "Reject this call") == 200


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_back_button_shows_no_page_after_sign_out(
    cluster: Cluster, signed_in: OpenPage, script: bool
) -> None:
    page = signed_in("approver", script=script)
    page.goto(cluster.pending_call_url("secret"))
    press(page, "Sign out")
    page.go_back()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_pki_rejects_names_with_markup_or_control_characters(cluster: Cluster) -> None:
    """See crates/server/tests/node/console_escaping.rs for how pages escape such names."""
    for text in [*MARKUP, "a\u202eb", "a\u2066b", "w" * 65_536]:
        refused = cluster.shell(
            f"haltgate access pki issue 'org/acme/approver/{text}' --dir . --name hostile"
        )
        assert refused.returncode == 2 and not set(refused.stderr) & set("\u202e\u2066"), (
            refused.stderr
        )
