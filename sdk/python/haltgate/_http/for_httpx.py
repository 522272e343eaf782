"""Meters the requests of `httpx` and of its successor `httpx2`.

The providers' SDKs check the types of what they are given. This package depends on neither library,
so the classes here are combined at run time with those of the library that a client uses.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from time import monotonic
from typing import Any, cast

from haltgate._http import exchange
from haltgate._http.exchange import (
    FIELD_MASK,
    AsyncStream,
    Metering,
    Stream,
    SyncStream,
    without_length,
)
from haltgate._models.run_proxy import https_proxy
from haltgate.verdict import Denied


class WrappedDenial(BaseException):
    """Carries a denial through an SDK that would retry it or report it as a connection error."""

    def __init__(self, denial: Denied) -> None:
        self.denial = denial


@contextmanager
def wrapping_denials(is_needed: bool) -> Iterator[None]:
    try:
        yield
    except Denied as denial:
        if is_needed:
            raise WrappedDenial(denial) from None
        raise


@contextmanager
def unwrapping_denials() -> Iterator[None]:
    """Raises the denial inside a `WrappedDenial` from the block."""
    try:
        yield
    except WrappedDenial as wrapped:
        raise wrapped.denial from wrapped.denial.__cause__


def send(
    metering: Metering, original: Callable[..., Any], client: Any, request: Any, **options: Any
) -> Any:
    """Replaces `Client.send`, which is `original`."""
    response = exchange.send(_Request(original, client, request, options), metering)
    if not options.get("stream"):
        response.read()
    return response


async def send_async(
    metering: Metering, original: Callable[..., Any], client: Any, request: Any, **options: Any
) -> Any:
    """Replaces `AsyncClient.send`, which is `original`."""
    response = await exchange.send_async(
        _AsyncRequest(original, client, request, options), metering
    )
    if not options.get("stream"):
        await response.aread()
    return response


def send_hop(metering: Metering, original: Callable[..., Any], client: Any, request: Any) -> Any:
    """Replaces `_send_single_request`, because any URL can redirect a request to a provider."""
    if exchange._sending.get():
        return original(client, request)
    metered = send if _base_class(client).__name__ == "Client" else send_async
    return metered(metering, lambda *args, stream: original(*args), client, request, stream=True)


def metered_client(inner: Any, metering: Metering, wraps_denials: bool) -> Any:
    """Returns a client that meters its requests, and sends them through `inner`.

    If `wraps_denials` is set, it raises `WrappedDenial` instead of `Denied`.
    """
    inner = inner._inner if isinstance(inner, _Client) else inner
    base = _base_class(inner)
    mixin = _SyncClient if base.__name__ == "Client" else _AsyncClient
    return _combine(mixin, base)(inner, metering, wraps_denials)


def _base_class(client: object) -> type:
    for base in type(client).__mro__:
        library = base.__module__.partition(".")[0]
        if library in ("httpx", "httpx2") and base.__name__ in ("Client", "AsyncClient"):
            return base
    raise TypeError(f"cannot meter a client that sends its requests with {type(client).__name__}")


@functools.cache
def _combine(mixin: type, base: type) -> Any:
    return type(f"Metered{base.__name__}", (mixin, base), {})


class _Client:
    """A client whose settings and connections are those of `_inner`."""

    def __init__(self, inner: Any, metering: Metering, wraps_denials: bool) -> None:
        self._inner, self._metering, self._wraps_denials = inner, metering, wraps_denials

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def build_request(self, *args: Any, **kwargs: Any) -> Any:
        return self._inner.build_request(*args, **kwargs)

    def _send_inner(self, inner: Any, request: Any, **options: Any) -> Any:
        return inner.send(request, **options)


class _SyncClient(_Client):
    def send(self, request: Any, **options: Any) -> Any:
        with wrapping_denials(self._wraps_denials):
            return send(self._metering, self._send_inner, self._inner, request, **options)

    def close(self) -> None:
        """Leaves the connections open, because they belong to the original client."""


class _AsyncClient(_Client):
    async def send(self, request: Any, **options: Any) -> Any:
        with wrapping_denials(self._wraps_denials):
            return await send_async(
                self._metering, self._send_inner, self._inner, request, **options
            )

    async def aclose(self) -> None:
        """Leaves the connections open, because they belong to the original client."""


class _Request:
    can_sign = False

    def __init__(
        self, original: Callable[..., Any], client: Any, request: Any, options: dict[str, Any]
    ) -> None:
        self._send = functools.partial(original, client, **options)
        self._client, self._request, self._is_streamed = (
            client,
            request,
            bool(options.get("stream")),
        )
        self.method, self.url, self.headers = request.method, str(request.url), request.headers

    def proxy(self) -> str | None:
        transport = self._client._transport_for_url(self._request.url)
        if not hasattr(transport, "_pool"):
            return https_proxy()
        url = getattr(transport._pool, "_proxy_url", None)
        return url and f"http://{url.host.decode()}:{url.port}"

    def read(self) -> Any:
        return self._request.read()

    def forward(self) -> Any:
        return self._send(self._request)

    def send(self, body: bytes) -> Any:
        start = monotonic()
        response = self._send(self._with_body(body), stream=True)
        return _Response(self._httpx, response, start, self._is_streamed)

    @property
    def _httpx(self) -> Any:
        return sys.modules[_base_class(self._client).__module__.partition(".")[0]]

    def _with_body(self, body: bytes) -> Any:
        headers = without_length(self._request.headers.copy(), "transfer-encoding", FIELD_MASK)
        copy = self._httpx.Request(self.method, self._request.url, headers=headers, content=body)
        # An SDK can still change the timeouts in this dictionary after the response has started.
        copy.extensions = self._request.extensions
        return copy


class _AsyncRequest(_Request):
    _trace: _Trace | None = None

    def read(self) -> Any:
        return self._request.aread()

    def track_progress(self, on_timeout: Callable[[Exception], None]) -> Callable[[], bool]:
        transport = self._client._transport_for_url(self._request.url)
        if type(transport) is not self._httpx.AsyncHTTPTransport:
            return lambda: False
        error = self._httpx.ReadTimeout("", request=self._request)
        self._trace = trace = _Trace(self._request.extensions, lambda: on_timeout(error))
        return lambda: not trace.is_sent

    async def send(self, body: bytes) -> Any:
        start, request = monotonic(), self._with_body(body)
        if self._trace:
            request.extensions = self._trace.extensions
        response = await self._send(request, stream=True)
        request.extensions = self._request.extensions
        incoming = _AsyncResponse(self._httpx, response, start, self._is_streamed)
        # The caller reads a stream of events later, when only httpcore can enforce the timeout.
        incoming.trace = self._trace if "json" in incoming.content_type else None
        return incoming


class _Trace:
    """Follows httpcore's events, and takes over its read timeout."""

    def __init__(self, extensions: dict[str, Any], time_out: Callable[[], None]) -> None:
        self._own_trace, self._time_out = extensions.get("trace"), time_out
        self._timeouts = dict(extensions.get("timeout", {}))
        self._seconds = self._timeouts.get("read")
        self._timer: Any = None
        self.extensions = {**extensions, "timeout": self._timeouts, "trace": self._on_event}
        self.is_sent = self._is_body_timed = False

    async def timed(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        self._is_body_timed = True
        async for chunk in chunks:
            self._reset_timer(bool(self._timer))
            yield chunk

    def _reset_timer(self, is_waiting: bool) -> None:
        import asyncio

        if self._timer:
            self._timer.cancel()
            self._timer, self._timeouts["read"] = None, self._seconds
        if is_waiting and self._seconds is not None:
            self._timer = asyncio.get_running_loop().call_later(self._seconds, self._time_out)
            self._timeouts["read"] = None

    async def _on_event(self, name: str, info: dict[str, Any]) -> None:
        is_head = name.endswith("_headers.started") and info["request"].method != b"CONNECT"
        is_body = name.endswith("_body.started") and self._is_body_timed
        self.is_sent |= is_head
        self._is_body_timed &= not is_head
        # HTTP/2 can receive settings in the middle of a wait.
        if "receive_response" in name:
            self._reset_timer(is_head or is_body)
        if self._own_trace:
            await self._own_trace(name, info)


class _Response:
    def __init__(self, httpx: Any, response: Any, start: float, is_streamed: bool) -> None:
        # A caller that streams can use `iter_raw`, which needs a response that is still unread.
        self._is_streamed = is_streamed
        self._httpx, self.original, self._start = httpx, response, start
        self.status = response.status_code
        self.content_type = response.headers.get("content-type", "")

    def chunks(self) -> Any:
        return self.original.iter_bytes()

    def close(self) -> Any:
        return self.original.close()

    def socket(self) -> Any:
        # An HTTP/2 connection also carries other requests, and a closed response has given its
        # connection back to the pool.
        if not self.original.is_closed and self.original.http_version == "HTTP/1.1":
            return self.original.extensions["network_stream"].get_extra_info("socket")

    def with_body(self, body: bytes | Stream) -> Any:
        original = self.original
        if isinstance(body, bytes) and not self._is_streamed:
            original._content = body
            return original
        response = self._httpx.Response(
            original.status_code,
            headers=without_length(original.headers.copy()),
            stream=self._httpx.ByteStream(body) if isinstance(body, bytes) else self._stream(body),
            request=original.request,
            extensions=original.extensions,
            history=original.history,
        )
        response.elapsed = timedelta(seconds=monotonic() - self._start)
        return response

    def _stream(self, events: Stream) -> Any:
        return _combine(_Body, self._httpx.SyncByteStream)(events, self)


class _AsyncResponse(_Response):
    trace: _Trace | None = None

    def chunks(self) -> Any:
        chunks = self.original.aiter_bytes()
        return self.trace.timed(chunks) if self.trace else chunks

    def close(self) -> Any:
        return self.original.aclose()

    def _stream(self, events: Stream) -> Any:
        return _combine(_Body, self._httpx.AsyncByteStream)(events, self)


class _Body:
    def __init__(self, events: Stream, response: _Response) -> None:
        self._events, self._response = events, response

    def __iter__(self) -> Iterator[bytes]:
        return cast(SyncStream, self._events).__iter__()

    def __aiter__(self) -> AsyncIterator[bytes]:
        return cast(AsyncStream, self._events).__aiter__()

    def close(self) -> None:
        self._events.abandon()
        self._response.close()

    async def aclose(self) -> None:
        self._events.abandon()
        await self._response.close()
