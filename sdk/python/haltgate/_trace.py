"""Optional OpenTelemetry spans for tool calls.

This module never imports OpenTelemetry. It uses the API only if the application has imported it,
so applications without tracing need no extra dependency and no extra startup time.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from haltgate.verdict import Denied, Unavailable, Verdict


def traceparent() -> str:
    """Returns the W3C `traceparent` header for the current span, or `""` if there is none."""
    trace = _trace_api()
    context = trace and trace.get_current_span().get_span_context()
    if not context or not context.is_valid:
        return ""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


class Span:
    """The `execute_tool TOOL` span, which covers a call's authorization and its execution.

    The span never contains the call's arguments, or error messages, which could include them.
    """

    def __init__(self, tool: str, call_id: str) -> None:
        self._trace = _trace_api()
        self._span: Any = None
        if not self._trace:
            return
        provider = self._trace.get_tracer_provider()
        # If the application has not set a provider, a new span would only hide the caller's span.
        if not isinstance(provider, self._trace.ProxyTracerProvider):
            # Samplers see only the attributes that are set when the span starts.
            attributes = _gen_ai_attributes(
                {"operation.name": "execute_tool", "tool.name": tool, "tool.call.id": call_id}
            )
            self._span = provider.get_tracer("haltgate").start_span(
                f"execute_tool {tool}", attributes=attributes
            )

    def current(self) -> AbstractContextManager[object]:
        """Returns a context manager that makes this span the current span."""
        if not self._span:
            return nullcontext()
        current: AbstractContextManager[object] = self._trace.use_span(
            self._span, record_exception=False, set_status_on_exception=False
        )
        return current

    @contextmanager
    def authorizing(self) -> Iterator[None]:
        """Makes this span current during authorization, and ends it if the call may not run.

        A denial does not mark the span as an error, but `Unavailable` does.
        """
        try:
            with self.current():
                yield
        except BaseException as error:
            if self._span and isinstance(error, Unavailable):
                self._span.set_attribute("haltgate.reason", error.reason)
            is_denial = isinstance(error, Denied) and not isinstance(error, Unavailable)
            self.end(None if is_denial else error)
            raise

    def record_verdict(self, call_id: str, verdict: Verdict) -> None:
        if self._span:
            fields = {
                "verdict": verdict.verdict,
                "reason": verdict.reason,
                "audit_sequence": verdict.audit_sequence,
            }
            self._span.set_attributes(
                {f"haltgate.{name}": value for name, value in fields.items() if value is not None}
            )
            self._span.set_attributes(
                _gen_ai_attributes({"tool.call.id": call_id, "conversation.id": verdict.session})
            )

    def end(self, error: BaseException | None = None, ok: bool = True) -> None:
        if not self._span:
            return
        # Cancellation raises a BaseException that is not an Exception, and is not a failure.
        if isinstance(error, Exception) or error is None and not ok:
            self._span.set_attribute("error.type", type(error).__qualname__ if error else "_OTHER")
            self._span.set_status(self._trace.Status(self._trace.StatusCode.ERROR))
        self._span.end()


def _trace_api() -> Any:
    """Returns `opentelemetry.trace` if the application has finished importing it, else `None`."""
    trace = sys.modules.get("opentelemetry.trace")
    return trace if hasattr(trace, "use_span") else None


def _gen_ai_attributes(attributes: dict[str, str]) -> dict[str, str]:
    """Adds the `gen_ai.` prefix. These conventions are experimental, so they require an opt-in."""
    if "gen_ai_latest_experimental" not in os.environ.get("OTEL_SEMCONV_STABILITY_OPT_IN", ""):
        return {}
    return {f"gen_ai.{name}": value for name, value in attributes.items()}
