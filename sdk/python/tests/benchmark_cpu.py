"""Measures the SDK's CPU time per call over mutual TLS, and compares it with grpcio.

This is a benchmark and not a test, because the results depend on the machine.
"""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from haltgate import Haltgate, Session
from haltgate._transport.client_logic import new_id
from haltgate.testing import Node

CALLS, RUNS = 2_000, 3


def ask(session: Session, index: int) -> None:
    session.ask("search", {"query": f"raft {index}"}, dry_run=True)


def call(session: Session, index: int) -> None:
    with session.call("search", {"query": f"raft {index}"}, estimate="0.000001") as running:
        running.done(result=index)


def grpc_operation(node: Node, cert: Path, key: Path) -> Callable[[Session, int], None]:
    """Returns an operation that sends the same request as `ask`, but with grpcio."""
    grpc = importlib.import_module("grpc")
    proto = Path(__file__).parents[3] / "proto"
    sys.path.append(str(proto))
    # The generated protobuf modules also belong to a package named `haltgate`.
    sys.modules["haltgate"].__path__.append(str(proto / "haltgate"))
    messages, services = grpc.protos_and_services("shackle/v1/shackle.proto")
    tls = grpc.ssl_channel_credentials(
        Path(node.ca).read_bytes(), key.read_bytes(), cert.read_bytes()
    )
    stub = services.ShackleDaemonStub(grpc.secure_channel(node.info["grpc"], tls))

    def ask(session: Session, index: int) -> None:
        params = b'{"query":"raft %d"}' % index
        stub.PreExec(
            messages.PreExecRequest(
                session_id=session.id,
                request_id=new_id(),
                tool_name="search",
                params_json=params,
                dry_run=True,
            )
        )

    return ask


def measure(client: Haltgate, operation: Callable[[Session, int], None]) -> tuple[float, float]:
    """Returns the mean CPU time and the median latency of an operation, in milliseconds."""
    with client.session() as session:
        operation(session, -1)
        start, latencies = time.process_time(), []
        for index in range(CALLS):
            call_start = time.perf_counter()
            operation(session, index)
            latencies.append(time.perf_counter() - call_start)
        # The CPU time includes sending the reports.
        client.close(timeout=60)
        return (time.process_time() - start) * 1e3 / CALLS, median(latencies) * 1e3


with Node.dev() as node:
    cert, key = node.directory / "clients/agent.crt", node.directory / "clients/agent.key"
    with Haltgate(node.url, cert=cert, key=key, ca=node.ca, timeout=30) as client:
        for name, operation in (
            ("verdict", ask),
            ("verdict with grpcio", grpc_operation(node, cert, key)),
            ("verdict and report", call),
        ):
            # Take the median of each of the two figures across the runs.
            cpu, p50 = map(median, zip(*(measure(client, operation) for _ in range(RUNS))))
            print(f"{name}: {cpu:.3f} ms CPU, p50 {p50:.2f} ms")
