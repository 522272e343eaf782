"""Tests the console that `haltgate console` serves on a loopback port, in a real browser."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect

from e2e.console.browser.console_harness import Cluster

pytestmark = pytest.mark.suite("console")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Provides a cluster whose own console address is unreachable, as it is in Kubernetes."""
    with Cluster('[console]\nurl = "https://haltgate-0.haltgate.svc:8443"\n') as cluster:
        yield cluster


@pytest.fixture
def page(cluster: Cluster, chromium: Browser) -> Iterator[Page]:
    """Provides a signed-in page in a browser that does not ignore certificate errors."""
    variables = {"HALTGATE_ENDPOINTS": cluster.endpoints, "HALTGATE_CA": cluster.ca}
    for prefix, user in ("HALTGATE", "admin"), ("HALTGATE_APPROVER", "approver"):
        variables[f"{prefix}_CERT"] = f"{cluster.directory}/clients/{user}.crt"
        variables[f"{prefix}_KEY"] = f"{cluster.directory}/clients/{user}.key"
    command = [cluster.binary, "console"]
    with subprocess.Popen(
        command, env=os.environ | variables, stdout=subprocess.PIPE, text=True
    ) as console:
        try:
            assert console.stdout
            link = next(line.strip() for line in console.stdout if "http://" in line)
            with chromium.new_context() as context:
                page = context.new_page()
                page.goto(link)
                page.wait_for_url(lambda url: "/enter" not in url)
                yield page
        finally:
            console.terminate()


def origin(page: Page) -> str:
    return f"http://{urlsplit(page.url).netloc}"


def test_one_session_approves_and_administers(cluster: Cluster, page: Page) -> None:
    page.goto(f"{origin(page)}/console/approvals")
    expect(page.get_by_text("Live", exact=True)).to_be_visible()
    response = cluster.submit_call("pay", amount=250)
    page.get_by_role("link", name="pay").first.click()
    page.get_by_role("button", name="Approve this call").click()
    expect(page.get_by_role("status").filter(has_text="Approved.")).to_be_visible()
    assert response.result(30)["verdict"] == "ALLOW"
    # An approver alone may not read the audit log.
    page.get_by_role("link", name="Audit", exact=True).first.click()
    expect(page.get_by_title("org/acme/approver/ada").first).to_be_visible()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("heading", name="Signed out")).to_be_visible()


def test_other_local_servers_do_not_receive_the_cookie(page: Page) -> None:
    console = origin(page)
    cookies: list[str | None] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            cookies.append(self.headers["cookie"])
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(f'<a href="{console}/console/stop">Open</a>'.encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for host in "127.0.0.1", "localhost", "haltgate-console.localhost":
            page.goto(f"http://{host}:{server.server_port}/console")
        server.shutdown()
    assert len(cookies) >= 3 and not any(cookies), cookies
    page.get_by_role("link", name="Open").click()
    expect(page.get_by_text("came from another site")).to_be_visible()
