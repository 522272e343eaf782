"""Fixtures for the tests that use a fake node."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from fake_node import FakeNode

from haltgate import Haltgate, Session, _session


@pytest.fixture(autouse=True)
def _forget_ended_sessions() -> None:
    """Clears the record of ended sessions, because every fake node uses the session ID `ses_1`."""
    while "ses_1" in _session._recently_ended:
        _session._recently_ended.remove("ses_1")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FakeNode]:
    node = FakeNode(tmp_path)
    yield node
    node.stop()


@pytest.fixture
def client(node: FakeNode) -> Iterator[Haltgate]:
    # Each attempt gets a quarter of the timeout, so this allows two seconds on slow CI machines.
    with Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as client:
        yield client


@pytest.fixture
def session(client: Haltgate) -> Iterator[Session]:
    with client.session("run-1") as session:
        yield session
