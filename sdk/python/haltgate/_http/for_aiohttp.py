"""Meters the requests of aiohttp, as the innermost middleware of each request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import aiohttp  # pyright: ignore[reportMissingImports]

from haltgate._http import exchange
from haltgate._http.exchange import FIELD_MASK, Metering, Stream, Target
from haltgate._models.request import not_metered


async def request(
    metering: Metering,
    original: Callable[..., Any],
    session: Any,
    method: str,
    str_or_url: Any,
    **options: Any,
) -> Any:
    """Replaces `ClientSession._request`, which is `original`."""

    async def meter(request: Any, handler: Callable[[Any], Any]) -> Any:
        return await exchange.send_async(_Request(request, handler), metering)

    if hasattr(session, "_middlewares"):
        own = options.get("middlewares")
        options["middlewares"] = (*((session._middlewares if own is None else own) or ()), meter)
    else:
        url, proxy = session._build_url(str_or_url), options.get("proxy")
        head = SimpleNamespace(method=method.upper(), url=url, headers={}, proxy=proxy)
        if Target(_Request(head, original), metering).is_metered():
            raise not_metered("a request with a version of aiohttp before 3.12")
    return await original(session, method, str_or_url, **options)


class _Request:
    can_sign = False
    _on_timeout: Callable[[Exception], None] | None = None

    def __init__(self, request: Any, handler: Callable[[Any], Any]) -> None:
        self._request, self._handler = request, handler
        self.method, self.url, self.headers = request.method, str(request.url), request.headers

    def proxy(self) -> str | None:
        return str(self._request.proxy or "")

    async def read(self) -> Any:
        return await self._request.body.as_bytes() if self._request.body else b""

    def forward(self) -> Any:
        return self._handler(self._request)

    def track_progress(self, on_timeout: Callable[[Exception], None]) -> Callable[[], bool]:
        self._on_timeout = on_timeout
        # aiohttp creates the response as soon as it starts to write the request.
        return lambda: getattr(self._request, "response", True) is None

    async def send(self, body: bytes) -> _Response:
        self._request.headers.popall(FIELD_MASK, None)
        # A session can leave decompression to its caller, as those of Azure's SDK do.
        self._request.headers["Accept-Encoding"] = "identity"
        await self._request.update_body(body)
        if self._on_timeout:
            return _Response(await self._forward_past_timeouts(self._on_timeout))
        return _Response(await self.forward())

    async def _forward_past_timeouts(self, on_timeout: Callable[[Exception], None]) -> Any:
        """Sends the request so that its timeouts reach the caller, and leave the connection open."""
        request, send = self._request, self._request.send
        error = aiohttp.SocketTimeoutError("Timeout on reading data from socket")

        def send_on(connection: Any) -> Any:
            connection.protocol._on_read_timeout = lambda: on_timeout(error)
            cleanup.callback(delattr, connection.protocol, "_on_read_timeout")
            return send(connection)

        with ExitStack() as cleanup:
            # The total timeout still cancels the caller's task.
            request.send, request._timer = send_on, aiohttp.helpers.TimerNoop()
            cleanup.callback(delattr, request, "send")
            response = await self.forward()
            if "json" in response.content_type and response.connection:
                response.connection.add_callback(cleanup.pop_all().close)
        if response.connection and not response.content.is_eof():
            response.connection.protocol.start_timeout()
        # The caller reads a stream of events later, when only this timer enforces the timeout.
        if "json" in response.content_type and hasattr(response.content, "_timer"):
            response.content._timer = request._timer
        return response


class _Response:
    def __init__(self, response: Any) -> None:
        self.original, self._content, self.status = response, response.content, response.status
        self.content_type = response.headers.get("content-type", "")

    def chunks(self) -> Any:
        return self._content.iter_any()

    async def close(self) -> None:
        self.original.close()

    def socket(self) -> Any:
        return self.original.connection.transport.get_extra_info("socket")

    def with_body(self, body: bytes | Stream) -> Any:
        self.original.content = _Body(self._content, body)
        return self.original


class _NoFlowControl:
    """Stands for the connection of a `_Body`, which is only read on demand."""

    _reading_paused = False

    def pause_reading(self, **_: object) -> None:
        pass

    resume_reading = pause_reading


class _Body(aiohttp.StreamReader):
    def __init__(self, content: Any, body: Any) -> None:
        protocol: Any = _NoFlowControl()
        limit = content.get_read_buffer_limits()[0] if hasattr(content, "_low_water") else 1 << 16
        super().__init__(protocol, limit, loop=asyncio.get_running_loop())
        self._content, self._body = content, body
        if isinstance(body, bytes):
            self.feed_data(body)
            self.feed_eof()
        else:
            self._events = aiter(body)

    async def _wait(self, func_name: str) -> None:
        try:
            self.feed_data(await anext(self._events))
        except StopAsyncIteration:
            self.feed_eof()
        except BaseException as error:
            # The events cannot be resumed, so a further read must not look like their end.
            is_error = isinstance(error, Exception)
            self.set_exception(error if is_error else aiohttp.ClientPayloadError("read canceled"))
            raise

    def set_exception(self, exc: BaseException, *args: Any, **kwargs: Any) -> None:
        """Ends the stream. Closing or releasing the response also calls this method."""
        super().set_exception(exc, *args, **kwargs)
        if isinstance(self._body, Stream):
            self._body.abandon()
            self._content.set_exception(exc, *args, **kwargs)
