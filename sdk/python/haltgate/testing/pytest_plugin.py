"""Fixtures for testing agents. pytest loads them automatically when this package is installed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from haltgate.client import Haltgate
from haltgate.testing import Node, Scripted


@pytest.fixture(scope="session")
def haltgate_node() -> Iterator[Node]:
    """Provides a real in-memory node that all tests in the pytest run share.

    Tests that use this fixture are skipped if `HALTGATE_BIN` is not set and `haltgate` is not on
    `PATH`.
    """
    try:
        node = Node.dev()
    except FileNotFoundError as missing:
        pytest.skip(str(missing))
    with node:
        yield node


@pytest.fixture
def haltgate(haltgate_node: Node) -> Iterator[Haltgate]:
    """Provides a client of `haltgate_node` that authenticates as the agent `bot-1`."""
    # The long timeout prevents spurious failures on slow test machines. Unlike the HTTPS port, the
    # Unix socket is not affected by HTTPS_PROXY.
    with Haltgate(haltgate_node.local_url, api_key=haltgate_node.api_key, timeout=10) as client:
        yield client


@pytest.fixture
def haltgate_scripted() -> Iterator[Scripted]:
    """Provides a fake client that allows every tool not listed in `haltgate_scripted.tools`."""
    with Scripted() as client:
        yield client
