"""A fake node: a TLS server on the loopback interface whose responses each test controls."""

from __future__ import annotations

import datetime
import ipaddress
import json
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


class ReceivedRequest(NamedTuple):
    """A request that the fake node received, with its JSON body decoded."""

    method: str
    path: str
    headers: dict[str, str]
    body: Any
    attempt: str | None = None
    """The attempt token, which is random and therefore removed from `body`."""


# A handler returns the raw bytes of the response. Empty bytes close the connection, and None leaves
# the request unanswered. The parts of an iterator are sent one by one.
Handler = Callable[[ReceivedRequest], bytes | Iterator[bytes] | None]


def http_response(
    body: bytes,
    status: int = 200,
    content_type: str = "application/json",
    extra_headers: str = "",
    length: int | None = None,
) -> bytes:
    """Builds an HTTP response. `length` overrides the Content-Length header."""
    length = len(body) if length is None else length
    head = f"HTTP/1.1 {status} Status\r\ncontent-type: {content_type}\r\n{extra_headers}content-length: {length}\r\n\r\n"
    return head.encode() + body


def verdict_body(request: ReceivedRequest, verdict: str = "ALLOW", **fields: Any) -> dict[str, Any]:
    """Returns the body of a verdict for `request`, with `fields` overriding the defaults."""
    model_call = (request.body or {}).get("model_call") if verdict == "ALLOW" else None
    return {
        "verdict": verdict,
        "reason": "within_thresholds" if verdict == "ALLOW" else "policy:no",
        "message": "",
        "model_message": None if verdict == "ALLOW" else "Haltgate denied this call.",
        "session": "ses_1",
        "call": "1",
        "request_id": request.headers["idempotency-key"],
        "replayed": False,
        "approval": None,
        "successor": None,
        "budget": None,
        "retry_after_ms": 0,
        "warnings": [],
        "blocked_by": None,
        "ticket": None,
        "log_index": "1",
        "halt_epoch": "0",
        "audit_sequence": "1",
        "max_output_tokens": model_call and model_call["max_output_tokens"],
        "hold_ttl_ms": 600_000 if verdict == "ALLOW" else None,
        **fields,
    }


def verdict_response(request: ReceivedRequest, verdict: str = "ALLOW", **fields: Any) -> bytes:
    return http_response(json.dumps(verdict_body(request, verdict, **fields)).encode())


def allow_once() -> Callable[[ReceivedRequest], bytes]:
    """Returns a handler that allows every call, and marks replays by their attempt token."""
    attempts: dict[str, str | None] = {}

    def handler(request: ReceivedRequest) -> bytes:
        first = attempts.setdefault(request.headers["idempotency-key"], request.attempt)
        return verdict_response(request, replayed=first != request.attempt)

    return handler


def problem_response(
    code: str = "INVALID_REQUEST", status: int = 400, retry_after_ms: int = 0
) -> bytes:
    body = {
        "type": f"/problems/{code}",
        "status": status,
        "detail": "no",
        "code": code,
        "retry_after_ms": retry_after_ms,
    }
    return http_response(json.dumps(body).encode(), status, "application/problem+json")


READY = b'event: ready\ndata: {"stream": "1-1"}\n\n'


def event(name: str, reason: str = "") -> bytes:
    """Returns an event of the session that a `FakeNode` opens."""
    return f'event: {name}\ndata: {{"session": "ses_1", "reason": "{reason}"}}\n\n'.encode()


