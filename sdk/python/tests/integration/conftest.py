"""Clients as they come from their registries, against a real node. What is not installed is skipped."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from people import BINARY, Site


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    if not BINARY:
        pytest.skip("needs a haltgate on the PATH, or HALTGATE_BIN")
    with Site() as site:
        yield site
