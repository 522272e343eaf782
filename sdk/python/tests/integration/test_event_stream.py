"""Tests a client with default settings against three real nodes, across distance and outages."""

from __future__ import annotations

import queue
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import pytest
from support.cluster import ThreeNodeCluster
from support.polling import until

from haltgate import Haltgate, Session
from haltgate._transport import event_stream
from haltgate._transport.client_logic import Attempt
from haltgate._transport.http import Connection, Endpoint, Response

pytestmark = pytest.mark.suite("slow-e2e")

ROUND_TRIP = 0.26


@pytest.fixture(scope="module")
def nodes() -> Iterator[ThreeNodeCluster]:
    nodes = ThreeNodeCluster()
    yield nodes
    nodes.stop()


class Client(Haltgate):
    """Counts the connections of its event stream, and its polls."""

    def __init__(self, nodes: ThreeNodeCluster, addresses: list[str]) -> None:
        super().__init__(
            [f"https://{each}" for each in addresses], api_key=nodes.api_key, ca=nodes.ca
        )
        self.stream_count = self.poll_count = 0

    def _connect(self, endpoint: Endpoint, timeout: float) -> Connection:
        self.stream_count += 1
        return super()._connect(endpoint, timeout)

    def _exchange(self, attempt: Attempt) -> Response:
        self.poll_count += attempt.request.path.endswith("/poll")
        return super()._exchange(attempt)

    def has_stream(self) -> bool:
        return bool(self._events and (events := self._events()) and events._id)


def halt(nodes: ThreeNodeCluster, session: Session) -> None:
    assert session.halted is None
    nodes.cli("kill", "engage", f"session/{session.id}", "--reason=drill")
    until(lambda: session.halted == "run_halted:session")


def test_sessions_join_one_stream_through_any_node(nodes: ThreeNodeCluster) -> None:
    with Client(nodes, nodes.https) as client, ExitStack() as stack:
        bystander = stack.enter_context(client.session())
        until(client.has_stream)
        before = client.stream_count
        for index in range(3):
            client._cluster.current = index
            halt(nodes, stack.enter_context(client.session()))
        assert (client.stream_count, bystander.halted) == (before, None)


def test_polls_deliver_a_halt_if_streams_fail(
    nodes: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_stream, "_take_events", lambda http: [])
    with (
        Client(nodes, nodes.https) as client,
        client.session() as first,
        client.session() as second,
    ):
        halt(nodes, first)
        assert second.halted is None


def test_distant_client_gets_verdicts_and_halts(nodes: ThreeNodeCluster) -> None:
    with ExitStack() as stack:
        relays = [stack.enter_context(relay(address)) for address in nodes.https]
        client = stack.enter_context(Client(nodes, relays))
        with client.session() as session, session.call("search", {}):
            until(client.has_stream)
            halt(nodes, session)


def test_client_waits_out_an_outage_after_one_failed_poll(nodes: ThreeNodeCluster) -> None:
    with Client(nodes, nodes.https) as client, client.session() as session:
        until(client.has_stream)
        for node in nodes.nodes:
            node.kill()
        nodes.local.kill_all()
        events = client._events and client._events()
        assert events
        until(lambda: not events._is_reachable)
        attempts, polls = client.stream_count, client.poll_count
        until(lambda: client.stream_count >= attempts + 2)
        assert client.poll_count == polls
        for id in nodes.local.nodes:
            nodes.local.start(id)
        until(client.has_stream)
        halt(nodes, session)


def test_call_outlasts_a_frozen_node(nodes: ThreeNodeCluster) -> None:
    with Client(nodes, nodes.https) as client, client.session() as session:
        frozen = nodes.nodes[client._cluster.current]
        frozen.send_signal(signal.SIGSTOP)
        try:
            assert session.ask("search", {}).allowed
        finally:
            frozen.send_signal(signal.SIGCONT)


@contextmanager
def relay(address: str) -> Iterator[str]:
    """Yields the address of a relay that behaves like a network with a long round trip."""
    host, _, port = address.rpartition(":")

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    def serve(client: socket.socket) -> None:
        time.sleep(ROUND_TRIP)  # The TCP handshake takes one round trip.
        with suppress(OSError), client, socket.create_connection((host, int(port))) as node:
            threading.Thread(target=delay, args=(client, node), daemon=True).start()
            delay(node, client)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def delay(source: socket.socket, target: socket.socket) -> None:
    in_flight: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()

    def read() -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                in_flight.put((time.monotonic() + ROUND_TRIP / 2, data))
        in_flight.put(None)

    threading.Thread(target=read, daemon=True).start()
    with suppress(OSError):
        for arrival, data in iter(in_flight.get, None):
            time.sleep(max(0, arrival - time.monotonic()))
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
