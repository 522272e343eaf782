"""Tests that usage is reported if it arrives after the caller has given up, against a fake node."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import aiohttp
import httpx
import httpx2
import pytest
import requests
from fake_node import FakeNode
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import StreamEnded
from support.polling import until

from haltgate import Session, Usage
from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.metering import Meter
from haltgate._models import call

pytestmark = pytest.mark.suite("python", environment="providers")

CHAT = {"model": "m", "messages": [], "max_tokens": 1000}
BODY = b'{"choices": [], "usage": {"prompt_tokens": 5, "completion_tokens": 7}}'
HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n"
UNUSED_URL = "http://127.0.0.1:2/v1/chat/completions"


def new_meter(session: Session, url: str | None = None) -> Meter:
    return Meter(Authorizer(session, None, None), "m", "Hi.", limit=1000, client=url)


def charged_output(node: FakeNode) -> list[int]:
    return until(lambda: [each["tokens_out"] for each in node.outcomes if "tokens_out" in each])


def http1_response(tcp: socket.socket) -> bytes:
    tcp.recv(1 << 16)
    return HEAD % len(BODY) + BODY


def http2_response(tcp: socket.socket) -> bytes:
    state = H2Connection(H2Configuration(client_side=False))
    state.initiate_connection()
    while StreamEnded not in map(type, state.receive_data(tcp.recv(1 << 16))):
        pass
    state.send_headers(1, [(":status", "200"), ("content-type", "application/json")])
    state.send_data(1, BODY[:9])
    state.send_data(1, BODY[9:], end_stream=True)
    return state.data_to_send()


@contextmanager
def stalling(response: Any, position: int) -> Iterator[str]:
    """Provides the URL of a server whose response pauses at a byte until the block exits."""

    def serve() -> None:
        with listener, listener.accept()[0] as tcp, suppress(OSError):
            data = response(tcp)
            tcp.sendall(data[:position])
            gate.wait()
            tcp.sendall(data[position:])
            while tcp.recv(1 << 16):
                pass

    gate, listener = threading.Event(), socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/v1/chat/completions"
    threading.Thread(target=serve, daemon=True).start()
    yield url
    gate.set()


@pytest.mark.parametrize("position", [20, -20])
@pytest.mark.parametrize(
    ("library", "is_http2"),
    [(each, False) for each in (httpx, httpx2, requests, urllib)] + [(httpx, True), (httpx2, True)],
)
def test_synchronous_timeout_within_a_response(
    node: FakeNode, session: Session, library: Any, is_http2: bool, position: int
) -> None:
    def post() -> None:
        if library is urllib:
            urllib.request.urlopen(url, json.dumps(CHAT).encode(), timeout=0.2)
        elif library is requests:
            requests.post(url, json=CHAT, timeout=(60, 0.2))
        else:
            with library.Client(http1=not is_http2, http2=is_http2) as client:
                client.post(url, json=CHAT, timeout=library.Timeout(60, read=0.2))

    server = stalling(http2_response if is_http2 else http1_response, position)
    with server as url, pytest.raises(Exception, match="timed out"), new_meter(session) as meter:
        meter.send_sync(post)
    assert charged_output(node) == [7]


@pytest.mark.parametrize("library", [httpx, httpx2, aiohttp])
def test_async_timeout_within_a_body(node: FakeNode, session: Session, library: Any) -> None:
    async def main() -> None:
        if library is aiohttp:
            client = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_read=0.2))
        else:
            client = library.AsyncClient(timeout=library.Timeout(60, read=0.2))
        error = getattr(library, "ReadTimeout", asyncio.TimeoutError)
        async with client:
            with stalling(http1_response, -20) as url, pytest.raises(error):
                async with new_meter(session) as meter:
                    await meter.send(lambda: client.post(url, json=CHAT))
            assert await asyncio.to_thread(charged_output, node) == [7]

    asyncio.run(main())


async def cancel_request(meter: Meter, respond: Any) -> None:
    async def request() -> None:
        task.cancel()
        await respond()

    async def ask() -> None:
        async with meter:
            await meter.send(request, lambda _: Usage(5, 7))

    task = asyncio.create_task(ask())
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize("case", ["response", "halt", "no URL"])
def test_canceled_request_of_an_adapter(node: FakeNode, session: Session, case: str) -> None:
    async def main() -> None:
        gate, url = asyncio.Event(), None if case == "no URL" else UNUSED_URL
        await cancel_request(new_meter(session, url), gate.wait)
        if "halt" in case:
            node.send_event("halt", "run_halted:session")
        else:
            gate.set()
        assert await asyncio.to_thread(charged_output, node) == [7 if "response" in case else 1000]

    asyncio.run(main())


def test_http_layer_does_not_send_a_canceled_request(node: FakeNode, session: Session) -> None:
    async def main() -> None:
        async def post() -> None:
            await gate.wait()
            await client.post(UNUSED_URL, json=CHAT)

        gate, sent = asyncio.Event(), []
        client = httpx.AsyncClient(transport=httpx.MockTransport(sent.append))
        await cancel_request(new_meter(session, UNUSED_URL), post)
        gate.set()
        await asyncio.to_thread(until, lambda: node.outcomes)
        assert (sent, node.outcomes) == ([], [{"execution": "not_started"}])

    asyncio.run(main())


def test_warning_is_repeated_without_a_flood(
    session: Session, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(call, "_warnings", {})
    for now in [0] * 12 + [60]:
        monkeypatch.setattr(call, "monotonic", lambda now=now: now)
        with session.model_call("m", input_tokens=1):
            pass
    assert caplog.text.count("whole output limit") == 11


@pytest.mark.parametrize(
    ("options", "case", "warnings"),
    [
        ({"client": UNUSED_URL}, "unseen", 1),
        ({"provider": "google_vertexai"}, "unseen", 1),
        ({"client": UNUSED_URL}, "seen", 0),
        ({"client": UNUSED_URL}, "not sent", 0),
        ({"client": UNUSED_URL, "sees_retries": True}, "unseen", 0),
        ({"provider": "test"}, "unseen", 0),
    ],
)
def test_warning_about_uncharged_retries(
    session: Session, caplog: pytest.LogCaptureFixture, options: Any, case: str, warnings: int
) -> None:
    call.warn_once.cache_clear()
    client = httpx.Client(
        transport=httpx.MockTransport(lambda _: httpx.Response(200, content=BODY))
    )
    for _ in range(2):
        with Meter(Authorizer(session, None, None), "m", "Hi.", **options) as meter:
            if case == "seen":
                meter.send_sync(lambda: client.post(UNUSED_URL, json=CHAT))
            if case == "not sent":
                meter.not_started()
            else:
                meter.done(Usage(5, 7))
    assert caplog.text.count("only the last attempt") == warnings
