"""Tests that the clients switch to the leader, and only if they can reach it."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from fake_node import FakeNode, ReceivedRequest, http_response, verdict_body
from support.polling import until

from haltgate import AsyncHaltgate, Haltgate


class Follower(FakeNode):
    def _respond(self, request: ReceivedRequest) -> bytes | None:
        body = {"session": "ses_1"}
        if request.path.endswith("/calls"):
            self.calls.append(request)
            body = verdict_body(request)
        return http_response(json.dumps(body).encode(), extra_headers="haltgate-not-leader: 1\r\n")


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[FakeNode]:
    follower = Follower(tmp_path)
    yield follower
    follower.stop()


def test_client_switches_to_the_leader(node: FakeNode, follower: FakeNode) -> None:
    urls = [follower.url, follower.url, node.url]
    with Haltgate(urls, api_key="hg_test", ca=node.ca, timeout=60) as client:
        client._cluster.current = 0
        with client.session("run-1") as session:
            until(lambda: session.ask("a", {}).allowed and node.calls)
    assert follower.calls


def test_asyncio_client_switches_to_the_leader(node: FakeNode, follower: FakeNode) -> None:
    async def call_until_the_leader_answers() -> None:
        urls = [follower.url, node.url]
        async with AsyncHaltgate(urls, api_key="hg_test", ca=node.ca, timeout=60) as client:
            client._transport._cluster.current = 0
            async with client.session("run-1") as session:
                while not node.calls:
                    await session.ask("a", {})

    asyncio.run(asyncio.wait_for(call_until_the_leader_answers(), 30))


def test_client_stays_on_a_follower_if_the_leader_does_not_respond(follower: FakeNode) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        urls = [follower.url, f"https://127.0.0.1:{silent.getsockname()[1]}"]
        with Haltgate(urls, api_key="hg_test", ca=follower.ca, timeout=60) as client:
            client._cluster.current = 0
            with client.session("run-1") as session:
                for _ in range(50):
                    session.ask("a", {})
                    assert client._cluster.current == 0
