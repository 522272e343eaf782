"""Fixtures for the tests that need an agent framework. Run them in that framework's environment.

The conformance suite covers what all frameworks have in common. These tests cover the ways in
which one particular framework can change, repeat or resume a call.
"""

from __future__ import annotations

import multiprocessing
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from conformance._cluster import RealCluster
from conformance._trial import RecordingClient

from haltgate import Haltgate
from haltgate.testing import Node


@pytest.fixture(scope="session")
def cluster() -> Iterator[RealCluster]:
    """A real node that denies the tool `banned`, and requires approval for `gated`."""
    with Node.dev() as node:
        yield RealCluster.from_dev_directory(node.directory)


@pytest.fixture
def client(cluster: RealCluster) -> Iterator[RecordingClient]:
    with RecordingClient(cluster, timeout=20) as client:
        yield client


@pytest.fixture
def session(client: RecordingClient, cluster: RealCluster) -> Any:
    return client.session(guard=cluster.guard)


@pytest.fixture
def in_new_process(cluster: RealCluster) -> Callable[..., Any]:
    """Returns a function that runs `step(session, *args)` in a new process, in one named run."""
    key = uuid.uuid4().hex

    def run(step: Callable[..., Any], *args: Any) -> Any:
        context = multiprocessing.get_context("fork")
        results = context.SimpleQueue()

        def child() -> None:
            with Haltgate(**cluster.client_options, timeout=20) as haltgate:
                result = step(haltgate.session(key, guard=cluster.guard), *args)
            results.put(result)

        process = context.Process(target=child)
        process.start()
        while results.empty() and process.is_alive():
            process.join(0.05)
        assert not results.empty(), "the process failed"
        result = results.get()
        process.join()
        return result

    return run
