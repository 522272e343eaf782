"""The client for asyncio: the names of `haltgate.client`, awaited."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, ParamSpec, TypeVar

from haltgate._core import Attempt, Money, Steps, Wait, closed
from haltgate._http import Credentials, Endpoint, Http, Lost, Path, Reply, Request, check_node
from haltgate._outbox import log
from haltgate._session import BaseCall, BaseSession, Signature
from haltgate.client import Haltgate, environment, run
from haltgate.verdict import Verdict

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Hub = TypeVar("Hub", bound="AsyncHaltgate")


class Stream:
    """A connection of one event loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, http: Http) -> None:
        self._reader, self._writer, self.http = reader, writer, http

    @classmethod
    async def open(cls, endpoint: Endpoint, credentials: Credentials, within: float) -> Stream:
        opening = asyncio.ensure_future(
            asyncio.open_unix_connection(endpoint.socket)
            if endpoint.socket
            else asyncio.open_connection(endpoint.host, endpoint.port, ssl=credentials.tls)
        )
        try:
            # Until Python 3.12 wait_for may swallow a cancellation, and a tool would run that somebody has stopped.
            await asyncio.wait({opening}, timeout=within)
            if not opening.done():
                raise TimeoutError("no connection in time")
        finally:
            opening.cancel()
        reader, writer = opening.result()
        stream = cls(reader, writer, Http(endpoint, credentials.headers))
        try:
            if not endpoint.socket:
                check_node(writer.get_extra_info("peercert"))
        except OSError:
            stream.close()
            raise
        return stream

    async def ask(self, request: Request, within: float) -> Reply:
        end = asyncio.get_running_loop().call_later(within, self.close)
        try:
            self._writer.write(self.http.send(request))
            while not self.http.receive(await self._reader.read(65536)):
                pass
        finally:
            end.cancel()
        return self.http.reply()

    def close(self) -> None:
        self._writer.transport.abort()


