"""While agents call 200 times a second: the kill switch, and traces whose collector is not well."""

from __future__ import annotations

import json
import os
import re
import signal
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPSConnection
from itertools import count
from pathlib import Path
from statistics import quantiles
from typing import Any, NamedTuple

import grpc
import pytest
from browsers import Cluster, Opens, until
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as otlp
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import add_TraceServiceServicer_to_server
from opentelemetry.sdk.trace import TracerProvider
from people import TIRELESS
from playwright.sync_api import expect
from test_decide import press

from haltgate import Haltgate

AGENTS, RATE = 16, 200


class Call(NamedTuple):
    begun: float
    took: float
    verdict: str | None


@contextmanager
def calling(cluster: Cluster, **headers: str) -> Iterator[list[Call]]:
    calls: list[Call] = []
    enough = threading.Event()

    def agent(place: int) -> None:
        line = HTTPSConnection(cluster.https[0], context=ssl.create_default_context(cafile=cluster.ca))
        run, first = os.urandom(8).hex(), time.monotonic() + place / RATE
        for number in count():
            if enough.wait(first + number * AGENTS / RATE - time.monotonic()):
                return
            body = json.dumps({"session_key": f"{run}-{number // 200}", "tool": "look", "params": {"page": number}})
            begun = time.monotonic()
            line.request("POST", "/v1/calls", body, {"x-api-key": cluster.api_key, "idempotency-key": f"{run}-{number}", **headers})
            verdict = json.load(line.getresponse()).get("verdict")
            calls.append(Call(begun, time.monotonic() - begun, verdict))

    cluster.guard(TIRELESS)
    cluster.cli("budget", "set", "org/acme", "unlimited")
    agents = [cluster.agents.submit(agent, place) for place in range(AGENTS)]
    try:
        yield calls
    finally:
        enough.set()
        for one in agents:
            one.result(30)


def allowed_lately(calls: list[Call]) -> float:
    """A second, of the last three."""
    since = time.monotonic() - 3
    return sum(call.verdict == "ALLOW" and call.begun + call.took > since for call in calls[-10 * RATE :]) / 3


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_agents_stop_though_a_node_is_paused(signed_in: Opens, script: bool) -> None:
    with Cluster() as own, calling(own) as calls:
        page = signed_in("admin", script=script, at=own)
        page.goto(f"{own.url}/console/stop?scope=org/acme")
        page.get_by_label("Reason").fill("runaway")
        own.nodes[2].send_signal(signal.SIGSTOP)
        paused = len(calls)
        until(lambda: allowed_lately(calls[paused:]) >= RATE)
        assert press(page, "Stop org/acme") == 200
        stopped = time.monotonic()
        nodes = page.get_by_role("list", name="Nodes").get_by_role("listitem")
        expect(nodes).to_have_text(["node 1: confirmed", "node 2: confirmed", "node 3: does not answer"])
        expect(page.get_by_text("is stopped")).to_have_count(0)
        own.nodes[2].send_signal(signal.SIGCONT)
        until(lambda: (script or page.goto(page.url)) and page.get_by_text("org/acme is stopped").count())
    after = {call.verdict for call in calls if call.begun > stopped}
    assert "DENY" in after and "ALLOW" not in after
    print(f"{len(calls) / (calls[-1].begun - calls[0].begun):.0f} calls a second")


class Collector:
    def __init__(self) -> None:
        self.spans: list[tuple[int, str, str]] = []
        self.well = threading.Event()
        self.well.set()
        self.server = grpc.server(ThreadPoolExecutor(4))
        add_TraceServiceServicer_to_server(self, self.server)
        self.settings = f'[traces]\nendpoint = "http://127.0.0.1:{self.server.add_insecure_port("127.0.0.1:0")}"\nratio = 1.0'
        self.server.start()

    def Export(self, request: Any, _: object) -> Any:
        self.well.wait()
        for of in request.resource_spans:
            (node,) = (said.value.string_value for said in of.resource.attributes if said.key == "service.instance.id")
            self.spans += [(int(span.trace_id.hex(), 16), node, span.name) for scope in of.scope_spans for span in scope.spans]
        return otlp.ExportTraceServiceResponse()


@pytest.fixture
def collector() -> Iterator[Collector]:
    collector = Collector()
    yield collector
    collector.well.set()
    collector.server.stop(0)


def test_a_call_of_the_sdk_is_one_trace_on_two_nodes(collector: Collector, monkeypatch: pytest.MonkeyPatch) -> None:
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    with Cluster(collector.settings) as own:
        own.guard(TIRELESS)
        follower = next(int(row["node"]) for row in own.cli("members") if not row["leader"])
        with Haltgate(f"https://{own.https[follower - 1]}", api_key=own.api_key, ca=own.ca).session() as session:
            with provider.get_tracer("agent").start_as_current_span("agent") as span, session.call("look", {}):
                ours = span.get_span_context().trace_id

        def steps() -> set[tuple[bool, str]]:
            return {(node == str(follower), name.rpartition("/")[2]) for of, node, name in collector.spans if of == ours}

        until(lambda: steps() >= {(True, "PreExec"), (True, "forward"), (False, "propose"), (False, "commit"), (False, "apply")})


def test_no_verdict_waits_for_the_collector(collector: Collector) -> None:
    def measured(what: str, **headers: str) -> tuple[float, int]:
        """The p99 in ms, and by how many MiB the node grew."""
        status = Path(f"/proc/{own.nodes[0].pid}/status")
        before = status.read_text()
        with calling(own, **headers) as calls:
            until(lambda: len(calls) > 20 * RATE, 120)
        first, last = (int(kib) >> 10 for kib in re.findall(r"VmRSS:\s+(\d+)", before + status.read_text()))
        took = quantiles([call.took * 1_000 for call in calls], n=100)
        print(f"{what}: p50 {took[49]:.1f} ms, p99 {took[98]:.1f} ms, {first} to {last} MiB")
        assert {call.verdict for call in calls} == {"ALLOW"}
        return took[98], last - first

    limits = "[limits]\nregisters_per_second_per_address = 0"
    with Cluster(limits) as own:
        untraced, _ = measured("off")
    with Cluster(f"{collector.settings}\n{limits}") as own:
        usual, grows = measured("well")
        found = [measured("odd headers", traceparent="00-x", baggage="k=" + "v" * 12_000)]
        line = HTTPSConnection(own.https[0], context=ssl.create_default_context(cafile=own.ca))
        # The connection may be closed before all of it is sent.
        with suppress(OSError):
            line.request("POST", "/v1/calls", headers={"baggage": "k=" + "v" * 65_536})
            assert line.getresponse().status == 431
        collector.well.clear()
        found.append(measured("slow"))
        collector.server.stop(0)
        found.append(measured("gone"))
    # Whoever waited for it would for seconds. The calls' own rows grow, too.
    assert usual < untraced + 250
    assert all(p99 < usual + 250 and grown < grows + 16 for p99, grown in found)
