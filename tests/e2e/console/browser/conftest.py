"""Tests of the web console in a real browser, against a real three-node cluster.

Run them with `scripts/test/console`, which installs their dependencies.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, unquote

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

from e2e.console.browser.console_harness import CHROMIUM, DESKTOP, FLAGS, Cluster, OpenPage


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.stop()


@pytest.fixture(scope="session")
def chromium() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        yield browser
        browser.close()


@pytest.fixture
def signed_in(cluster: Cluster, chromium: Browser) -> Iterator[OpenPage]:
    """Provides a function that opens a new browser context and signs in with a link.

    The page then shows the list of approval requests.
    """
    contexts = []

    def open_page(
        user: str,
        size: tuple[int, int] = DESKTOP,
        script: bool = True,
        dark: bool = False,
        on_cluster: Cluster = cluster,
    ) -> Page:
        context = chromium.new_context(
            ignore_https_errors=True,
            java_script_enabled=script,
            viewport={"width": size[0], "height": size[1]},
            color_scheme="dark" if dark else "light",
        )
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(15_000)
        page.goto(on_cluster.link(user))
        page.goto(f"{on_cluster.url}/console/approvals")
        return page

    yield open_page
    for context in contexts:
        context.close()


@pytest.fixture(scope="session")
def cross_origin_page() -> Iterator[Callable[[str], str]]:
    """Provides a function that returns the URL of a cross-origin page with the given HTML."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(unquote(self.path[1:]).encode())

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield lambda html: f"http://chat.example:{server.server_port}/{quote(html, safe='')}"
    server.shutdown()
