"""The authorization logic that all framework adapters share.

An adapter connects an agent framework to Haltgate. It uses `Authorizer` to request a verdict before
each tool runs, and to report the outcome afterward. A session is one run of an agent. A session is
halted when an operator engages the kill switch for it, and its running tools should then stop.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Any

from haltgate._client_logic import Money, Wait
from haltgate.aio import AsyncCall, AsyncSession
from haltgate.client import Call, Session
from haltgate.verdict import Denied

AnySession = Session | AsyncSession
"""A session of either client. An agent that is run synchronously needs a `Session`."""

AnyCall = Call | AsyncCall

Estimate = Money | Callable[[str, Mapping[str, Any]], Money | None]
"""The expected cost of every call, or a function that computes it from the tool and arguments."""

# How often a running async tool checks for a halt, in seconds.
_HALT_POLL_INTERVAL = 0.25


class Authorizer:
    """Authorizes each execution of a tool under a new call ID.

    Every execution needs its own ALLOW, so the framework's tool call ID is unsuitable: frameworks
    reuse it after a retry, a pause or a crash, and some models give all their calls the same ID.
    Approvals are matched by tool and arguments instead (`follow_approval`).

    Denials are returned and not raised, because adapters pass them to the model as tool results.
    """

    def __init__(self, session: AnySession, estimate: Estimate | None, wait: Wait | None) -> None:
        self._session, self._estimate, self._wait = session, estimate, wait

    def begin(self, tool: str, params: Mapping[str, Any]) -> Call | Denied:
        """Returns an allowed call, which the caller must pass to `finish`, or the denial."""
        try:
            call = self._new_call(tool, params)
            if isinstance(call, AsyncCall):
                raise TypeError(
                    f"{tool} did not run: a synchronous agent needs a session from Haltgate, "
                    "not from AsyncHaltgate"
                )
            return call._begin()
        except Denied as denied:
            return denied

    async def begin_async(self, tool: str, params: Mapping[str, Any]) -> AnyCall | Denied:
        """Works like `begin` with either kind of session. A `Session` waits on a worker thread."""
        try:
            call = self._new_call(tool, params)
            return await (call._begin() if isinstance(call, AsyncCall) else _begin_in_thread(call))
        except Denied as denied:
            return denied

    @contextmanager
    def call(self, tool: str, params: Mapping[str, Any]) -> Iterator[Call | Denied]:
        """Yields an allowed call or the denial, and reports an allowed call on exit."""
        call = self.begin(tool, params)
        with nullcontext() if isinstance(call, Denied) else _finishing(call):
            yield call

    @asynccontextmanager
    async def call_async(
        self, tool: str, params: Mapping[str, Any]
    ) -> AsyncIterator[AnyCall | Denied]:
        """Works like `call`, and also cancels the block if the session is halted."""
        call = await self.begin_async(tool, params)
        if isinstance(call, Denied):
            yield call
            return
        with _finishing(call):
            async with _cancel_on_halt(self._session):
                yield call

    def _new_call(self, tool: str, params: Mapping[str, Any]) -> AnyCall:
        price = self._estimate(tool, params) if callable(self._estimate) else self._estimate
        return self._session.call(
            tool, params, estimate=price, wait=self._wait, follow_approval=True
        )


def finish(call: AnyCall, error: BaseException | None = None) -> None:
    """Reports the outcome that `call.done` set, or a failure if `error` is given."""
    call._exit(error)


@contextmanager
def _finishing(call: AnyCall) -> Iterator[None]:
    """Runs the block in the call's span, and reports the outcome on exit."""
    try:
        with call._span.current():
            yield
    except BaseException as error:
        finish(call, error)
        raise
    finish(call)


@asynccontextmanager
async def _cancel_on_halt(session: AnySession) -> AsyncIterator[None]:
    """Cancels the block and raises `Denied` if the session is halted. Requires Python 3.11."""
    if sys.version_info < (3, 11):
        yield
        return
    # The timeout starts without a deadline. To cancel the block, `watch` sets one in the past.
    timeout = asyncio.timeout(None)
    reason = ""

    async def watch() -> None:
        nonlocal reason
        # Sleep first, because `halted` may still show a halt that was just released.
        await asyncio.sleep(_HALT_POLL_INTERVAL)
        while not (halted := session.halted):
            await asyncio.sleep(_HALT_POLL_INTERVAL)
        reason = halted
        timeout.reschedule(0)

    try:
        async with timeout:
            watcher = asyncio.ensure_future(watch())
            try:
                yield
            finally:
                watcher.cancel()
    except TimeoutError as error:
        if not timeout.expired():
            raise
        # A halt can be released, but an aborted session does not resume.
        qualifier = " until the halt is released" if reason.startswith("run_halted") else ""
        message = (
            f"Haltgate stopped this call while it was running ({reason}). It may have partly "
            f"completed. Do not repeat it{qualifier}; tell the user."
        )
        raise Denied(message, reason=reason, model_message=message) from error


async def _begin_in_thread(call: Call) -> Call:
    """Authorizes a synchronous call on a worker thread, so that the event loop is not blocked."""
    future = asyncio.ensure_future(asyncio.to_thread(call._begin))
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError as error:
        # Python unbinds `error` at the end of this block, before the callback runs.
        cancellation = error

        def report_canceled(completed: asyncio.Future[Call]) -> None:
            if not completed.exception():
                finish(call, cancellation)

        # The thread cannot be canceled. If it obtains an ALLOW, that call must still be reported.
        future.add_done_callback(report_canceled)
        raise
