"""Tests the OpenTelemetry spans of tool calls."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from fake_node import FakeNode, problem_response, verdict_response
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from test_session import PENDING, SUCCESSOR

from haltgate import ApprovalPending, AsyncHaltgate, Denied, Session, Unavailable
from haltgate._adapters.authorizer import Authorizer

SECRET = {"password": "hunter2"}


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    # The global provider can be set only once per process, so it is patched instead.
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    yield exporter
    provider.shutdown()


def traceparent(span: ReadableSpan) -> str:
    assert span.context
    return f"00-{span.context.trace_id:032x}-{span.context.span_id:016x}-{span.context.trace_flags:02x}"


def summary(span: ReadableSpan) -> tuple[str, dict[str, Any], str]:
    return span.name, dict(span.attributes or {}), span.status.status_code.name


ALLOWED = {
    "haltgate.verdict": "ALLOW",
    "haltgate.reason": "within_thresholds",
    "haltgate.audit_sequence": "1",
}


def test_call_span_is_the_parent_of_node_and_tool_spans(
    node: FakeNode, session: Session, spans: InMemorySpanExporter
) -> None:
    tracer = trace.get_tracer_provider().get_tracer("agent")
    with tracer.start_as_current_span("agent"):
        with session.call("pay", SECRET):
            tracer.start_span("tool").end()
        tracer.start_span("later").end()
    tool, call, later, agent = spans.get_finished_spans()
    assert summary(call) == ("execute_tool pay", ALLOWED, "UNSET")
    assert node.calls[0].headers["traceparent"] == traceparent(call)
    assert tool.parent == call.context and call.parent == later.parent == agent.context
    assert "hunter2" not in call.to_json()


def test_concurrent_async_calls_have_separate_spans(
    node: FakeNode, spans: InMemorySpanExporter
) -> None:
    async def main() -> None:
        async with (
            AsyncHaltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as client,
            client.session("run-1") as session,
        ):

            async def tool(name: str) -> None:
                async with session.call(name, {}):
                    await asyncio.sleep(0)
                    trace.get_tracer_provider().get_tracer("agent").start_span(f"in {name}").end()

            await asyncio.gather(*(tool(name) for name in "abcd"))

    asyncio.run(main())
    by_name = {span.name: span for span in spans.get_finished_spans()}
    headers = {request.body["tool"]: request.headers["traceparent"] for request in node.calls}
    for name in "abcd":
        call = by_name[f"execute_tool {name}"]
        assert (
            headers[name] == traceparent(call)
            and call.parent is None
            and by_name[f"in {name}"].parent == call.context
        )


def test_adapter_runs_the_tool_in_the_call_span(
    node: FakeNode, session: Session, spans: InMemorySpanExporter
) -> None:
    authorizer = Authorizer(session, None, None)

    async def main() -> None:
        # A synchronous session authorizes the call on a worker thread.
        async with authorizer.call_async("async", {}):
            trace.get_tracer_provider().get_tracer("agent").start_span("tool").end()

    asyncio.run(main())
    with authorizer.call("sync", {}):
        trace.get_tracer_provider().get_tracer("agent").start_span("tool").end()
    first, async_span, second, sync_span = spans.get_finished_spans()
    assert (first.parent, second.parent) == (async_span.context, sync_span.context)
    assert [request.headers["traceparent"] for request in node.calls] == [
        traceparent(async_span),
        traceparent(sync_span),
    ]


def test_failures_are_span_errors_but_denials_are_not(
    node: FakeNode, session: Session, spans: InMemorySpanExporter
) -> None:
    with pytest.raises(ValueError), session.call("a", {}):
        raise ValueError("hunter2")
    with session.call("a", {}) as call:
        call.done(ok=False, error="hunter2")
    with pytest.raises(KeyboardInterrupt), session.call("a", {}):
        raise KeyboardInterrupt
    node.handler = lambda request: verdict_response(request, "DENY")
    with pytest.raises(Denied), session.call("a", {}):
        raise AssertionError("the tool ran")
    node.handler = lambda request: verdict_response(request, "HITL", **PENDING)
    with pytest.raises(ApprovalPending), session.call("a", {}):
        raise AssertionError("the tool ran")
    node.handler = lambda request: problem_response()
    with pytest.raises(Unavailable), session.call("a", {}):
        raise AssertionError("the tool ran")
    finished = spans.get_finished_spans()
    denied = {**ALLOWED, "haltgate.reason": "policy:no"}
    assert [summary(span)[1:] for span in finished] == [
        ({**ALLOWED, "error.type": "ValueError"}, "ERROR"),
        ({**ALLOWED, "error.type": "_OTHER"}, "ERROR"),
        (ALLOWED, "UNSET"),
        ({**denied, "haltgate.verdict": "DENY"}, "UNSET"),
        ({**denied, "haltgate.verdict": "HITL"}, "UNSET"),
        ({"haltgate.reason": "INVALID_REQUEST", "error.type": "Unavailable"}, "ERROR"),
    ]
    assert not any("hunter2" in span.to_json() for span in finished)


def test_gen_ai_attributes_are_added_after_opting_in(
    node: FakeNode, session: Session, spans: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_SEMCONV_STABILITY_OPT_IN", "http,gen_ai_latest_experimental")
    # The first response says that an approver edited the call, so the client sends a replacement
    # with the ID `call_changed`. The span must have that ID.
    node.handler = lambda request: (
        verdict_response(request)
        if len(node.calls) == 2
        else verdict_response(request, "DENY", successor=SUCCESSOR)
    )
    with session.call("pay", {"amount": 500}, id="call_1"):
        pass
    (span,) = spans.get_finished_spans()
    assert summary(span)[1] == ALLOWED | {
        "gen_ai.operation.name": "execute_tool",
        "gen_ai.tool.name": "pay",
        "gen_ai.tool.call.id": "call_changed",
        "gen_ai.conversation.id": "ses_1",
    }


def test_caller_span_stays_current_without_a_provider(node: FakeNode, session: Session) -> None:
    caller = TracerProvider().get_tracer("agent").start_span("agent")
    with trace.use_span(caller), session.call("pay", {}):
        assert trace.get_current_span() is caller
    assert isinstance(caller, ReadableSpan) and node.calls[0].headers["traceparent"] == traceparent(
        caller
    )


def test_sdk_does_not_import_opentelemetry() -> None:
    code = "import sys, haltgate.aio; print([name for name in sys.modules if name.startswith('opentelemetry')])"
    assert (
        subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, check=True
        ).stdout
        == "[]\n"
    )
