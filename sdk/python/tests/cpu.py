"""Prints what a call costs this process over mutual TLS, beside the same question by grpcio. Not a test: the figures are the machine's."""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from haltgate import Haltgate, Session
from haltgate._core import new_id
from haltgate.testing import Node

CALLS, RUNS = 2_000, 3


def ask(session: Session, turn: int) -> None:
    session.ask("search", {"query": f"raft {turn}"}, dry_run=True)


def call(session: Session, turn: int) -> None:
    with session.call("search", {"query": f"raft {turn}"}, estimate="0.000001") as running:
        running.done(result=turn)


def by_grpc(node: Node, cert: Path, key: Path) -> Callable[[Session, int], None]:
    grpc = importlib.import_module("grpc")
    proto = Path(__file__).parents[3] / "proto"
    sys.path.append(str(proto))
    # Protobuf's packages have the name of this one.
    sys.modules["haltgate"].__path__.append(str(proto / "haltgate"))
    messages, services = grpc.protos_and_services("shackle/v1/shackle.proto")
    tls = grpc.ssl_channel_credentials(Path(node.ca).read_bytes(), key.read_bytes(), cert.read_bytes())
    stub = services.ShackleDaemonStub(grpc.secure_channel(node.told["grpc"], tls))

    def ask(session: Session, turn: int) -> None:
        params = b'{"query":"raft %d"}' % turn
        stub.PreExec(messages.PreExecRequest(session_id=session.id, request_id=new_id(), tool_name="search", params_json=params, dry_run=True))

    return ask


def cost(hub: Haltgate, of: Callable[[Session, int], None]) -> tuple[float, float]:
    """Milliseconds of processor that one takes, and of time in the median."""
    with hub.session() as session:
        of(session, -1)
        start, took = time.process_time(), []
        for turn in range(CALLS):
            began = time.perf_counter()
            of(session, turn)
            took.append(time.perf_counter() - began)
        # Reports are part of it.
        hub.close(within=60)
        return (time.process_time() - start) * 1e3 / CALLS, median(took) * 1e3


with Node.dev() as node:
    cert, key = node.folder / "clients/agent.crt", node.folder / "clients/agent.key"
    with Haltgate(node.url, cert=cert, key=key, ca=node.ca, timeout=30) as hub:
        for name, of in ("a question", ask), ("the same by grpcio", by_grpc(node, cert, key)), ("a call with its report", call):
            processor, p50 = map(median, zip(*(cost(hub, of) for _ in range(RUNS))))
            print(f"{name}: {processor:.3f} ms of processor, p50 {p50:.2f} ms")
