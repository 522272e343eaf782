"""Reads the response to a synchronous request that is not streamed, after its client has timed out.

The provider bills that response, and only the response has the usage. The socket is therefore taken
from the library before the library closes it. The application gets its usual error, and a request
that does not time out stays on the application's thread.
"""

from __future__ import annotations

import atexit
import io
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from haltgate._adapters.interception import assigned, intercept, is_intercepted
from haltgate._models.call import BACKGROUND_SECONDS, ModelCall
from haltgate._models.constants import TIMEOUT_STATUSES
from haltgate._models.response import ResponseMeter

_current: ContextVar[LateResponse | None] = ContextVar("haltgate_late_response", default=None)


class LateResponse:
    """The response to one attempt, in case the client stops waiting before it starts."""

    def __init__(self, call: ModelCall) -> None:
        self._call = call
        self._socket: socket.socket | None = None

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

    def keep(self, tcp: socket.socket, decode: Callable[[bytes, dict[str, str]], Any]) -> None:
        """Takes over a socket. `decode` decompresses a body with the given headers."""
        self._close()
        self._socket, self._decode = tcp, decode

    def finish(self, meter: ResponseMeter) -> bool:
        """Starts a thread that reports the call, and returns whether it did."""
        if not self._socket:
            return False
        self._call._continue_in_background(self)
        atexit.register(self.cut)
        read = partial(self._read, self._socket, meter)
        try:
            threading.Thread(target=read, name="haltgate-response", daemon=True).start()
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
        from http.client import HTTPResponse

        timer = threading.Timer(BACKGROUND_SECONDS, self.cut)
        timer.daemon = True
        # After any failure, the call costs its whole output limit.
        with suppress(Exception), HTTPResponse(tcp) as response:
            timer.start()
            tcp.settimeout(None)
            response.begin()
            if response.status in TIMEOUT_STATUSES:
                meter.is_complete = True
            elif response.status >= 300:
                self._call.not_started()
            elif "json" in response.headers.get_content_type():
                body = response.read()
                if encoding := response.getheader("content-encoding"):
                    body = self._decode(body, {"content-encoding": encoding})
                meter.read_body(body)
        timer.cancel()
        self._call._abandon()
        self._close()
        atexit.unregister(self.cut)

    def _close(self) -> None:
        if tcp := self._socket:
            self._socket = None
            tcp.close()


def _get_response(original: Callable[..., Any], connection: Any) -> Any:
    """Replaces `HTTPConnection.getresponse`, which `requests`, botocore and `urllib` call."""

    def decode(body: bytes, headers: dict[str, str]) -> Any:
        return sys.modules["urllib3"].HTTPResponse(io.BytesIO(body), headers).data

    try:
        return original(connection)
    except TimeoutError:
        if (late := _current.get()) and isinstance(connection.sock, socket.socket):
            late.keep(connection.sock, decode)
            connection.sock = None
        raise


def _receive_headers(
    library: str, original: Callable[..., Any], connection: Any, request: Any
) -> Any:
    """Replaces the method of httpcore that waits for an HTTP/1.1 response."""

    def decode(body: bytes, headers: dict[str, str]) -> Any:
        return sys.modules[library].Response(200, headers=headers, content=body).content

    try:
        return original(connection, request)
    except Exception as error:
        stream, late = connection._network_stream, _current.get()
        is_late = type(error).__name__ == "ReadTimeout" and request.method != b"CONNECT"
        if late and is_late and type(stream).__name__ == "SyncStream":
            late.keep(stream._sock, decode)
            # httpcore closes this socket instead.
            stream._sock = socket.socket()
        raise


def _read_head(
    original: Callable[..., Any], transport: Any, connection: Any, **options: Any
) -> Any:
    """Replaces the method of lm15 that waits for a response. lm15 does not ask for compression."""
    try:
        return original(transport, connection, **options)
    except Exception as error:
        if (late := _current.get()) and type(error).__name__ == "ReadTimeout":
            late.keep(connection.sock, lambda body, _: body)
            # lm15 closes this socket instead.
            connection.sock = socket.socket()
        raise


_HTTPCORE_METHOD = "HTTP11Connection", "_receive_response_headers"
_METHODS: list[tuple[str, str, str, Callable[..., Any]]] = [
    ("http.client", "HTTPConnection", "getresponse", _get_response),
    ("httpcore", *_HTTPCORE_METHOD, partial(_receive_headers, "httpx")),
    ("httpcore2", *_HTTPCORE_METHOD, partial(_receive_headers, "httpx2")),
    ("lm15.transports", "StdlibTransport", "_read_head", _read_head),
    ("dspy._vendor.lm15.transports", "StdlibTransport", "_read_head", _read_head),
]
