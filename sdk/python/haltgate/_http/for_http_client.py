"""Redirects the requests of `http.client`, on which `requests`, botocore and `urllib` are built.

A connection writes a model request into a buffer instead of its socket. When it asks for the
response, the buffer is sent to the proxy on a new socket.
"""

from __future__ import annotations

import io
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from haltgate._adapters.interception import assigned
from haltgate._http.exchange import DROPPED_HEADERS, Exchange, complete, with_credentials
from haltgate._http.target import Target, find, origin
from haltgate._models.proxy import SDK_HEADER, no_proxy
from haltgate._transport.network import Route
from haltgate._transport.requests import not_metered
from haltgate.verdict import Denied

# The method and URL of the request for which urllib3 is preparing a connection.
_next_request: ContextVar[tuple[str, str] | None] = ContextVar("haltgate_request", default=None)
_CONNECT_SECONDS = 10.0


def put_request(
    original: Callable[..., Any], connection: Any, method: str, url: str, *args: Any, **kwargs: Any
) -> None:
    """Replaces `HTTPConnection.putrequest`."""
    original(connection, method, url, *args, **kwargs)
    if target := _find(connection, method, url):
        exchange = _Exchange(target, connection, is_forwarded=not url.startswith("/"))
        connection.sock, connection.response_class = exchange, exchange.respond
        # urllib3 would otherwise blame the client's HTTP proxy for any error.
        connection._has_connected_to_proxy = True


def opening(pool: Any, method: str, url: str, *_: Any, **__: Any) -> AbstractContextManager[None]:
    """Surrounds urllib3's `urlopen`."""
    return assigned(_next_request, (method, url))


def connect(original: Callable[..., Any], connection: Any) -> None:
    """Keeps urllib3 from connecting to a provider before it writes a model request."""
    if (request := _next_request.get()) and _find(connection, *request):
        connection.is_verified = True
    else:
        original(connection)


@contextmanager
def in_botocore(*_: Any, **__: Any) -> Iterator[None]:
    """Raises the denial inside an error that botocore would retry."""
    try:
        yield
    except Exception as error:
        if isinstance(denial := getattr(error, "kwargs", {}).get("error"), Denied):
            raise denial from denial.__cause__
        raise


def _find(connection: Any, method: str, url: str) -> Target | None:
    host, port = connection.host, connection.port
    if connection._tunnel_host:
        host, port = connection._tunnel_host, connection._tunnel_port
    start = origin(connection.default_port == 443, host, port) if url.startswith("/") else ""
    return find(method, start + url)


class _Exchange(Exchange):
    """Also serves as the connection's socket while the request is written."""

    def __init__(self, target: Target, connection: Any, is_forwarded: bool) -> None:
        super().__init__(target, is_async=False)
        self._connection, self._is_forwarded = connection, is_forwarded
        self._socket, self._response_class = connection.sock, connection.response_class
        self.connect_errors = ConnectionRefusedError, socket.gaierror
        if errors := sys.modules.get("urllib3.exceptions"):
            self.connect_errors += (errors.ConnectTimeoutError,)
        self._data = bytearray()
        self.sendall = self._data.extend
        is_set = isinstance(connection.timeout, int | float | None)
        self._timeout = connection.timeout if is_set else socket.getdefaulttimeout()

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def shutdown(self, how: int) -> None:
        self._socket.shutdown(how)

    def close(self) -> None:
        self._connection.response_class = self._response_class
        if self._socket:
            self._socket.close()

    def respond(self, *_: Any, method: str) -> Any:
        connection, self._method = self._connection, method
        connection.sock, connection.response_class = self._socket, self._response_class
        head, _separator, self._body = bytes(self._data).partition(b"\r\n\r\n")
        self._lines = [line.partition(b":") for line in head.split(b"\r\n")[1:]]
        try:
            return complete(self.run(self._body))
        except BaseException:
            connection.close()
            raise
        finally:
            # The connection refers to the response, and a cycle would keep a dropped stream open.
            del self._connection

    def settings(self) -> tuple[str, Any]:
        connection, http_proxy = self._connection, ""
        own = vars(connection).get
        if own("cert_file") or own("_socks_options") or "unix" in type(connection).__name__.lower():
            raise not_metered("a request with a client certificate, a SOCKS proxy or a Unix socket")
        if connection._tunnel_host or self._is_forwarded:
            headers = {name.decode().lower(): value.strip() for name, _, value in self._lines}
            headers |= {name.lower(): value for name, value in connection._tunnel_headers.items()}
            is_secure = getattr(own("proxy"), "scheme", "") == "https"
            url = origin(is_secure, connection.host, connection.port)
            http_proxy = with_credentials(url, headers.get("proxy-authorization"))
        context, paths = (
            own("ssl_context") or own("_context"),
            (own("ca_certs"), own("ca_cert_dir")),
        )
        if context and any(paths) and getattr(context, "_haltgate_loaded", None) != paths:
            # urllib3 does the same when it connects.
            context.load_verify_locations(*paths)
            context._haltgate_loaded = paths
        return http_proxy, context or paths[0] or paths[1]

    def forward(self) -> Any:
        with assigned(_next_request, None):
            self._connection.send(self._data)
        self._socket = self._connection.sock
        return self._begin(self._socket)

    def send(self, url: str, header: str) -> Any:
        self._socket = self._connect()
        head = f"{self._method} {url.removeprefix(self.proxy.origin)} HTTP/1.1\r\n"
        head += f"host: {self.proxy.address.netloc}\r\n{SDK_HEADER}: {header}"
        kept = (b"".join(line) for line in self._lines if line[0].lower() not in DROPPED_HEADERS)
        reader = _Reader(self, self._socket)
        try:
            # The proxy can refuse a request without reading its body.
            with suppress(ConnectionError):
                self._socket.sendall(b"\r\n".join([head.encode(), *kept, b"", self._body]))
            response = self._begin(reader)
        except BaseException:
            reader.close()
            raise
        return response, response.headers

    def connection_error(self, message: str) -> Exception:
        from urllib.error import URLError

        is_urllib3 = hasattr(self._connection, "is_verified")
        return ConnectionError(message) if is_urllib3 else URLError(ConnectionError(message))

    def _connect(self) -> socket.socket:
        proxy = self.proxy
        try:
            if proxy.http_proxy:
                tcp = Route(proxy.host, proxy.port).connect(_CONNECT_SECONDS)[0]
            else:
                tcp = socket.create_connection((proxy.host, proxy.port), _CONNECT_SECONDS)
                tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return proxy.tls.wrap_socket(tcp, server_hostname=proxy.host) if proxy.tls else tcp
        except OSError as error:
            raise no_proxy(self._session, f"cannot reach {proxy.origin}: {error}") from None

    def _begin(self, source: Any) -> Any:
        self._socket.settimeout(self._timeout)
        response = self._response_class(source, method=self._method)
        response.begin()
        return response


class _Reader(io.RawIOBase):
    """Reads from the proxy. A complete response never reads as far as the connection's end."""

    def __init__(self, exchange: Exchange, tcp: socket.socket) -> None:
        self._exchange, self._sock = exchange, tcp

    def makefile(self, mode: str) -> Any:
        return io.BufferedReader(self)

    def fileno(self) -> int:
        return self._sock.fileno()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            if count := self._sock.recv_into(buffer):
                return count
        except ConnectionError:
            complete(self._exchange.raise_if_stopped())
            raise
        complete(self._exchange.raise_if_stopped())
        return 0

    def close(self) -> None:
        self._sock.close()
        super().close()
