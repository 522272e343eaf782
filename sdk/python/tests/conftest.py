from collections.abc import Iterator
from pathlib import Path

import pytest
from scripted import Node

from haltgate import Haltgate, Session, _session


@pytest.fixture(autouse=True)
def _no_session_has_ended() -> None:
    """Every scripted node names its session alike."""
    while "ses_1" in _session._ended:
        _session._ended.remove("ses_1")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    node.stop()


@pytest.fixture
def hub(node: Node) -> Iterator[Haltgate]:
    # Generous, since CI is slow: an attempt has two seconds.
    with Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as hub:
        yield hub


@pytest.fixture
def session(hub: Haltgate) -> Iterator[Session]:
    with hub.session("run-1") as session:
        yield session