class AsyncHaltgate:
    """A cluster as one agent sees it, for any event loop. Reports, heartbeats and events have threads, so that a busy loop
    delays none of them."""

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        api_key: str | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        ca: Path | None = None,
        timeout: float = 1.0,
        journal: Path | None = None,
    ) -> None:
        """As `Haltgate`."""
        self._hub = Haltgate(endpoints, api_key=api_key, cert=cert, key=key, ca=ca, timeout=timeout, journal=journal)
        self._idle: dict[asyncio.AbstractEventLoop, dict[Endpoint, list[Stream]]] = {}

    @classmethod
    def from_env(cls, *, timeout: float = 1.0, journal: Path | None = None) -> AsyncHaltgate:
        """As `Haltgate.from_env`."""
        return cls(**environment(), timeout=timeout, journal=journal)

    def session(
        self,
        key: str | None = None,
        *,
        agent: str | None = None,
        guard: str | None = None,
        framework: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> AsyncSession:
        """One run. Whoever names the same `key` again, on any machine, goes on with the same session."""
        return AsyncSession(self, run(key, agent, guard, framework, metadata))

    async def close(self, within: float = 2.0) -> None:
        """As `Haltgate.close`."""
        for idle in self._streams().values():
            while idle:
                idle.pop().close()
        await asyncio.to_thread(self._hub.close, within)

    async def __aenter__(self: Hub) -> Hub:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _run(self, steps: Steps[T]) -> T:
        with closed(steps):
            try:
                step = next(steps)
                while True:
                    if not isinstance(step, Attempt):
                        await asyncio.sleep(step)
                        step = next(steps)
                        continue
                    try:
                        reply = await self._exchange(step)
                    except Exception as error:
                        step = steps.throw(error)
                    else:
                        step = steps.send(reply)
            except StopIteration as end:
                value: T = end.value
                return value

    async def _exchange(self, attempt: Attempt) -> Reply:
        idle = self._streams().setdefault(attempt.endpoint, [])
        stream = idle.pop() if idle else await Stream.open(attempt.endpoint, self._hub._credentials, attempt.to_connect())
        try:
            reply = await stream.ask(attempt.request, attempt.to_answer())
        except BaseException:
            # Those that waited beside it are most likely lost, too.
            for lost in [stream, *idle]:
                lost.close()
            idle.clear()
            raise
        if stream.http.next():
            idle.append(stream)
        else:
            stream.close()
        return reply

    def _streams(self) -> dict[Endpoint, list[Stream]]:
        """Those that wait for a request of the running loop."""
        loop = asyncio.get_running_loop()
        if loop not in self._idle:
            # What is left of a loop that has ended is closed by being forgotten.
            self._idle = {loop: {}, **{other: idle for other, idle in self._idle.items() if not other.is_closed()}}
        return self._idle[loop]


class AsyncSession(BaseSession):
    """A session whose calls ask first. `report` and `end` only queue what they say, and are not awaited."""

    def __init__(self, client: AsyncHaltgate, run: Mapping[str, Any]) -> None:
        super().__init__(client._hub, run)
        self._run = client._run
        self._telling: set[asyncio.Task[None]] = set()

    async def ask(
        self,
        tool: str,
        params: Mapping[str, Any],
        *,
        id: str | None = None,
        estimate: Money | None = None,
        wait: Wait | None = None,
        tags: Mapping[str, str] | None = None,
        model: str | None = None,
        estimated_tokens: int | None = None,
        dry_run: bool = False,
        follow_approval: bool = False,
    ) -> Verdict:
        """As `Session.ask`."""
        asked = {"tool": tool, "params": dict(params), "tags": tags, "model": model, "estimated_tokens": estimated_tokens}
        flags = {"dry_run": dry_run or None, "follow_approval": follow_approval or None}
        return await self._run(self._ask(id, wait, estimate, **asked, **flags))

    def call(
        self,
        tool: str,
        params: Mapping[str, Any],
        *,
        id: str | None = None,
        estimate: Money | None = None,
        wait: Wait | None = None,
        tags: Mapping[str, str] | None = None,
        model: str | None = None,
        estimated_tokens: int | None = None,
        follow_approval: bool = False,
    ) -> AsyncCall:
        """As `Session.call`, with `async with`."""
        return AsyncCall(self, tool, params, id, estimate, wait, tags, follow_approval, model, estimated_tokens)

    def guard(
        self, tool: str | None = None, *, estimate: Money | Callable[..., Money] | None = None, wait: Wait | None = None
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Awaitable[R]]]:
        """As `Session.guard`, for an async function."""

        def guarded(function: Callable[P, Awaitable[R]]) -> Callable[P, Awaitable[R]]:
            signature = Signature(function, is_awaited=True)

            @functools.wraps(function)
            async def run(*args: P.args, **kwargs: P.kwargs) -> R:
                price = estimate(*args, **kwargs) if callable(estimate) else estimate
                params = signature.params(args, kwargs)
                async with self.call(tool or function.__name__, params, estimate=price, wait=wait) as call:
                    bound = signature.arguments(call.params)
                    result = await function(*bound.args, **bound.kwargs)
                    call.done(result=result)
                    return result

            return run

        return guarded

    def on_halt(self, callback: Callable[[str], object]) -> None:
        """As `Session.on_halt`, but in the event loop that runs now, so it may cancel tasks. It may be async."""
        loop = asyncio.get_running_loop()

        async def tell(reason: str) -> None:
            try:
                answer = callback(reason)
                if inspect.isawaitable(answer):
                    await answer
            except Exception:
                log.exception("a callback of on_halt failed")

        def begin(reason: str) -> None:
            # The loop itself would forget it.
            task = loop.create_task(tell(reason))
            self._telling.add(task)
            task.add_done_callback(self._telling.discard)

        def listener(reason: str) -> None:
            # What it would stop has ended with its loop.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(begin, reason)

        self._listen(listener)

    async def __aenter__(self) -> AsyncSession:
        await self._run(self._open())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._leave()


class AsyncCall(BaseCall):
    """What `AsyncSession.call` gives."""

    _session: AsyncSession

    async def _begin(self) -> AsyncCall:
        await self._session._run(self._enter())
        return self

    async def __aenter__(self) -> AsyncCall:
        await self._begin()
        self._running = self._span.current()
        self._running.__enter__()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._leave(error)
        self._running.__exit__(None, None, None)
