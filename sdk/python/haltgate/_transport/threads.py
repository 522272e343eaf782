"""Blocking work on dedicated threads.

The client never uses the default executor of an event loop. That executor has only a few threads,
and frameworks run synchronous tools on it. A long wait for an approver would stall those tools, and
a slow tool would delay the client's requests.
"""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


async def run_in_thread(
    function: Callable[[], T], discard: Callable[[T], object] | None = None
) -> T:
    """Runs `function` on a new thread and returns its result.

    Canceling the caller does not stop the thread. Its result is then passed to `discard`.
    """
    # Synchronous agents never need asyncio, which is slow to import.
    import asyncio

    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def finish(set_outcome: Callable[[Any], None], outcome: Any) -> None:
        if not future.done():
            set_outcome(outcome)
        elif discard and not isinstance(outcome, Exception):
            discard(outcome)

    def run() -> None:
        arguments: tuple[Any, Any]
        try:
            arguments = future.set_result, function()
        except Exception as error:  # noqa: BLE001 (the caller receives it)
            arguments = future.set_exception, error
        # If the loop is closed, nothing is waiting for the result.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(finish, *arguments)

    context = contextvars.copy_context()
    threading.Thread(target=context.run, args=(run,), name="haltgate-io", daemon=True).start()
    return await future
