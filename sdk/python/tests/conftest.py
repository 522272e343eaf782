"""Fixtures for the tests that use a fake node."""

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from fake_node import FakeNode

from haltgate import Haltgate, Session, _session


@pytest.fixture(autouse=True)
def _forget_ended_sessions() -> None:
    """Clears the record of ended sessions, because every fake node uses the session ID `ses_1`."""
    while "ses_1" in _session._recently_ended:
        _session._recently_ended.remove("ses_1")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stops the clock of this thread's retries. Set `return_value` to advance it."""
    clock, thread = Mock(return_value=0.0), threading.get_ident()
    monkeypatch.setattr(
        "haltgate._transport.client_logic.monotonic",
        lambda: clock() if threading.get_ident() == thread else time.monotonic(),
    )
    return clock


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FakeNode]:
    node = FakeNode(tmp_path)
    yield node
    node.stop()


@pytest.fixture
def client(node: FakeNode) -> Iterator[Haltgate]:
    # A verdict may be as old as a quarter of the timeout, which is enough for slow CI machines.
    with Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as client:
        yield client


@pytest.fixture
def session(client: Haltgate) -> Iterator[Session]:
    with client.session("run-1") as session:
        yield session
