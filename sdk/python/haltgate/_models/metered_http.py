"""An HTTP client that meters each request of a provider's SDK as a model call.

Every method of the three SDKs, and every retry, ends in the `send` method of an httpx client, so
metering there covers them all. The SDKs use either `httpx` or its successor `httpx2`, and check
the types of what they are given. This package depends on neither, so the classes here are combined
at run time with the base classes of whichever library the application's client uses.
"""

from __future__ import annotations

import functools
import os
import re
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from time import monotonic
from typing import Any, Protocol

from haltgate._models.apis import ModelRequest, ResponseMeter, check_query, find_api, is_free
from haltgate._models.call import (
    DEFAULT_OUTPUT_TOKENS,
    FALLBACK_OUTPUT_TOKENS,
    LIMIT_ERROR,
    ModelCall,
    OpenStreams,
    stopped_error,
)
from haltgate.verdict import Denied

_END_OF_EVENT = re.compile(rb"\r\n\r\n|\n\n|\r\r")
# A longer event is passed on without being read. The largest real ones contain images.
_MAX_EVENT_BYTES = 64 << 20
# After these httpx errors, the provider has not received the request.
_UNSENT_ERRORS = (
    "ConnectError",
    "ConnectTimeout",
    "PoolTimeout",
    "ProxyError",
    "UnsupportedProtocol",
    "LocalProtocolError",
)


class MeteringSession(Protocol):
    """The parts of a session that metering needs."""

    _open_streams: OpenStreams

    @property
    def halted(self) -> str | None: ...

    def model_call(self, model: str, *, input_tokens: int, subagent: str | None) -> ModelCall: ...


class WrappedDenial(BaseException):
    """Carries a denial through an SDK that would retry it or report it as a connection error."""

    def __init__(self, denial: Denied) -> None:
        self.denial = denial


def metered_client(
    inner: Any, session: MeteringSession, subagent: str | None, wraps_denials: bool
) -> Any:
    """Returns an httpx client that sends its requests through `inner`.

    If `wraps_denials` is set, it raises `WrappedDenial` instead of `Denied`.
    """
    inner = inner._inner if isinstance(inner, _Client) else inner
    for base in type(inner).__mro__:
        library = base.__module__.partition(".")[0]
        if library in ("httpx", "httpx2") and base.__name__ in ("Client", "AsyncClient"):
            mixin = _SyncClient if base.__name__ == "Client" else _AsyncClient
            return _combine(mixin, base)(
                inner, sys.modules[library], session, subagent, wraps_denials
            )
    raise TypeError(f"cannot meter a client that sends its requests with {type(inner).__name__}")


def is_metered(client: object) -> bool:
    return isinstance(client, _Client)


@functools.cache
def _combine(mixin: type, base: type) -> Any:
    return type(f"Metered{base.__name__}", (mixin, base), {})


class _Client:
    """The state that both clients share. All settings and connections are those of `_inner`."""

    def __init__(
        self,
        inner: Any,
        httpx: Any,
        session: MeteringSession,
        subagent: str | None,
        wraps_denials: bool,
    ) -> None:
        self._inner, self._httpx = inner, httpx
        self._session, self._subagent, self._wraps_denials = session, subagent, wraps_denials

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def build_request(self, *args: Any, **kwargs: Any) -> Any:
        return self._inner.build_request(*args, **kwargs)

    @contextmanager
    def _wrapping_denials(self) -> Iterator[None]:
        try:
            yield
        except Denied as denial:
            if self._wraps_denials:
                raise WrappedDenial(denial) from None
            raise

    def _find_api(self, request: Any) -> str | None:
        """Returns the API of a request that must be metered here, or raises `Denied`."""
        # Google's SDK sends the contents of a file to a URL that the provider chooses.
        if is_free(request.method, request.url.path) or "x-goog-upload-command" in request.headers:
            return None
        proxy = os.environ.get("HALTGATE_PROXY_URL", "").rstrip("/")
        if not (proxy and str(request.url).startswith(f"{proxy}/")):
            return find_api(request.method, request.url.path)
        # The proxy meters this request, but it does not know this session.
        if reason := self._session.halted:
            raise stopped_error(reason)
        return None

    def _exchanges(self, api: str, request: Any) -> Iterator[_Exchange]:
        """Yields the first attempt, and then one for a model that rejects the default limit."""
        check_query(api, request.url.params.multi_items())
        parsed = ModelRequest(api, request.url.path, request.content)
        for limit in DEFAULT_OUTPUT_TOKENS, FALLBACK_OUTPUT_TOKENS:
            options = parsed.model_call_options(limit)
            call = self._session.model_call(parsed.model, subagent=self._subagent, **options)
            may_retry = parsed.max_output_tokens is None and limit != FALLBACK_OUTPUT_TOKENS
            yield _Exchange(self._httpx, self._session, call, parsed, may_retry)


