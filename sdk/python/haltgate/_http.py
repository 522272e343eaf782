"""HTTP/1.1 over TLS 1.3 or a Unix socket.

`HttpProtocol` encodes requests and parses responses without performing I/O, so the synchronous and
asyncio clients can share it. `Connection` is the synchronous socket implementation.
"""

from __future__ import annotations

import os
import socket
import ssl
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import h11

from haltgate._trace import traceparent

StrPath = str | os.PathLike[str]

# The largest legitimate response contains the parameters of a call that an approver has edited,
# which are limited to 64 KiB.
_MAX_BODY_BYTES = 1 << 20


class RetryableError(Exception):
    """An attempt produced no valid response, but sending the same request again may succeed."""

    def __init__(self, message: str, retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after
        """The minimum delay before the next attempt, in seconds."""


@dataclass(slots=True)
class Request:
    """One logical request, which may be sent several times."""

    method: str
    path: str
    id: str = ""
    """The `Idempotency-Key` header, by which the cluster recognizes retries."""
    body: bytes = field(default=b"", repr=False)
    send_count: int = 0
    """The number of times that the request has been sent."""


class Response(NamedTuple):
    """A complete HTTP response."""

    status: int
    content_type: str
    body: bytes
    elapsed: float = 0.0
    """The time from sending the request to reading the response, in seconds."""


class Endpoint(NamedTuple):
    """The address of one node."""

    host: str
    port: int
    socket: str = ""
    """The path of a Unix socket. If it is set, the client connects to it instead of the host."""

    @classmethod
    def parse(cls, url: str) -> Endpoint:
        """Parses an `https://` or `unix://` URL, and raises `ValueError` if it is invalid."""
        parts = urlsplit(url.strip())
        if parts.scheme == "unix" and parts.path.strip("/") and not parts.netloc:
            return cls("localhost", 0, parts.path)
        if (
            parts.scheme != "https"
            or not parts.hostname
            or parts.path.strip("/")
            or parts.query
            or parts.username
        ):
            raise ValueError(
                f"invalid endpoint {url!r}: expected https://HOST:PORT or unix:///PATH"
            )
        return cls(parts.hostname, parts.port or 443)

    @property
    def address(self) -> str:
        """The host and port, with brackets around an IPv6 address."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        return f"unix://{self.socket}" if self.socket else f"https://{self.address}"


class Credentials:
    """The client's API key or certificate, and the CAs that it trusts."""

    def __init__(
        self, api_key: str | None, cert: StrPath | None, key: StrPath | None, ca: StrPath | None
    ) -> None:
        if not api_key and not cert:
            raise ValueError(
                "no credentials: pass api_key, or cert and key; "
                "create an API key with `haltgate api-key issue`"
            )
        if api_key and not (api_key.isascii() and api_key.isprintable() and " " not in api_key):
            raise ValueError("invalid api_key: expected printable ASCII characters without spaces")
        for file in filter(None, (ca, cert, key)):
            os.stat(file)  # Unlike the ssl module's error, this one names the missing file.
        self.tls = ssl.create_default_context(cafile=ca)
        self.tls.minimum_version = ssl.TLSVersion.TLSv1_3
        if cert:
            # The empty password stops OpenSSL from prompting for one on the terminal.
            self.tls.load_cert_chain(cert, key, password="")
        self.headers = [("authorization", f"Bearer {api_key}")] if api_key else []


def verify_node_certificate(certificate: Any) -> None:
    """Rejects a server certificate that has a SPIFFE ID other than a node's.

    The same CA issues certificates to agents, so without this check an agent could impersonate the
    cluster. A node's ID has the form `spiffe://DOMAIN/node/NAME`.
    """
    for kind, name in (certificate or {}).get("subjectAltName", ()):
        if kind == "URI" and name.startswith("spiffe://") and name.split("/")[3:4] != ["node"]:
            raise ConnectionError(f"the server is not a Haltgate node: its identity is {name}")


class HttpProtocol:
    """The HTTP/1.1 state of one connection. It performs no I/O."""

    def __init__(self, endpoint: Endpoint, headers: list[tuple[str, str]]) -> None:
        self._headers = [("host", endpoint.address), ("content-type", "application/json"), *headers]
        self._h11 = h11.Connection(h11.CLIENT)
        self.status = 0
        self.content_type = ""
        self.body = bytearray()
        self._sent_at = 0.0

    def encode(self, request: Request) -> bytes:
        """Returns the bytes to write to the socket, and counts the request as sent."""
        headers = [*self._headers, ("content-length", str(len(request.body)))]
        if request.id:
            headers.append(("idempotency-key", request.id))
        if parent := traceparent():
            headers.append(("traceparent", parent))
        parts = (
            h11.Request(method=request.method, target=request.path, headers=headers),
            h11.Data(data=request.body),
            h11.EndOfMessage(),
        )
        request.send_count += 1
        self._sent_at = monotonic()
        return b"".join(self._h11.send(part) or b"" for part in parts)

    def receive(self, data: bytes) -> bool:
        """Parses received bytes and returns whether the response is complete.

        Empty `data` means that the server closed the connection.
        """
        incomplete = "the connection closed before the response was complete"
        try:
            self._h11.receive_data(data)
            while (event := self._h11.next_event()) is not h11.NEED_DATA:
                if isinstance(event, h11.Response):
                    self.status = event.status_code
                    # Duplicate headers are joined, so the result matches no accepted type.
                    types = [value for name, value in event.headers if name == b"content-type"]
                    self.content_type = (
                        b",".join(types).decode("latin-1").partition(";")[0].strip().lower()
                    )
                elif isinstance(event, h11.Data):
                    self.body += event.data
                    if len(self.body) > _MAX_BODY_BYTES:
                        raise RetryableError(f"the response exceeds {_MAX_BODY_BYTES} bytes")
                elif isinstance(event, h11.EndOfMessage):
                    return True
                elif not isinstance(event, h11.InformationalResponse):
                    raise RetryableError(incomplete)
        except h11.RemoteProtocolError as error:
            raise RetryableError(
                f"invalid HTTP response: {error}" if data else incomplete
            ) from error
        return False

    def take_response(self) -> Response:
        """Returns the completed response and clears the body buffer."""
        response = Response(
            self.status, self.content_type, bytes(self.body), monotonic() - self._sent_at
        )
        self.body.clear()
        return response

    def try_reuse(self) -> bool:
        """Prepares the connection for another request, and returns whether that is safe.

        It is not safe if the server sent extra bytes, because they would be parsed as the response
        to the next request.
        """
        if self._h11.trailing_data[0] or {self._h11.our_state, self._h11.their_state} != {h11.DONE}:
            return False
        self._h11.start_next_cycle()
        return True


class Connection:
    """A blocking connection to one node, for one thread at a time. Timeouts are in seconds."""

    def __init__(self, endpoint: Endpoint, credentials: Credentials, timeout: float) -> None:
        if endpoint.socket:
            self._socket = _connect_unix(endpoint.socket, timeout)
        else:
            self._socket = _connect_tls(endpoint, credentials, timeout)
        self.http = HttpProtocol(endpoint, credentials.headers)

    def exchange(self, request: Request, timeout: float) -> Response:
        """Sends a request and waits for the complete response."""
        deadline = monotonic() + timeout
        self.send(request, timeout)
        while not self.receive(deadline - monotonic()):
            pass
        return self.http.take_response()

    def send(self, request: Request, timeout: float) -> None:
        self._socket.settimeout(timeout)
        self._socket.sendall(self.http.encode(request))

    def receive(self, timeout: float) -> bool:
        """Reads from the socket once and returns whether the response is complete."""
        if timeout <= 0:
            raise TimeoutError("the request timed out")
        self._socket.settimeout(timeout)
        return self.http.receive(self._socket.recv(65536))

    def close(self) -> None:
        self._socket.close()


def _connect_tls(endpoint: Endpoint, credentials: Credentials, timeout: float) -> socket.socket:
    tcp = socket.create_connection((endpoint.host, endpoint.port), timeout)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    tls = credentials.tls.wrap_socket(tcp, server_hostname=endpoint.host)
    try:
        verify_node_certificate(tls.getpeercert())
    except OSError:
        tls.close()
        raise
    return tls


def _connect_unix(path: str, timeout: float) -> socket.socket:
    unix = socket.socket(socket.AF_UNIX)
    try:
        unix.settimeout(timeout)
        unix.connect(path)
    except OSError:
        unix.close()
        raise
    return unix
