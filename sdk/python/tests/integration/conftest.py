"""Tests of unmodified third-party clients against real nodes. Missing clients are skipped."""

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
