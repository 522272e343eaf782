"""Tests that a program's mocks see the provider's URL, and that their requests are not sent."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import httpretty
import httpx
import httpx2
import openai
import pytest
import requests
import requests_mock
import responses
import respx
import vcr
from aioresponses import aioresponses
from botocore.stub import Stubber
from mocket import Mocketizer
from mocket.mockhttp import Entry
from support.model_server import ModelServer
from support.polling import until
from test_http_libraries import CHAT, CLAUDE, GROQ, POSTS, bedrock, server

import haltgate

__all__ = ["server"]
pytestmark = pytest.mark.suite("python", environment="providers")

REPLY = {"id": "mocked"}


@pytest.fixture(scope="module", autouse=True)
def _private_node() -> Iterator[None]:
    haltgate.init()
    yield
    haltgate.shutdown()


@pytest.fixture
def offline(server: ModelServer) -> Iterator[None]:
    with haltgate.run() as run:
        yield
    assert (server.tunnels, run.state().calls) == ([], 0)


def test_respx(offline: None) -> None:
    with respx.mock:
        route = respx.post(GROQ).respond(json=REPLY)
        assert httpx.post(GROQ, json=CHAT).json() == REPLY
        assert asyncio.run(httpx.AsyncClient().post(GROQ, json=CHAT)).json() == REPLY
        assert "haltgate" not in str(route.calls.last.request.headers)


def test_mocks_of_requests(offline: None) -> None:
    for mock in responses.RequestsMock(), requests_mock.Mocker():
        with mock:
            mock.post(GROQ, json=REPLY)
            assert requests.post(GROQ, json=CHAT).json() == REPLY


def test_mocks_of_sockets(server: ModelServer) -> None:
    # By default, both libraries pass a request that they do not know to the real socket.
    url = f"{server.openai_url}/chat/completions"
    with httpretty.enabled():
        httpretty.register_uri("POST", url, body="mocked")
        assert requests.post(url, json=CHAT).text == "mocked"
    with Mocketizer():
        Entry.single_register("POST", url, body="mocked")
        assert requests.post(url, json=CHAT).text == "mocked"
    assert not server.requests


def test_aioresponses(offline: None) -> None:
    class Response(aiohttp.ClientResponse):
        def __init__(self, *args: Any, **options: Any) -> None:
            # aioresponses omits an argument that aiohttp 3.14 requires.
            writer = type("Writer", (), {"output_size": 0})
            super().__init__(*args, **{"stream_writer": writer, **options})

    async def post() -> Any:
        async with aiohttp.request("POST", GROQ, json=CHAT) as response:
            return await response.json()

    with aioresponses() as mock:
        mock.post(GROQ, payload=REPLY, response_class=Response)
        assert asyncio.run(post()) == REPLY


def test_stubber_of_botocore(offline: None) -> None:
    with Stubber(client := bedrock()) as stubber:
        stubber.add_response("invoke_model", {"body": b"mocked", "contentType": "text/plain"})
        assert client.invoke_model(modelId=CLAUDE, body="{}")["body"] == b"mocked"


def test_asgi_transport(offline: None) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": scope["server"][0].encode()})

    client = httpx.AsyncClient(transport=httpx.ASGITransport(app))
    assert asyncio.run(client.post(GROQ, json=CHAT)).text == "api.groq.com"


def test_custom_transport_gets_one_warning_and_obeys_a_halt(
    offline: None, caplog: pytest.LogCaptureFixture
) -> None:
    def answer(request: Any) -> Any:
        hosts.append(request.url.host)
        return httpx2.Response(200, json=REPLY)

    hosts: list[str] = []
    http = httpx2.Client(transport=httpx2.MockTransport(answer))
    client = openai.OpenAI(api_key="k", base_url="https://api.x.ai/v1", http_client=http)
    with haltgate.run() as run:
        assert [client.chat.completions.create(**CHAT).id for _ in range(2)] == ["mocked"] * 2
        assert run._approver
        run._approver.node.command("kill", "engage", f"session/{run.id}", "--reason=test")
        until(lambda: run.halted)
        with pytest.raises(haltgate.RunStopped):
            client.chat.completions.create(**CHAT)
    assert hosts == ["api.x.ai"] * 2
    assert caplog.text.count("api.x.ai was NOT metered") == 1


@pytest.mark.parametrize("library", [name for name in POSTS if "lm15" not in name])
def test_vcr_is_metered_only_while_it_records(
    server: ModelServer, tmp_path: Path, library: str
) -> None:
    cassette, received = tmp_path / "cassette.yaml", list[Any]()
    with haltgate.run() as run:
        for _ in range(2):
            with vcr.use_cassette(cassette):
                POSTS[library](GROQ, CHAT, received.append)
    assert "rain" in str(received)
    assert len(server.requests) == run.state().calls == 1
    assert not any(text in cassette.read_text() for text in ("127.0.0.1", "x-haltgate-sdk"))


def test_init_inside_a_mock_still_meters_afterward(server: ModelServer, tmp_path: Path) -> None:
    program = f"""
import asyncio, aiohttp, aioresponses, haltgate, httpx, requests, respx, vcr
url, body = {GROQ!r}, {CHAT}
with vcr.use_cassette("{tmp_path}/cassette"), aioresponses.aioresponses(), respx.mock:
    haltgate.init()
async def post():
    async with aiohttp.ClientSession(trust_env=True) as session:
        await session.post(url, json=body)
httpx.post(url, json=body), requests.post(url, json=body), asyncio.run(post())
print(haltgate.current_session().state().calls)
"""
    assert subprocess.check_output([sys.executable, "-c", program]) == b"3\n"
