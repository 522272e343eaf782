"""Tests the kill switch and trace export while agents keep making calls."""

from __future__ import annotations

import re
import signal
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc
import pytest
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as otlp
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import (
    add_TraceServiceServicer_to_server,
)
from opentelemetry.sdk.trace import TracerProvider
from playwright.sync_api import expect
from support.background_load import RATE, background_load
from support.cluster import NO_LOOP_DETECTION
from support.polling import until

from e2e.console.browser.console_harness import Cluster, OpenPage
from e2e.console.browser.test_approvals import press
from haltgate import Haltgate

pytestmark = pytest.mark.suite("console")


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_kill_switch_stops_agents_while_a_node_is_frozen(signed_in: OpenPage, script: bool) -> None:
    with Cluster() as cluster, background_load(cluster) as calls:
        page = signed_in("admin", script=script, on_cluster=cluster)
        page.goto(f"{cluster.url}/console/stop?scope=org/acme")
        page.get_by_label("Reason").fill("runaway")
        cluster.nodes[2].send_signal(signal.SIGSTOP)
        calls_before_pause = len(calls)
        until(
            lambda: sum(call.verdict == "ALLOW" for call in calls[calls_before_pause:]) > 3 * RATE
        )
        assert press(page, "Stop org/acme") == 200
        stopped = time.monotonic()
        nodes = page.get_by_role("list", name="Nodes").get_by_role("listitem")
        expect(nodes).to_have_text(
            ["node 1: confirmed", "node 2: confirmed", "node 3: unreachable"]
        )
        expect(page.get_by_text("is stopped")).to_have_count(0)
        cluster.nodes[2].send_signal(signal.SIGCONT)
        until(
            lambda: (
                (script or page.goto(page.url)) and page.get_by_text("org/acme is stopped").count()
            )
        )
    after = {call.verdict for call in calls if call.started > stopped}
    assert "DENY" in after and "ALLOW" not in after
    print(f"{len(calls) / (calls[-1].started - calls[0].started):.0f} calls per second")


class Collector:
    """An OTLP trace collector that stalls while `healthy` is cleared."""

    def __init__(self) -> None:
        # Each span is a trace ID, the ID of the node that exported it, and a name.
        self.spans: list[tuple[int, str, str]] = []
        self.healthy = threading.Event()
        self.healthy.set()
        self.stalled_exports: list[grpc.ServicerContext] = []
        self.server = grpc.server(ThreadPoolExecutor(4))
        add_TraceServiceServicer_to_server(self, self.server)
        self.settings = f'[traces]\nendpoint = "http://127.0.0.1:{self.server.add_insecure_port("127.0.0.1:0")}"\nratio = 1.0'
        self.server.start()

    def Export(self, request: Any, context: grpc.ServicerContext) -> Any:
        if not self.healthy.is_set():
            self.stalled_exports.append(context)
        self.healthy.wait()
        for resource_spans in request.resource_spans:
            (node,) = (
                attribute.value.string_value
                for attribute in resource_spans.resource.attributes
                if attribute.key == "service.instance.id"
            )
            self.spans += [
                (int(span.trace_id.hex(), 16), node, span.name)
                for scope in resource_spans.scope_spans
                for span in scope.spans
            ]
        return otlp.ExportTraceServiceResponse()


@pytest.fixture
def collector() -> Iterator[Collector]:
    collector = Collector()
    yield collector
    collector.healthy.set()
    collector.server.stop(0)


def test_sdk_call_is_one_trace_across_two_nodes(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    with Cluster(collector.settings) as cluster:
        cluster.put_guard(NO_LOOP_DETECTION)
        follower = next(
            int(row["node"]) for row in cluster.cli("cluster", "members") if not row["leader"]
        )
        with (
            Haltgate(
                f"https://{cluster.https[follower - 1]}", api_key=cluster.api_key, ca=cluster.ca
            ).session() as session,
            provider.get_tracer("agent").start_as_current_span("agent") as span,
            session.call("look", {}),
        ):
            agent_trace_id = span.get_span_context().trace_id

        def steps() -> set[tuple[bool, str]]:
            """Returns the trace's spans as pairs of "ran on the follower" and the span's name."""
            return {
                (node == str(follower), name.rpartition("/")[2])
                for trace_id, node, name in collector.spans
                if trace_id == agent_trace_id
            }

        until(
            lambda: (
                steps()
                >= {
                    (True, "PreExec"),
                    (True, "forward"),
                    (False, "propose"),
                    (False, "commit"),
                    (False, "apply"),
                }
            )
        )


def test_verdicts_do_not_wait_for_the_collector(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    def memory_growth(**headers: str) -> int:
        """Checks that 2,000 calls are allowed, and returns the node's memory growth in MiB."""
        status = Path(f"/proc/{cluster.nodes[0].pid}/status")
        before = status.read_text()
        with background_load(cluster, **headers) as calls:
            until(lambda: len(calls) > 2_000, 120)
        assert {call.verdict for call in calls} == {"ALLOW"}
        first_mib, last_mib = (
            int(kib) >> 10 for kib in re.findall(r"VmRSS:\s+(\d+)", before + status.read_text())
        )
        return last_mib - first_mib

    # With a timeout of an hour, a call that waited for a stalled export would not finish.
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "3600000")
    with Cluster(collector.settings) as cluster:
        # Some memory growth is expected, because the node stores each call.
        allowed_growth = memory_growth() + 16

        assert memory_growth(traceparent="00-x", baggage="k=" + "v" * 12_000) < allowed_growth
        connection = HTTPSConnection(
            cluster.https[0], context=ssl.create_default_context(cafile=cluster.ca)
        )
        # The node may close the connection before the request has been sent.
        with suppress(OSError):
            connection.request("POST", "/v1/calls", headers={"baggage": "k=" + "v" * 65_536})
            assert connection.getresponse().status == 431

        collector.healthy.clear()
        assert memory_growth() < allowed_growth
        # The first stalled export has neither finished nor timed out.
        assert collector.stalled_exports[0].is_active()

        collector.server.stop(0)
        assert memory_growth() < allowed_growth
