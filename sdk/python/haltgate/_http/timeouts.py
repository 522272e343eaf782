"""Reads the response to a synchronous request that is not streamed, after its client has timed out.

The provider bills that response, and only the response has the usage. The bytes that the library
receives are therefore recorded. After a timeout, the socket is kept open, and a thread parses those
bytes and the rest. The application gets its usual error, and a request that does not time out stays
on the application's thread.
"""

from __future__ import annotations

import atexit
import copy
import io
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any

from haltgate._adapters.interception import assigned, intercept, is_intercepted
from haltgate._models.call import BACKGROUND_SECONDS, ModelCall
from haltgate._models.constants import TIMEOUT_STATUSES
from haltgate._models.response import ResponseMeter
from haltgate._threads import DaemonThread

_current: ContextVar[LateResponse | None] = ContextVar("haltgate_late_response", default=None)


class LateResponse:
    """The response to one attempt, in case the client stops waiting for it."""

    def __init__(self, call: ModelCall) -> None:
        self._call = call
        self._socket: socket.socket | None = None
        self.follow(None, "")

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Keeps the socket of the request that the block sends, if that request times out."""
        # A wrapped client also works without the import hook, so the libraries are patched here.
        for module, cls, method, wrapper in _METHODS:
            owner: Any = getattr(sys.modules.get(module), cls, None)
            if hasattr(owner, method) and not is_intercepted(getattr(owner, method)):
                intercept(owner, method, wrapper)
        with assigned(_current, self):
            yield
        # The library may have repeated the request by itself.
        self._close()

    def follow(self, source: object, library: str) -> None:
        """Starts to record a response from a socket or an HTTP/2 stream."""
        self.source, self._library = source, library
        self.received: list[Any] = []

    def keep(self, tcp: socket.socket, parse: Callable[..., Any]) -> None:
        """Keeps a socket. `parse` gets the recorded parts, and returns status, headers and body."""
        self._close()
        # A closed socket stays usable for as long as it has an open file.
        self._socket, self._file = tcp, tcp.makefile("rb", 0)
        self._parse = partial(parse, self.received)

    def finish(self, meter: ResponseMeter) -> bool:
        """Starts a thread that reports the call, and returns whether it did."""
        if not self._socket:
            return False
        self._call._continue_in_background(self)
        atexit.register(self.cut)
        read = partial(self._read, self._socket, meter)
        try:
            DaemonThread(target=read, name="haltgate-response").start()
        except RuntimeError:
            self._close()
            return False
        return True

    def cut(self, reason: str = "") -> None:
        """Stops the request from any thread, and reports it."""
        if self._call._pid == os.getpid() and (tcp := self._socket):
            self._call._abandon()
            # The method of a TLS socket would also discard state that the reader is using.
            with suppress(OSError):
                socket.socket.shutdown(tcp, socket.SHUT_RDWR)

    def _read(self, tcp: socket.socket, meter: ResponseMeter) -> None:
        timer = threading.Timer(BACKGROUND_SECONDS, self.cut)
        timer.daemon = True
        # After any failure, the call costs its whole output limit.
        with suppress(Exception):
            timer.start()
            tcp.settimeout(None)
            status, headers, read = self._parse()
            if status in TIMEOUT_STATUSES:
                meter.is_complete = True
            elif status >= 300:
                self._call.not_started()
            elif "json" in headers["content-type"]:
                meter.read_body(self._decode(read(), headers.get("content-encoding")))
        timer.cancel()
        self._call._abandon()
        self._close()
        atexit.unregister(self.cut)

    def _decode(self, body: bytes, encoding: str | None) -> Any:
        if not encoding:
            return body
        library, headers = sys.modules[self._library], {"content-encoding": encoding}
        if self._library == "urllib3":
            return library.HTTPResponse(io.BytesIO(body), headers).data
        return library.Response(200, headers=headers, content=body).content

    def _close(self) -> None:
        if tcp := self._socket:
            self._socket = None
            self._file.close()
            tcp.close()


class _Replay(io.RawIOBase):
    """Reads the bytes that have been received, and then the socket."""

    def __init__(self, tcp: socket.socket, received: list[bytes]) -> None:
        self._tcp, self._start = tcp, io.BytesIO(b"".join(received))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._start.readinto(buffer) or self._tcp.recv_into(buffer)


def _parse_http1(tcp: socket.socket, received: list[bytes]) -> Any:
    from http.client import HTTPResponse

    source: Any = SimpleNamespace(makefile=lambda _: io.BufferedReader(_Replay(tcp, received)))
    response = HTTPResponse(source)
    response.begin()
    return response.status, response.headers, response.read


def _parse_http2(connection: Any, stream_id: int, received: list[Any]) -> Any:
    connection._events = {stream_id: received}
    request = SimpleNamespace(extensions={})
    status, pairs = connection._receive_response(request, stream_id)
    headers = {name.decode(): value.decode("latin-1") for name, value in pairs}
    return status, headers, lambda: b"".join(connection._receive_response_body(request, stream_id))


def _record(tcp: socket.socket, read: Callable[..., bytes], *args: Any, **kwargs: Any) -> bytes:
    """Calls `read`, which receives from the socket `tcp`."""
    if not (late := _current.get()) or late.source is not tcp:
        return read(*args, **kwargs)
    try:
        data = read(*args, **kwargs)
    except Exception as error:
        if type(error).__name__ in ("TimeoutError", "ReadTimeout"):
            late.keep(tcp, partial(_parse_http1, tcp))
        raise
    late.received.append(data)
    return data


class _RecordedSocket:
    def __init__(self, tcp: Any) -> None:
        self.tcp, self.recv = tcp, partial(_record, tcp, tcp.recv)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.tcp, name)

    def recv_into(self, buffer: Any) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def shutdown(self, how: int) -> None:
        socket.socket.shutdown(self.tcp, how)


def _follow_socket(owner: object, name: str) -> None:
    tcp = getattr(owner, name, None)
    tcp = tcp.tcp if isinstance(tcp, _RecordedSocket) else tcp
    if (late := _current.get()) and isinstance(tcp, socket.socket):
        late.follow(tcp, "urllib3")
        setattr(owner, name, _RecordedSocket(tcp))


def _begin(original: Callable[..., Any], response: Any) -> Any:
    """Replaces `HTTPResponse.begin`, which `requests`, botocore and `urllib` call."""
    _follow_socket(getattr(response.fp, "raw", None), "_sock")
    return original(response)


def _read_head(
    original: Callable[..., Any], transport: Any, connection: Any, **options: Any
) -> Any:
    """Replaces the method of lm15 that waits for a response."""
    _follow_socket(connection, "sock")
    return original(transport, connection, **options)


def _receive_headers(original: Callable[..., Any], connection: Any, request: Any) -> Any:
    """Replaces the method of httpcore that waits for an HTTP/1.1 response."""
    if (late := _current.get()) and request.method != b"CONNECT":
        late.follow(getattr(connection._network_stream, "_sock", None), _httpx_of(original))
    return original(connection, request)


def _read_stream(original: Callable[..., Any], stream: Any, *args: Any, **kwargs: Any) -> bytes:
    return _record(stream._sock, original, stream, *args, **kwargs)


def _receive_event(
    original: Callable[..., Any], connection: Any, request: Any, stream_id: int
) -> Any:
    """Replaces the method of httpcore that waits for a part of an HTTP/2 response."""
    stream, late = connection._network_stream, _current.get()
    if not late or type(stream).__name__ != "SyncStream":
        return original(connection, request, stream_id)
    if late.source != (connection, stream_id):
        late.follow((connection, stream_id), _httpx_of(original))
    try:
        event = original(connection, request, stream_id)
    except Exception as error:
        # The state of the connection can be taken only if no other thread is using it.
        if type(error).__name__ == "ReadTimeout" and len(connection._events) == 1:
            kept = copy.copy(connection)
            kept._read_exception, kept._read_lock = None, threading.Lock()
            # httpcore now closes the connection, so it gets placeholders to close.
            connection._h2_state = type(kept._h2_state)()
            connection._network_stream = type(stream)(socket.socket())
            late.keep(stream._sock, partial(_parse_http2, kept, stream_id))
        raise
    late.received.append(event)
    return event


def _httpx_of(method: Callable[..., Any]) -> str:
    return "httpx2" if method.__module__.startswith("httpcore2") else "httpx"


_METHODS: list[tuple[str, str, str, Callable[..., Any]]] = [
    ("http.client", "HTTPResponse", "begin", _begin),
    ("lm15.transports", "StdlibTransport", "_read_head", _read_head),
    ("dspy._vendor.lm15.transports", "StdlibTransport", "_read_head", _read_head),
]
for _core in "httpcore", "httpcore2":
    _METHODS += [
        (_core, "HTTP11Connection", "_receive_response_headers", _receive_headers),
        (_core, "HTTP2Connection", "_receive_stream_event", _receive_event),
        (f"{_core}._backends.sync", "SyncStream", "read", _read_stream),
    ]
