"""HTTP/1.1 over TLS 1.3 or a Unix socket.

`HttpProtocol` encodes requests and parses responses without performing I/O, so the synchronous and
asyncio clients can share it. `Connection` is the synchronous socket implementation.

The client uses `h11` directly, because `httpx` has no deadline for a whole request, so a slow
response could deliver an ALLOW that is older than a halt. `httpx` also uses more CPU time, and
cannot check the SPIFFE ID before it sends the API key, fail over among a host's addresses, or
reconnect after a fork or a certificate renewal.
"""

from __future__ import annotations

import logging
import os
import socket
import ssl
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import h11

from haltgate._trace import traceparent
from haltgate._transport import fork_gate
from haltgate._transport.api_key import ApiKey, missing_file
from haltgate._transport.network import Address, Route, authority, time_until

log = logging.getLogger("haltgate")

StrPath = str | os.PathLike[str]

# The largest legitimate response contains the parameters of a call that an approver has edited,
# which are limited to 1 MiB.
_MAX_BODY_BYTES = 2 << 20
# A node closes a connection that has been idle for 60 seconds.
_MAX_IDLE_SECONDS = 55
# A node sends `102 Processing` only if the client offers the second protocol.
_ALPN_PROTOCOLS = ["http/1.1", "haltgate-progress"]
_CHECKED_AFTER_HEADER = "haltgate-checked-after-ms"
_UNANSWERED_HEADER = "haltgate-unanswered-calls"


class RetryableError(Exception):
    """An attempt produced no valid response, but sending the same request again may succeed."""

    def __init__(self, message: str, retry_after: float = 0.0, code: str = "") -> None:
        super().__init__(message)
        self.code = code
        """The API error code, if a node sent one."""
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
    answer_count: int = 0
    """The number of valid responses. If it is below `send_count`, a response was lost."""
    is_abandoned: bool = False
    """Whether the caller has given up, so that a thread that is still connecting must not send."""
    is_accepted: bool = False
    """For a report, whether the cluster has accepted it."""
    unanswered_calls: int = 0
    """The number of earlier calls without a verdict that the current attempt reports."""


class Response(NamedTuple):
    """A complete HTTP response."""

    status: int
    content_type: str
    body: bytes
    elapsed: float = 0.0
    """The time from sending the request to reading the response, in seconds."""
    loop_delay: float = 0.0
    """The time for which the response then waited for a busy event loop, in seconds."""
    not_leader: bool = False
    """Whether the node reported that it is not the leader."""
    retry_after: int = 0
    """The `Retry-After` header, in seconds."""
    has_counted: bool = False
    """Whether the node has recorded `Request.unanswered_calls`."""
    has_outdated_key: bool = False
    """Whether the node rejected a key for which `ApiKey.is_outdated` is true."""
    checked_after: float = 0.0
    """The seconds from the request's arrival to the node's latest check of the kill switch."""

    @property
    def age(self) -> float:
        """An upper bound on the seconds from that check to reading the response."""
        return self.elapsed - (self.checked_after if self.checked_after <= self.elapsed else 0)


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
        return authority(self.host, self.port)

    @property
    def url(self) -> str:
        return f"unix://{self.socket}" if self.socket else f"https://{self.address}"


