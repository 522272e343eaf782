"""Tests console sign-in with a real OpenID Connect provider, the npm package oidc-provider."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

import pytest
from playwright.sync_api import Browser, Page, expect
from support.polling import until

from e2e.console.browser.console_harness import DESKTOP, PHONE, Cluster
from e2e.console.browser.test_console import assert_accessible, assert_fits_screen

pytestmark = pytest.mark.suite("console")

PROVIDER_DIRECTORY = os.environ.get("OIDC_PROVIDER", "")
"""The directory in which npm installed oidc-provider."""
SECRET = "test client secret"
PROVIDER = """
import { Provider } from "oidc-provider";
const [issuer, callbacks, secret] = process.argv.slice(1);
const users = { ada: { org: "acme", role: "approver" }, olga: { groups: ["on-call"] } };
const provider = new Provider(issuer, {
  clients: [{ client_id: "haltgate", client_secret: secret, redirect_uris: JSON.parse(callbacks) }],
  claims: { openid: ["sub"], profile: ["preferred_username", "org", "role", "groups"] },
  // The ID token contains only the subject, so the node must request the rest from userinfo.
  conformIdTokenClaims: true,
  pkce: { required: () => true },
  findAccount: (_, id) => ({
    accountId: id,
    claims: () => ({ sub: id, preferred_username: id, ...users[id] }),
  }),
});
provider.listen(new URL(issuer).port, "127.0.0.1");
"""


@pytest.fixture(scope="module")
def oidc_cluster() -> Iterator[Cluster]:
    """Provides a three-node cluster that uses the identity provider for sign-in."""
    if not PROVIDER_DIRECTORY:
        pytest.fail("set OIDC_PROVIDER to a directory with the npm package oidc-provider")
    with socket.create_server(("127.0.0.1", 0)) as free:
        issuer = f"http://localhost:{free.getsockname()[1]}"
    secret = Path(PROVIDER_DIRECTORY, "secret")
    secret.write_text(SECRET)
    secret.chmod(0o600)
    on_call = '{ claim = "groups", value = "on-call", identity = "org/acme/operator/*" }'
    settings = {
        "ISSUER": issuer,
        "ALLOW_PRIVATE_ADDRESSES": "true",
        "CLIENT_ID": "haltgate",
        "CLIENT_SECRET_FILE": str(secret),
        "CLAIMS": '{ organization = "org", role = "role", name = "preferred_username" }',
        "ROLE_MAPPINGS": f"[{on_call}]",
    }
    with pytest.MonkeyPatch.context() as environment:
        for name, value in settings.items():
            environment.setenv(f"HALTGATE_CONSOLE_OIDC_{name}", value)
        # The nodes can start first, because they contact the provider only at the first sign-in.
        cluster = Cluster()
    callbacks = [f"https://{address}/console/oidc/callback" for address in cluster.https]
    command = [
        "node",
        "--input-type=module",
        "--eval",
        PROVIDER,
        issuer,
        json.dumps(callbacks),
        SECRET,
    ]
    provider = subprocess.Popen(
        ["setpriv", "--pdeathsig", "KILL", *command], cwd=PROVIDER_DIRECTORY
    )

    def provider_is_ready() -> bool:
        try:
            return bool(urlopen(f"{issuer}/.well-known/openid-configuration").status == 200)
        except URLError:
            return False

    until(provider_is_ready)
    yield cluster
    provider.kill()
    provider.wait()
    cluster.stop()


def sign_in_at_provider(page: Page, cluster: Cluster, name: str) -> None:
    page.set_default_timeout(15_000)
    page.goto(f"{cluster.url}/console")
    page.get_by_role("link", name="Sign in with localhost").click()
    page.get_by_placeholder("Enter any login").fill(name)
    page.get_by_placeholder("and password").fill("any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_oidc_sign_in_maps_claims_to_an_identity(
    oidc_cluster: Cluster, chromium: Browser, script: bool
) -> None:
    context = chromium.new_context(ignore_https_errors=True, java_script_enabled=script)
    page = context.new_page()
    sign_in_at_provider(page, oidc_cluster, "ada")
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    expect(page.get_by_title("org/acme/approver/ada")).to_be_visible()
    cookies = {cookie["name"] for cookie in context.cookies(oidc_cluster.url)}
    assert cookies == {"__Host-haltgate"}
    for address in oidc_cluster.https:
        page.goto(f"https://{address}/console/approvals")
        expect(page.get_by_role("heading", name="Approvals")).to_be_visible()
    page.get_by_role("button", name="Sign out").click()
    page.get_by_role("link", name="Sign in again").click()
    # The user still has a session at the identity provider.
    page.get_by_role("link", name="Sign in with localhost").click()
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    context.close()


@pytest.mark.parametrize("size", [DESKTOP, PHONE], ids=["desktop", "phone"])
def test_user_without_a_role_mapping_sees_an_explanation(
    oidc_cluster: Cluster, chromium: Browser, size: tuple[int, int]
) -> None:
    context = chromium.new_context(
        ignore_https_errors=True, viewport={"width": size[0], "height": size[1]}
    )
    page = context.new_page()
    sign_in_at_provider(page, oidc_cluster, "sam")
    expect(page.get_by_role("alert")).to_contain_text("console.oidc.role_mappings")
    assert not context.cookies(oidc_cluster.url)
    assert_fits_screen(page)
    assert_accessible(page)
    context.close()