class _SyncClient(_Client):
    def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        with self._wrapping_denials():
            if not (api := self._find_api(request)):
                return self._inner.send(request, stream=stream, **options)
            request.read()
            response = None
            for exchange in self._exchanges(api, request):
                exchange.call.__enter__()
                with exchange.sending():
                    response = self._inner.send(exchange.prepare(request), stream=True, **options)
                    try:
                        exchange.read_status(response)
                        if exchange.is_stream(response):
                            return exchange.stream(response, _SyncStream, "SyncByteStream")
                        exchange.read_body(response, response.read())
                    except BaseException:
                        response.close()
                        raise
                exchange.call.__exit__(None, None, None)
                if not exchange.has_rejected_limit(response):
                    break
            return response

    def close(self) -> None:
        """Leaves the connections open, because they belong to the original client."""


class _AsyncClient(_Client):
    async def send(self, request: Any, *, stream: bool = False, **options: Any) -> Any:
        with self._wrapping_denials():
            if not (api := self._find_api(request)):
                return await self._inner.send(request, stream=stream, **options)
            await request.aread()
            response = None
            for exchange in self._exchanges(api, request):
                await exchange.call.__aenter__()
                with exchange.sending():
                    prepared = exchange.prepare(request)
                    response = await self._inner.send(prepared, stream=True, **options)
                    try:
                        exchange.read_status(response)
                        if exchange.is_stream(response):
                            return exchange.stream(response, _AsyncStream, "AsyncByteStream")
                        exchange.read_body(response, await response.aread())
                    except BaseException:
                        await response.aclose()
                        raise
                await exchange.call.__aexit__(None, None, None)
                if not exchange.has_rejected_limit(response):
                    break
            return response

    async def aclose(self) -> None:
        """Leaves the connections open, because they belong to the original client."""


