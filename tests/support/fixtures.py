"""Fixtures for the tests that run unmodified third-party clients against a real node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from cluster import BINARY, DevNode


@pytest.fixture(scope="module")
def dev_node() -> Iterator[DevNode]:
    if not BINARY:
        pytest.skip("needs haltgate on PATH or HALTGATE_BIN")
    with DevNode() as dev_node:
        yield dev_node
