"""Meters the requests of lm15, which has its own HTTP client. DSPy contains a copy of it."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from typing import Any

from haltgate._http import exchange
from haltgate._http.exchange import FIELD_MASK, Metering, Stream, without_length
from haltgate._tags import TAGS_HEADER

_OnTimeout = Callable[[Exception], None]
_on_timeout: ContextVar[_OnTimeout | None] = ContextVar("haltgate_lm15_timeout", default=None)


def send(metering: Metering, original: Callable[..., Any], transport: Any, request: Any) -> Any:
    """Replaces `StdlibTransport.stream`, which is `original`."""
    return exchange.send(_Request(original, transport, request), metering)


def send_async(
    metering: Metering, original: Callable[..., Any], transport: Any, request: Any
) -> Any:
    """Replaces `StdlibAsyncTransport._do_stream`, which is `original`."""
    return exchange.send_async(_AsyncRequest(original, transport, request), metering)


async def wait_for(original: Any, error: Any, step: Any, timeout: Any, **options: Any) -> Any:
    """Replaces lm15's `wait_for`, to keep reading after the caller's timeout."""
    import asyncio

    if not (timeout and (fail := _on_timeout.get()) and getattr(step, "__name__", "") == "read"):
        return await original(step, timeout, **options)
    timer = asyncio.get_running_loop().call_later(timeout, fail, error("read timed out"))
    try:
        return await step
    finally:
        timer.cancel()


class _Request:
    can_sign = False

    def __init__(self, original: Callable[..., Any], transport: Any, request: Any) -> None:
        self._original, self._transport, self._request = original, transport, request
        self.method, self.url = request.method, request.url
        self.headers: Any = {name.lower(): value for name, value in request.headers}

    def proxy(self) -> str | None:
        transport, module = self._transport, sys.modules[self._original.__module__]
        route = module.proxy_route_for(
            module.parse_url(self.url), proxy=transport._proxy, trust_env=transport._trust_env
        )
        return route and f"http://{route.host}:{route.port}"

    def read(self) -> Any:
        return self._request.body

    def forward(self) -> Any:
        request = self._request
        if TAGS_HEADER in self.headers:
            request = dataclasses.replace(request, headers=list(self.headers.items()))
        return self._original(self._transport, request)

    def send(self, body: bytes) -> Any:
        return _Response(self._send(body))

    def _send(self, body: bytes) -> Any:
        headers = list(without_length(dict(self.headers), FIELD_MASK).items())
        request = dataclasses.replace(self._request, body=body, headers=headers)
        return self._original(self._transport, request)


class _AsyncRequest(_Request):
    _on_timeout: _OnTimeout | None = None

    async def read(self) -> Any:
        return self._request.body

    def track_progress(self, on_timeout: _OnTimeout) -> Callable[[], bool]:
        """lm15 does not show how far a request has progressed."""
        self._on_timeout = on_timeout
        return lambda: False

    async def send(self, body: bytes) -> Any:
        # No reset is needed, because a `BackgroundRequest` has its own task.
        _on_timeout.set(self._on_timeout)
        return _AsyncResponse(await self._send(body))


class _Response:
    def __init__(self, response: Any) -> None:
        self.original, self.status = response, response.status
        self.content_type = response.header("content-type") or ""

    def chunks(self) -> Any:
        return self.original

    def close(self) -> Any:
        return self.original.close()

    def socket(self) -> None:
        """lm15 does not expose its sockets."""

    def with_body(self, body: bytes | Stream) -> Any:
        def release(is_consumed: bool) -> Any:
            if isinstance(body, Stream):
                body.abandon()
            return self.close()

        names = "status", "reason", "headers", "http_version"
        head = {name: getattr(self.original, name) for name in names}
        chunks = self._once(body) if isinstance(body, bytes) else body
        return type(self.original)(**head, chunks=chunks, release=release)

    def _once(self, body: bytes) -> Any:
        return iter([body])


class _AsyncResponse(_Response):
    def close(self) -> Any:
        return self.original.aclose()

    async def _once(self, body: bytes) -> AsyncIterator[bytes]:
        yield body