class Credentials:
    """The client's API key or certificate, and the CAs that it trusts."""

    def __init__(
        self, api_key: ApiKey | None, cert: StrPath | None, key: StrPath | None, ca: StrPath | None
    ) -> None:
        if not api_key and not cert:
            raise ValueError(
                "no credentials: pass api_key, api_key_file, or cert and key; "
                "create an API key with `haltgate access api-key issue`"
            )
        self.api_key = api_key
        # The paths are absolute, because the process may change its directory before a reload.
        self._paths = [os.path.abspath(path) if path else None for path in (ca, cert, key)]
        # Unlike the ssl module's error, the error from this call names a missing file.
        try:
            self._version = self._current_version()
        except FileNotFoundError as error:
            raise missing_file(error) from None
        self._tls = self._load()

    def tls(self) -> ssl.SSLContext:
        """Returns the TLS context, which is a new object if a file has changed on disk."""
        # A renewal replaces the certificate and the key one after the other. In between, a file
        # can be missing or the two may not match, and the previous context stays in use.
        try:
            version = self._current_version()
        except OSError:
            return self._tls
        if version != self._version:
            try:
                self._tls = self._load()
            except OSError as error:
                log.warning(
                    "cannot load the changed TLS files, so the old ones stay in use: %s", error
                )
            self._version = version
        return self._tls

    def _current_version(self) -> list[object]:
        """Returns a value that changes whenever the context must be created again."""
        files = [os.stat(path) for path in self._paths if path]
        # gevent replaces `SSLContext` when it patches a process, and an older context does not work
        # with its sockets. Under `gunicorn --preload`, that happens after the client is created.
        return [ssl.SSLContext, *((file.st_ino, file.st_ctime_ns, file.st_size) for file in files)]

    def _load(self) -> ssl.SSLContext:
        ca, cert, key = self._paths
        tls = ssl.create_default_context(cafile=ca)
        tls.minimum_version = ssl.TLSVersion.TLSv1_3
        tls.set_alpn_protocols(_ALPN_PROTOCOLS)
        if cert:
            # The empty password stops OpenSSL from prompting for one on the terminal.
            tls.load_cert_chain(cert, key, password="")
        return tls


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

    def __init__(self, endpoint: Endpoint, api_key: ApiKey | None) -> None:
        self._headers = [("host", endpoint.address), ("content-type", "application/json")]
        self._api_key, self._sent_key = api_key, ""
        self._h11 = h11.Connection(h11.CLIENT)
        self.status = 0
        self.content_type = ""
        self.not_leader = False
        self.retry_after = 0
        self.has_counted = False
        self.body = bytearray()
        self._checked_after_ms = b""
        self._sent_at = self._silent_since = 0.0

    def encode(self, request: Request) -> bytes:
        """Returns the bytes to write to the socket, and counts the request as sent."""
        # Counting comes first, so a thread that sets the flag and then reads zero knows that the
        # request will never be sent.
        request.send_count += 1
        if request.is_abandoned:
            raise RetryableError("the request was canceled")
        headers = [("content-length", str(len(request.body)))]
        headers.append((_UNANSWERED_HEADER, str(request.unanswered_calls)))
        if self._api_key:
            self._sent_key = self._api_key.current()
            headers.append(("authorization", f"Bearer {self._sent_key}"))
        if request.id:
            headers.append(("idempotency-key", request.id))
        if parent := traceparent():
            headers.append(("traceparent", parent))
        self._sent_at = self._silent_since = monotonic()
        return self._encode(request, headers)

    def _encode(self, request: Request, headers: list[tuple[str, str]]) -> bytes:
        parts = (
            h11.Request(
                method=request.method, target=request.path, headers=self._headers + headers
            ),
            h11.Data(data=request.body),
            h11.EndOfMessage(),
        )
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
                    self._read_head(event)
                elif isinstance(event, h11.InformationalResponse):
                    self._silent_since = monotonic()
                elif isinstance(event, h11.Data):
                    self.body += event.data
                    if len(self.body) > _MAX_BODY_BYTES:
                        raise RetryableError(f"the response exceeds {_MAX_BODY_BYTES} bytes")
                elif isinstance(event, h11.EndOfMessage):
                    return True
                else:
                    raise RetryableError(incomplete)
        except h11.RemoteProtocolError as error:
            raise RetryableError(
                f"invalid HTTP response: {error}" if data else incomplete
            ) from error
        return False

    def _read_head(self, head: h11.Response) -> None:
        def header(name: str) -> bytes:
            # Duplicate headers are joined, so the result is no accepted type or number.
            return b",".join(value for key, value in head.headers if key == name.encode())

        self.status = head.status_code
        self.not_leader = header("haltgate-not-leader") == b"1"
        seconds = header("retry-after")
        self.retry_after = int(seconds[:9]) if seconds.isdigit() else 0
        self.has_counted = _UNANSWERED_HEADER.encode() in dict(head.headers)
        self.content_type = header("content-type").decode("latin-1").split(";")[0].strip().lower()
        self._checked_after_ms = header(_CHECKED_AFTER_HEADER)

    def time_left(self, silence_limit: float, deadline: float) -> float:
        """Returns the seconds left to wait for the response, or raises `TimeoutError`."""
        return time_until(min(self._silent_since + silence_limit, deadline))

    def take_response(self) -> Response:
        """Returns the completed response and clears the body buffer."""
        elapsed, checked_after_ms = monotonic() - self._sent_at, self._checked_after_ms
        response = Response(
            self.status,
            self.content_type,
            bytes(self.body),
            elapsed,
            not_leader=self.not_leader,
            retry_after=self.retry_after,
            has_counted=self.has_counted,
            has_outdated_key=bool(
                self.status == 401 and self._api_key and self._api_key.is_outdated(self._sent_key)
            ),
            checked_after=float(checked_after_ms) / 1000 if checked_after_ms.isdigit() else 0.0,
        )
        self.body.clear()
        return response

    def has_expired(self) -> bool:
        return monotonic() - self._sent_at > _MAX_IDLE_SECONDS

    def try_reuse(self) -> bool:
        """Prepares the connection for another request, and returns whether that is safe.

        It is not safe if the server sent extra bytes, because they would be parsed as the response
        to the next request.
        """
        if self._h11.trailing_data[0] or {self._h11.our_state, self._h11.their_state} != {h11.DONE}:
            return False
        self._h11.start_next_cycle()
        return True


