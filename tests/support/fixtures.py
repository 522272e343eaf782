"""The fixtures that every test can use."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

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
