"""Stops a single tool call that an operator or its deadline has aborted."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from haltgate.verdict import Denied

# An abort can overtake the ALLOW of its call, so aborts are remembered, up to this number.
_MAX_REMEMBERED = 1024

CallKey = tuple[str, str]
"""The URL path of a session, and the ID of one of its calls."""


class CallAborted(Denied):
    """Raised by an async tool or a generator that was stopped, so that only that call ends."""


def aborted_error(cause: str | None) -> CallAborted:
    message = (
        f"Haltgate aborted this call while it was running ({cause}). It may have partly completed. "
        "Do not repeat it; tell the user."
    )
    return CallAborted(message, reason="call_aborted", model_message=message)


class Aborts:
    """The aborted calls of a session. The event stream adds to them."""

    def __init__(self) -> None:
        self.reasons: dict[CallKey, str] = {}
        self._listeners: dict[CallKey, Callable[[], object]] = {}

    def add(self, key: CallKey, reason: str) -> None:
        self.reasons[key] = reason
        for oldest in list(self.reasons)[:-_MAX_REMEMBERED]:
            self.reasons.pop(oldest, None)
        self._notify(key)

    def _notify(self, key: CallKey) -> None:
        if listener := self._listeners.pop(key, None):
            # If the event loop is closed, it has no task left to cancel.
            with suppress(RuntimeError):
                listener()

    @contextmanager
    def canceling(self, key: CallKey) -> Iterator[None]:
        """Cancels the block, which runs in a task, and raises `CallAborted` after an abort."""
        # Synchronous agents do not pay for this import.
        import asyncio

        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        is_running, is_canceled = True, False

        def cancel() -> None:
            nonlocal is_canceled
            if is_running and task:
                is_canceled = task.cancel()

        self._listeners[key] = lambda: loop.call_soon_threadsafe(cancel)
        if key in self.reasons:
            self._notify(key)
        try:
            yield
        except asyncio.CancelledError as error:
            # A cancellation from anywhere else must still end the task.
            if not is_canceled or (sys.version_info >= (3, 11) and task and task.cancelling() > 1):
                raise
            raise aborted_error(self.reasons.get(key)) from error
        finally:
            is_running = False
            self._listeners.pop(key, None)
            if sys.version_info >= (3, 11) and is_canceled and task:
                task.uncancel()