class PrivateNodeProtocol(HttpProtocol):
    """The subset of HTTP/1.1 that a private node uses, except for event streams.

    `h11` takes a third of the client's time for a call, because it validates everything that a
    network or a proxy could send. A private node is this program's own child, and each of its
    responses has a `content-length`. Any other response is an error.
    """

    def __init__(self, endpoint: Endpoint, api_key: ApiKey | None) -> None:
        super().__init__(endpoint, api_key)
        self._fixed_headers = "".join(f"{name}: {value}\r\n" for name, value in self._headers)
        self._length: int | None = None

    def _encode(self, request: Request, headers: list[tuple[str, str]]) -> bytes:
        # Paths are percent-encoded and IDs are validated, so neither can contain a line break.
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
        head = f"{request.method} {request.path} HTTP/1.1\r\n{self._fixed_headers}{lines}\r\n"
        self._length = None
        return head.encode() + request.body

    def receive(self, data: bytes) -> bool:
        if not data:
            raise RetryableError("the connection closed before the response was complete")
        self.body += data
        if self._length is None and (end := self.body.find(b"\r\n\r\n")) >= 0:
            status, *lines = self.body[:end].decode("latin-1").split("\r\n")
            headers = dict(line.split(": ", 1) for line in lines)
            self.status, self._length = int(status.split()[1]), int(headers["content-length"])
            self.content_type = headers.get("content-type", "")
            self.has_counted = _UNANSWERED_HEADER in headers
            self._checked_after_ms = headers.get(_CHECKED_AFTER_HEADER, "").encode()
            del self.body[: end + 4]
        if len(self.body) > (_MAX_BODY_BYTES if self._length is None else self._length):
            raise RetryableError("the response is longer than expected")
        return len(self.body) == self._length

    def try_reuse(self) -> bool:
        # The node may close the connection after an error.
        return self.status == 200


class Connection:
    """A blocking connection to one node, for one thread at a time. Timeouts are in seconds."""

    def __init__(
        self, endpoint: Endpoint, route: Route | None, credentials: Credentials, timeout: float
    ) -> None:
        """Connects within `timeout`. `route` is `None` for a Unix socket."""
        self.tls = credentials.tls()
        self.address: Address | None = None
        if route:
            fork_gate.enter(self)
            try:
                self._socket, self.address = _connect_tls(endpoint, route, self.tls, timeout)
            except BaseException:
                fork_gate.leave(self)
                raise
        else:
            self._socket = _connect_unix(endpoint.socket, timeout)
        self.http = HttpProtocol(endpoint, credentials.api_key)

    def exchange(self, request: Request, timeout: float, deadline: float) -> Response:
        """Sends a request and waits for the complete response.

        Each interim response restarts `timeout`, up to the `time.monotonic` time `deadline`.
        """
        self.send(request, timeout)
        while not self.receive(self.http.time_left(timeout, deadline)):
            pass
        return self.http.take_response()

    def send(self, request: Request, timeout: float) -> None:
        self._socket.settimeout(timeout)
        self._socket.sendall(self.http.encode(request))

    def receive(self, timeout: float) -> bool:
        """Reads from the socket once and returns whether the response is complete."""
        self._socket.settimeout(timeout)
        data = self._socket.recv(65536)
        fork_gate.leave(self)
        return self.http.receive(data)

    def close(self) -> None:
        fork_gate.leave(self)
        self._socket.close()


def handshake_timeout(route: Route, deadline: float) -> float:
    """Returns the time for a TLS handshake, which leaves some to try the host's next address."""
    # The kernel accepts TCP connections even if the node's process is frozen.
    return time_until(deadline) / (2 if route.has_alternatives else 1)


def _connect_tls(
    endpoint: Endpoint, route: Route, context: ssl.SSLContext, timeout: float
) -> tuple[socket.socket, Address]:
    deadline = monotonic() + timeout
    stream, address = route.connect(timeout)
    try:
        stream.settimeout(handshake_timeout(route, deadline))
        stream = context.wrap_socket(stream, server_hostname=endpoint.host)
        verify_node_certificate(stream.getpeercert())
    except BaseException:
        stream.close()
        route.demote(address)
        raise
    return stream, address


def _connect_unix(path: str, timeout: float) -> socket.socket:
    unix = socket.socket(socket.AF_UNIX)
    try:
        unix.settimeout(timeout)
        unix.connect(path)
    except OSError:
        unix.close()
        raise
    return unix
