"""The fixtures that every test can use."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from haltgate._local.private_node import LocalClient
from haltgate._transport.blocking import _transports
from haltgate._transport.http import Response
from support.cluster import DevNode, ThreeNodeCluster


@pytest.fixture(scope="module")
def dev_node() -> Iterator[DevNode]:
    with DevNode() as dev_node:
        yield dev_node


@pytest.fixture
def cluster() -> Iterator[ThreeNodeCluster]:
    cluster = ThreeNodeCluster()
    yield cluster
    cluster.stop()


@pytest.fixture(autouse=True)
def _ignore_proxy_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps clients from sending local requests to the developer's proxy."""
    for name in "http_proxy", "https_proxy", "all_proxy", "no_proxy":
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@pytest.fixture(autouse=True)
def _stop_clients() -> Iterator[None]:
    """Stops the reports and event streams of the SDK clients that a test has created.

    A closed client still retries its reports for a day. The operating system can give the stopped
    node's port to another test's server, which would then receive those connections.
    """
    earlier_clients = set(_transports)
    yield
    for client in set(_transports) - earlier_clients:
        # Later tests may use the client of `init`, which needs no port.
        if isinstance(client, LocalClient):
            continue
        # Pretend that every request succeeds, so that the queue of reports drains.
        client._exchange = lambda attempt: Response(200, "application/json", b"{}")  # type: ignore[method-assign]
        if client._events and (events := client._events()):
            events._is_closed = True
