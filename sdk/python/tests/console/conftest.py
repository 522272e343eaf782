"""People at the console, in a real browser, on three real nodes. `make console-check` brings what this needs."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, unquote

import pytest
from browsers import CHROMIUM, DESKTOP, FLAGS, Cluster, Opens
from playwright.sync_api import Browser, Page, sync_playwright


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
def signed_in(cluster: Cluster, chromium: Browser) -> Iterator[Opens]:
    """A page of a browser of its own, signed in by a link."""
    contexts = []

    def opens(who: str, size: tuple[int, int] = DESKTOP, script: bool = True, dark: bool = False, at: Cluster = cluster) -> Page:
        context = chromium.new_context(
            ignore_https_errors=True,
            java_script_enabled=script,
            viewport={"width": size[0], "height": size[1]},
            color_scheme="dark" if dark else "light",
        )
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(15_000)
        page.goto(at.link(who))
        return page

    yield opens
    for context in contexts:
        context.close()


@pytest.fixture(scope="session")
def elsewhere() -> Iterator[Callable[[str], str]]:
    """Gives the address of a page of another site that has this in it."""

    class Site(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(unquote(self.path[1:]).encode())

    server = ThreadingHTTPServer(("127.0.0.1", 0), Site)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield lambda html: f"http://chat.example:{server.server_port}/{quote(html, safe='')}"
    server.shutdown()