class FakeNode:
    """A server that opens sessions and passes verdict and approval requests to `handler`.

    It records those requests in `calls`, and session and outcome requests in `other_requests`. Each
    event stream receives the contents of `events`. `other_handler` can override the response to
    the other requests, and polls receive `current_events`.
    """

    def __init__(
        self,
        directory: Path,
        handler: Handler = verdict_response,
        name: str = "spiffe://test/node/1",
        address: tuple[str, int] = ("127.0.0.1", 0),
    ) -> None:
        self.handler = handler
        self.calls: list[ReceivedRequest] = []
        self.other_requests: list[ReceivedRequest] = []
        self.events = [READY]
        self._events_changed = threading.Condition()
        self._is_stopped = False
        self.current_events: list[dict[str, Any]] = []
        self.other_handler: Handler = lambda request: None
        self.ca = directory / "ca.pem"
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # Nodes in the same directory share their certificates.
        if not self.ca.exists():
            write_certificates(directory, name)
        self._tls.load_cert_chain(directory / "node.pem")
        self._listener = socket.create_server(address)
        self.port = self._listener.getsockname()[1]
        self.url = f"https://127.0.0.1:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def model_calls(self) -> list[Any]:
        """The bodies of the verdict requests for model calls."""
        return [call.body for call in self.calls if "model_call" in (call.body or {})]

    @property
    def outcomes(self) -> list[Any]:
        """The bodies of the outcome reports."""
        return [report.body for report in self.other_requests if report.path.endswith("/outcome")]

    def send_event(self, name: str, reason: str = "") -> None:
        """Sends an event such as `halt` on all open event streams, and on those that open later."""
        with self._events_changed:
            self.events.append(event(name, reason))
            self._events_changed.notify_all()

    def stop(self) -> None:
        with self._events_changed:
            self._is_stopped = True
            self._events_changed.notify_all()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        while True:
            try:
                tcp, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(tcp,), daemon=True).start()

    def _serve(self, tcp: socket.socket) -> None:
        try:
            with self._tls.wrap_socket(tcp, server_side=True) as connection:
                file = connection.makefile("rb")
                while line := file.readline():
                    method, path, _ = line.decode().split()
                    # Read header lines up to the first empty line.
                    lines = iter(lambda: file.readline().decode().strip(), "")
                    headers = {
                        name: text.strip()
                        for name, _, text in (line.partition(":") for line in lines)
                    }
                    body = file.read(int(headers.get("content-length", 0)))
                    fields = json.loads(body or b"null")
                    attempt = fields.pop("attempt", None) if fields else None
                    if path.endswith("/events"):
                        self._stream_events(connection)
                        return
                    response = self._respond(
                        ReceivedRequest(method, path, headers, fields, attempt)
                    )
                    if isinstance(response, Iterator):
                        for part in response:
                            connection.sendall(part)
                        continue
                    if response is None:
                        # Block until the client gives up and closes the connection.
                        file.read(1)
                    if not response:
                        return
                    connection.sendall(response)
                    if b"connection: close" in response:
                        return
        except OSError:
            pass

    def _stream_events(self, connection: socket.socket) -> None:
        data, sent = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n", 0
        while not self._is_stopped:
            events = self.events[sent:]
            connection.sendall(data + b"".join(events))
            data, sent = b"", sent + len(events)
            with self._events_changed:
                while len(self.events) <= sent and not self._is_stopped:
                    self._events_changed.wait()

    def _respond(self, request: ReceivedRequest) -> bytes | Iterator[bytes] | None:
        if request.path.endswith("/calls") or request.path.startswith("/v1/approvals"):
            self.calls.append(request)
            return self.handler(request)
        if request.path.startswith("/v1/events/"):
            return http_response(json.dumps({"events": self.current_events}).encode())
        self.other_requests.append(request)
        return self.other_handler(request) or http_response(
            b'{"session": "ses_1", "call": "1", "halted": false, "halt_reason": null}'
        )


def write_certificates(directory: Path, name: str) -> None:
    """Writes a new CA to `ca.pem`, and a node's certificate and key to `node.pem`."""
    now = datetime.datetime.now(datetime.timezone.utc)
    ca_key, node_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    ca_name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "test CA")])
    node_name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "node")])
    names: list[x509.GeneralName] = [
        x509.IPAddress(ipaddress.ip_address("127.0.0.1")),
        x509.DNSName("haltgate.test"),
        x509.UniformResourceIdentifier(name),
    ]
    certificates = []
    for key, subject, is_ca in (ca_key, ca_name, True), (node_key, node_name, False):
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(ca_name)
            .public_key(key.public_key())
        )
        builder = builder.serial_number(x509.random_serial_number())
        builder = builder.not_valid_before(now - datetime.timedelta(days=1)).not_valid_after(
            now + datetime.timedelta(days=1)
        )
        builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
        builder = builder.add_extension(issuer, critical=False)
        if is_ca:
            # The two enabled usages are signing certificates and signing revocation lists.
            key_usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
            builder = builder.add_extension(key_usage, critical=True)
            builder = builder.add_extension(
                x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False
            )
        else:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        certificates.append(
            builder.sign(ca_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        )
    (directory / "ca.pem").write_bytes(certificates[0])
    private_key = node_key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (directory / "node.pem").write_bytes(certificates[1] + private_key)
