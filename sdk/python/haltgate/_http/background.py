"""Finishes an async request that is not streamed, after its caller has stopped waiting.

The provider generates and bills the whole response in any case, and only the response has the usage.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from haltgate._models.call import BACKGROUND_SECONDS, ModelCall


def is_asyncio() -> bool:
    """Returns whether the caller runs on asyncio."""
    try:
        return asyncio.current_task() is not None
    except RuntimeError:
        return False


class BackgroundRequest:
    """Runs a request in a separate task, which can outlive the caller."""

    def __init__(self, call: ModelCall) -> None:
        self._call, self._loop = call, asyncio.get_running_loop()
        self._error: asyncio.Future[Exception] = self._loop.create_future()
        self.has_caller = True

    async def run(self, request: Any, attempts: Coroutine[Any, Any, Any]) -> Any:
        """Returns the result of `attempts`, which sends the `Outgoing` request."""
        is_unsent = request.track_progress(self._fail)
        self._task = task = self._loop.create_task(attempts)
        try:
            await asyncio.wait([task, self._error], return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                raise self._error.result()
        except BaseException:
            self._detach(is_unsent())
            raise
        return task.result()

    async def run_for_adapter(self, attempt: Coroutine[Any, Any, Any]) -> Any:
        """Awaits `attempt`. A cancellation reaches it only if the HTTP layer has taken its call."""
        self._task = task = self._loop.create_task(attempt)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            if self._call._is_counting:
                self._detach(is_unsent=False)
            elif task.cancel():
                await asyncio.wait([task])
            raise

    def cut(self, reason: str = "") -> None:
        """Stops the request from any thread, and reports it."""
        if self._call._pid == os.getpid():
            self._call._abandon()
            # The loop may be closed.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._task.cancel)

    def _fail(self, error: Exception) -> None:
        if not self._error.done():
            self._error.set_result(error)

    def _detach(self, is_unsent: bool) -> None:
        self.has_caller = False
        if self._loop.is_closed():
            return self.cut()
        # Closing the loop discards the timer, which also cuts the request.
        timer = self._loop.call_later(BACKGROUND_SECONDS, self.cut)
        self._finalizer = weakref.finalize(timer, self.cut)
        self._task.add_done_callback(self._finish)
        if is_unsent and self._task.cancel():
            self._call.not_started()
        if is_unsent:
            self.cut()
        else:
            self._call._continue_in_background(self)

    def _finish(self, task: asyncio.Task[Any]) -> None:
        if registration := self._finalizer.detach():
            timer, *_ = registration
            timer.cancel()
        self._call._abandon(None if task.cancelled() else task.exception())
