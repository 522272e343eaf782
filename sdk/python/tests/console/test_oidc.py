"""People sign in at the console with a real OpenID Connect provider: npm's oidc-provider, and its own pages."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

import pytest
from browsers import DESKTOP, PHONE, Cluster
from playwright.sync_api import Browser, Page, expect
from test_console import accessible, fits

sys.path.insert(0, str(Path(__file__).parent.parent / "surface"))

from people import until  # noqa: E402

FOLDER = os.environ.get("OIDC_PROVIDER", "")
"""Where npm has installed oidc-provider."""
SECRET = "known to two"
PROVIDER = """
import { Provider } from "oidc-provider";
const [issuer, callbacks, secret] = process.argv.slice(1);
const people = { ada: { org: "acme", role: "approver" }, olga: { groups: ["on-call"] } };
const provider = new Provider(issuer, {
  clients: [{ client_id: "haltgate", client_secret: secret, redirect_uris: JSON.parse(callbacks) }],
  claims: { openid: ["sub"], profile: ["preferred_username", "org", "role", "groups"] },
  conformIdTokenClaims: false,
  pkce: { required: () => true },
  findAccount: (_, id) => ({
    accountId: id,
    claims: () => ({ sub: id, preferred_username: id, ...people[id] }),
  }),
});
provider.listen(new URL(issuer).port, "127.0.0.1");
"""


@pytest.fixture(scope="module")
def asking() -> Iterator[Cluster]:
    """Three nodes that have people sign in elsewhere."""
    if not FOLDER:
        pytest.skip("OIDC_PROVIDER names no folder with npm's oidc-provider")
    with socket.create_server(("127.0.0.1", 0)) as free:
        issuer = f"http://localhost:{free.getsockname()[1]}"
    secret = Path(FOLDER, "secret")
    secret.write_text(SECRET)
    secret.chmod(0o600)
    on_call = '{ claim = "groups", value = "on-call", identity = "org/acme/operator/*" }'
    settings = {
        "ISSUER": issuer,
        "PRIVATE": "true",
        "CLIENT_ID": "haltgate",
        "CLIENT_SECRET_FILE": str(secret),
        "CLAIMS": '{ organization = "org", role = "role", name = "preferred_username" }',
        "PEOPLE": f"[{on_call}]",
    }
    with pytest.MonkeyPatch.context() as environment:
        for name, value in settings.items():
            environment.setenv(f"HALTGATE_CONSOLE_OIDC_{name}", value)
        environment.setenv("HALTGATE_CLUSTER_UNSIGNED", '["org/acme/approver/*", "org/acme/operator/*"]')
        # Nobody asks the provider before somebody comes.
        cluster = Cluster()
    callbacks = [f"https://{address}/console/oidc/callback" for address in cluster.https]
    words = ["node", "--input-type=module", "--eval", PROVIDER, issuer, json.dumps(callbacks), SECRET]
    provider = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *words], cwd=FOLDER)

    def answers() -> bool:
        try:
            return bool(urlopen(f"{issuer}/.well-known/openid-configuration").status == 200)
        except URLError:
            return False

    until(answers)
    yield cluster
    provider.kill()
    provider.wait()
    cluster.stop()


def at_provider(page: Page, cluster: Cluster, name: str) -> None:
    page.set_default_timeout(15_000)
    page.goto(f"{cluster.url}/console")
    page.get_by_role("link", name="Sign in with localhost").click()
    page.get_by_placeholder("Enter any login").fill(name)
    page.get_by_placeholder("and password").fill("any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_a_person_comes_in_by_a_provider_and_is_who_their_certificate_names(
    asking: Cluster, chromium: Browser, script: bool
) -> None:
    context = chromium.new_context(ignore_https_errors=True, java_script_enabled=script)
    page = context.new_page()
    at_provider(page, asking, "ada")
    expect(page.get_by_role("heading", name="Approvals")).to_be_visible()
    expect(page.get_by_text("org/acme/approver/ada")).to_be_visible()
    ours = {cookie["name"] for cookie in context.cookies(asking.url)}
    assert ours == {"__Host-haltgate"}
    for address in asking.https:
        page.goto(f"https://{address}/console/approvals")
        expect(page.get_by_role("heading", name="Approvals")).to_be_visible()
    page.get_by_role("button", name="Sign out").click()
    page.get_by_role("link", name="Sign in again").click()
    # The provider knows her still.
    page.get_by_role("link", name="Sign in with localhost").click()
    expect(page.get_by_role("heading", name="Approvals")).to_be_visible()
    context.close()


@pytest.mark.parametrize("size", [DESKTOP, PHONE], ids=["desk", "phone"])
def test_whom_nothing_names_reads_why(asking: Cluster, chromium: Browser, size: tuple[int, int]) -> None:
    context = chromium.new_context(ignore_https_errors=True, viewport={"width": size[0], "height": size[1]})
    page = context.new_page()
    at_provider(page, asking, "sam")
    expect(page.get_by_role("alert")).to_contain_text("makes you anybody here")
    assert not context.cookies(asking.url)
    fits(page)
    accessible(page)
    context.close()
