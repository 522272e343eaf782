"""Tests the proxy's side of docs/reference/sdk-proxy-protocol.md, without an SDK."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

import pytest
from support.cluster import DevNode
from support.model_server import ModelServer
from support.paths import BINARY
from support.proxy_process import ProxyProcess, model_request

from .test_hostile_callers import Holder


@pytest.fixture(scope="module")
def server(dev_node: DevNode) -> Iterator[ModelServer]:
    dev_node.set_budget("org/acme", "unlimited")
    with ModelServer() as server:
        server.script = "Hello."
        yield server


@pytest.fixture(scope="module")
def central(dev_node: DevNode, server: ModelServer) -> Iterator[str]:
    with ProxyProcess(dev_node.url, dev_node.ca, server.url) as proxy:
        yield proxy.url


@pytest.fixture(scope="module")
def private(dev_node: DevNode) -> Iterator[str]:
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([BINARY, "private-proxy"], text=True, **pipes) as process:
        assert process.stdout
        settings = {"urls": [dev_node.url], "ca": str(dev_node.ca)}
        print(json.dumps({"sdk": settings}), file=process.stdin, flush=True)
        yield json.loads(process.stdout.readline())["proxy_url"]


@pytest.fixture(params=["central", "private"])
def proxy_url(request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue(request.param)


@pytest.fixture
def holder(dev_node: DevNode, server: ModelServer) -> Holder:
    return Holder(dev_node, server)


def session_id(holder: Holder) -> str:
    return holder.session_path().rpartition("/")[2]


def send(proxy_url: str, holder: Holder, **fields: Any) -> str | None:
    """Sends a model request, and returns the reason if the proxy refuses it."""
    url, body = urlsplit(proxy_url), json.dumps(model_request("chat")[1])
    own = {"session": session_id(holder), "key": holder.key, "upstream": holder.server.url}
    with closing(HTTPConnection(url.netloc)) as connection:
        headers = {"x-haltgate-sdk": json.dumps(own | fields)}
        connection.request("POST", f"{url.path}/v1/chat/completions", body, headers)
        return connection.getresponse().getheader("x-haltgate-error")


def test_request_is_charged_and_the_provider_sees_no_secret(proxy_url: str, holder: Holder) -> None:
    assert send(proxy_url, holder) is None
    assert holder.balance()[0] > 0
    received = repr(holder.server.requests[-1])
    assert holder.key not in received and proxy_url.rpartition("/")[2] not in received


def test_caller_cannot_use_another_agents_session(proxy_url: str, holder: Holder) -> None:
    victim = Holder(holder.node, holder.server)
    assert send(proxy_url, victim) is None
    before = holder.server.bill.requests
    assert send(proxy_url, holder, session=session_id(victim))
    assert send(proxy_url, holder, enclosing_sessions=[session_id(victim)])
    assert send(proxy_url, victim, key="") == "invalid_api_key"
    assert holder.server.bill.requests == before


def test_central_proxy_forwards_only_to_its_upstreams(central: str, holder: Holder) -> None:
    with ModelServer() as other:
        assert send(central, holder, upstream=other.url) == "upstream_not_allowed"
        assert send(central, holder, http_proxy=other.url, ca="/missing") is None
        assert not other.requests


def test_private_proxy_needs_its_secret(private: str, holder: Holder) -> None:
    for url in private[:-1], private.rpartition("/")[0]:
        assert send(url, holder) == "invalid_api_key"