class _Exchange:
    """One request to the provider and its model call. Its methods perform no I/O."""

    def __init__(
        self,
        httpx: Any,
        session: MeteringSession,
        call: ModelCall,
        request: ModelRequest,
        may_retry: bool,
    ) -> None:
        self.call = call
        self._httpx, self._session, self._request = httpx, session, request
        self._may_retry = may_retry

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Reports the call if the request fails before the application has a response."""
        self._start = monotonic()
        self._meter = ResponseMeter(self._request, self.call.max_output_tokens)
        self.call._current_usage = self._meter.usage
        try:
            yield
        except BaseException as error:
            unsent = tuple(getattr(self._httpx, name) for name in _UNSENT_ERRORS)
            # An event hook of the application can raise `HTTPStatusError`.
            if isinstance(error, (*unsent, self._httpx.HTTPStatusError)):
                self.call.not_started()
            self.call._abandon(error)
            raise

    def prepare(self, request: Any) -> Any:
        """Returns a copy of `request` that asks for no more than the hold covers."""
        content = self._request.content(self.call.max_output_tokens)
        # A field mask could remove the usage from Gemini's response.
        headers = _without(
            request.headers, "content-length", "transfer-encoding", "x-goog-fieldmask"
        )
        prepared = self._httpx.Request(
            request.method, request.url, headers=headers, content=content
        )
        # The SDK can still change the timeouts in this dictionary after the response has started.
        prepared.extensions = request.extensions
        return prepared

    def is_stream(self, response: Any) -> bool:
        is_json = "/json" in response.headers.get("content-type", "")
        return response.is_success and self._request.is_streamed and not is_json

    def read_status(self, response: Any) -> None:
        """Makes the call free if the provider rejected the request, or a proxy has charged it."""
        # Only the response shows that `haltgate run` has intercepted a request. If the run uses a
        # cluster, it charges the same agent and organization as this session.
        shares_cluster = os.environ.get("HALTGATE_PROXY_URL") and os.environ.get("HALTGATE_URL")
        if not response.is_success or (shares_cluster and "x-haltgate-hold" in response.headers):
            self.call.not_started()

    def read_body(self, response: Any, content: bytes) -> None:
        if response.is_success:
            self._meter.read_body(content)

    def has_rejected_limit(self, response: Any) -> bool:
        """Returns whether the provider rejected an output limit that this client added."""
        is_rejected = self._may_retry and response.status_code == 400
        return is_rejected and bool(LIMIT_ERROR.search(response.text))

    def stream(self, response: Any, mixin: type, base: str) -> Any:
        """Returns a copy of a streamed response whose events are metered."""
        stream = _combine(mixin, getattr(self._httpx, base))(response, self.call, self._meter)
        self._session._open_streams.add(stream)
        self.call.raise_if_stopped()
        metered = self._httpx.Response(
            response.status_code,
            # The events are passed on after they have been decompressed.
            headers=_without(response.headers, "content-length", "content-encoding"),
            stream=stream,
            request=response.request,
            extensions=response.extensions,
            history=response.history,
        )
        metered.elapsed = timedelta(seconds=monotonic() - self._start)
        return metered


class _Stream:
    """The body of a streamed response. Its call is reported before its last event is passed on."""

    def __init__(self, response: Any, call: ModelCall, meter: ResponseMeter) -> None:
        self._response, self._call, self._meter = response, call, meter
        self._buffer = bytearray()
        self._cut_reason: str | None = None

    def cut(self, reason: str) -> None:
        """Stops the stream from any thread, even while the application waits for an event."""
        if self._meter.is_complete or self._call._pid != os.getpid():
            return
        self._cut_reason = reason
        # An HTTP/2 connection also carries other requests, and a closed response has given its
        # connection back to the pool. A custom transport may have no socket.
        if not self._response.is_closed and self._response.http_version == "HTTP/1.1":
            with suppress(Exception):
                tcp = self._response.extensions["network_stream"].get_extra_info("socket")
                # The method of a TLS socket would also discard state that the reader is using.
                kind = socket.socket if isinstance(tcp, socket.socket) else type(tcp)
                kind.shutdown(tcp, socket.SHUT_RDWR)
        self._call._abandon()

    def _events(self, chunk: bytes) -> Iterator[bytes]:
        """Yields the events that `chunk` completes, except those that only the meter needs."""
        start = max(0, len(self._buffer) - 3)
        self._buffer += chunk
        while end := _END_OF_EVENT.search(self._buffer, start):
            yield from self._take(end.end())
            start = 0
        if len(self._buffer) > _MAX_EVENT_BYTES:
            yield from self._take(len(self._buffer))

    def _take(self, length: int) -> list[bytes]:
        self._raise_if_cut()
        event = bytes(self._buffer[:length])
        del self._buffer[:length]
        return [event] if event and self._meter.read_event(event) else []

    def _raise_if_cut(self) -> None:
        if self._cut_reason:
            raise stopped_error(self._cut_reason) from None

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Reports a stream that ends early, and replaces the error that a cut causes."""
        try:
            yield
        except BaseException as error:
            self._call._abandon(error)
            if isinstance(error, Exception):
                self._raise_if_cut()
            raise


class _SyncStream(_Stream):
    def __iter__(self) -> Iterator[bytes]:
        with self._reading():
            for chunk in self._response.iter_bytes():
                for event in self._events(chunk):
                    if self._meter.is_complete:
                        self._call.__exit__(None, None, None)
                    yield event
            rest = self._take(len(self._buffer))
            self._call.__exit__(None, None, None)
            yield from rest

    def close(self) -> None:
        # Garbage collection can call this method, so it must not wait for the cluster.
        self._call._abandon()
        self._response.close()


class _AsyncStream(_Stream):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        with self._reading():
            async for chunk in self._response.aiter_bytes():
                for event in self._events(chunk):
                    if self._meter.is_complete:
                        await self._call.__aexit__(None, None, None)
                    yield event
            rest = self._take(len(self._buffer))
            await self._call.__aexit__(None, None, None)
            for event in rest:
                yield event

    async def aclose(self) -> None:
        self._call._abandon()
        await self._response.aclose()


def _without(headers: Any, *names: str) -> Any:
    copy = headers.copy()
    for name in names:
        copy.pop(name, None)
    return copy
