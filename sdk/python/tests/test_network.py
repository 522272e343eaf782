"""Tests the client on imperfect networks: dead addresses, slow DNS, proxies and renewed files."""

from __future__ import annotations

import asyncio
import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from fake_node import FakeNode, event, problem_response, write_certificates
from support.polling import until

from haltgate import AsyncHaltgate, Haltgate, Unavailable
from haltgate._transport.http import Credentials
from haltgate._transport.network import Proxy

both_clients = pytest.mark.parametrize("is_async", [False, True])


def is_allowed(url: str, ca: Path, is_async: bool, timeout: float = 8) -> bool:
    """Requests one verdict with a new client."""
    client = AsyncHaltgate(url, api_key="hg_test", ca=ca, timeout=timeout)

    async def ask() -> bool:
        async with client:
            return (await client.session().ask("a", {})).allowed

    return asyncio.run(ask()) if is_async else client._transport.session().ask("a", {}).allowed


def resolve_with(monkeypatch: pytest.MonkeyPatch, addresses: Callable[[], list[str]]) -> None:
    """Makes the name `haltgate.test` resolve to the result of `addresses`."""
    real = socket.getaddrinfo

    def getaddrinfo(host: str, *args: Any, **kwargs: Any) -> list[Any]:
        hosts = addresses() if host == "haltgate.test" else [host]
        return [result for each in hosts for result in real(each, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.fixture
def resources() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@both_clients
@pytest.mark.parametrize("fault", ["drops packets", "is frozen", "has no leader"])
def test_client_fails_over_to_the_next_address(
    node: FakeNode,
    resources: ExitStack,
    monkeypatch: pytest.MonkeyPatch,
    fault: str,
    is_async: bool,
) -> None:
    address = ("127.0.0.2", node.port)
    if fault == "has no leader":
        broken = FakeNode(node.ca.parent, address=address)
        broken.handler = lambda request: problem_response("DAEMON_UNAVAILABLE", 503)
        resources.callback(broken.stop)
    else:
        # Nothing accepts these connections. Once the backlog is full, the kernel drops packets.
        backlog = 0 if fault == "drops packets" else 16
        resources.enter_context(socket.create_server(address, backlog=backlog))
        resources.enter_context(socket.create_connection(address))
    resolve_with(monkeypatch, lambda: ["127.0.0.2", "127.0.0.1"])
    assert is_allowed(f"https://haltgate.test:{node.port}", node.ca, is_async)


@both_clients
def test_stalled_dns_lookup_does_not_outlast_the_timeout(
    node: FakeNode, resources: ExitStack, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    may_answer = threading.Event()
    resources.callback(may_answer.set)
    resolve_with(monkeypatch, lambda: ["127.0.0.1"] if may_answer.wait(60) else [])
    with pytest.raises(Unavailable, match="the lookup timed out"):
        is_allowed(f"https://haltgate.test:{node.port}", node.ca, is_async, timeout=2)


def test_known_addresses_stay_in_use_while_dns_is_down(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> list[str]:
        raise socket.gaierror

    client = Haltgate(
        f"https://haltgate.test:{node.port}", api_key="hg_test", ca=node.ca, timeout=8
    )
    for addresses in lambda: ["127.0.0.1"], fail:
        resolve_with(monkeypatch, addresses)
        assert client.session().ask("a", {}).allowed
        client.close()


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_proxied"),
    [
        ("a.example.com", "", True),
        ("a.example.com", "*", False),
        ("a.example.com", "other, example.com", False),
        ("a.example.com", ".EXAMPLE.com", False),
        ("a.example.com", "*.example.com", False),
        ("a.example.com", "ample.com", True),
        ("a.example.com", "a.example.com:8443", False),
        ("a.example.com", "a.example.com:443", True),
        ("10.1.2.3", "10.0.0.0/8", False),
        ("10.1.2.3", "2.3,10.1.2.4", True),
        ("::1", "::1", False),
        ("::1", "[::1]:8443", False),
    ],
)
def test_no_proxy_exempts_hosts(
    monkeypatch: pytest.MonkeyPatch, host: str, no_proxy: str, is_proxied: bool
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "ann:p%40ss@proxy:3128")
    monkeypatch.setenv("NO_PROXY", no_proxy)
    assert Proxy.from_env(host, 8443) == (Proxy("proxy", 3128, "ann:p@ss") if is_proxied else None)


def test_unsupported_proxy_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "socks5://proxy:1080")
    with pytest.raises(ValueError, match="NO_PROXY"):
        Haltgate("https://node", api_key="hg_test")


@both_clients
def test_unreachable_proxy_is_named_and_not_bypassed(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://ann:hunter2@127.0.0.1:1")
    with pytest.raises(Unavailable, match="proxy http://127.0.0.1:1") as raised:
        is_allowed(node.url, node.ca, is_async, timeout=2)
    assert "hunter2" not in str(raised.value) and not node.other_requests


@both_clients
def test_handshake_asks_for_interim_responses(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    hellos: list[bytes] = []
    serve = node._serve

    def record_hello(tcp: socket.socket) -> None:
        hellos.append(tcp.recv(65536, socket.MSG_PEEK))
        serve(tcp)

    monkeypatch.setattr(node, "_serve", record_hello)
    assert is_allowed(node.url, node.ca, is_async, timeout=60)
    # Each protocol follows its length.
    assert any(b"\x08http/1.1\x11haltgate-progress" in hello for hello in hellos)


def test_replaced_ca_is_loaded(node: FakeNode, tmp_path: Path) -> None:
    (other := tmp_path / "other").mkdir()
    write_certificates(other, "spiffe://test/node/1")
    client = Haltgate(node.url, api_key="hg_test", ca=other / "ca.pem", timeout=8)
    shutil.copy(node.ca, other / "ca.pem")
    assert client.session().ask("a", {}).allowed


def test_incomplete_renewal_keeps_the_previous_certificate(tmp_path: Path) -> None:
    write_certificates(tmp_path, "spiffe://test/old")
    credentials = Credentials(None, tmp_path / "node.pem", None, None)
    previous = credentials.tls()
    (tmp_path / "node.pem").unlink()
    assert credentials.tls() is previous
    (tmp_path / "node.pem").write_text("-----BEGIN CERT")
    assert credentials.tls() is previous
    write_certificates(tmp_path, "spiffe://test/new")
    assert credentials.tls() is not previous


def test_silent_event_stream_is_replaced_by_polling(node: FakeNode, client: Haltgate) -> None:
    node.events = [b": a comment is not an event\n\n"]
    data = {"session": "ses_1", "reason": "drill"}
    with client.session() as session:
        for names, reason in (
            (["halt"], "drill"),
            (["pause"], None),
            (["abort"], "drill"),
            ([], None),
        ):
            node.current_events = [{"event": name, "data": data} for name in names]
            until(lambda reason=reason: session.halted == reason)  # type: ignore[misc]


def test_halt_with_a_unicode_line_separator_is_received(node: FakeNode, client: Haltgate) -> None:
    node.events += [event("halt", "first\u2028second")]
    with client.session() as session:
        until(lambda: session.halted)
