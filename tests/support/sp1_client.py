"""A minimal client for SP/1.0's socket transports, which shares no code with Haltgate.

It uses only the fields of the published protocol, and can also send invalid frames.
"""

from __future__ import annotations

import base64
import hmac
import json
import socket
import ssl
import struct
import uuid
from abc import ABC, abstractmethod
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import Self

Message = dict[str, Any]
TIMEOUT_SECONDS = 30
# The number and the leading fields of each payload. The fields are numbered from 1.
PAYLOADS = {
    "pre_exec": (
        10,
        "session_id call_number tool_name tool_params_hash estimated_cost_usd _ nonce",
    ),
    "pre_exec_response": (11, "session_id call_number verdict"),
    "post_exec": (12, "session_id call_number actual_cost_usd success"),
    "register": (13, "agent_id agent_version framework session_id"),
    "register_response": (14, "session_id"),
    "heartbeat": (15, "session_id"),
    "heartbeat_ack": (16, "session_id"),
    "error": (17, "code message"),
}
VERDICTS = {1: "ALLOW", 2: "DENY", 3: "HITL"}


class Connection(ABC):
    """The part of a client that does not depend on the transport."""

    def __init__(self, connected: socket.socket) -> None:
        connected.settimeout(TIMEOUT_SECONDS)
        self.socket = connected
        self.reader = connected.makefile("rb")

    def request(self, kind: str, fields: Message, message_id: str | None = None) -> Message:
        """Sends a request and returns the payload of its response."""
        sent = self.send(kind, fields, message_id)
        correlation_id, payload = self.receive()
        assert correlation_id == sent, payload
        return payload

    def send(self, kind: str, fields: Message, message_id: str | None = None) -> str:
        message_id = message_id or str(uuid.uuid4())
        self.socket.sendall(self.frame(self.envelope(kind, fields, message_id)))
        return message_id

    @abstractmethod
    def envelope(
        self, kind: str, fields: Message, message_id: str, version: str = "1.0.0"
    ) -> bytes: ...

    @abstractmethod
    def frame(self, data: bytes) -> bytes: ...

    @abstractmethod
    def receive(self) -> tuple[str, Message]:
        """Returns the correlation ID and the payload of the next envelope."""

    def is_closed(self) -> bool:
        return self.reader.read(1) == b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.reader.close()
        self.socket.close()


class Frames(Connection):
    def __init__(self, path: Path, key: bytes | None) -> None:
        super().__init__(unix_socket(path))
        self.key = key

    def envelope(
        self, kind: str, fields: Message, message_id: str, version: str = "1.0.0"
    ) -> bytes:
        number, names = PAYLOADS[kind]
        # The reversed order fails if the server encodes the payload again to check its HMAC.
        payload = encode({names.split().index(name) + 1: fields[name] for name in reversed(fields)})
        tag = hmac.digest(self.key or b"", payload, "sha256")
        return encode({1: version, 2: message_id, 6: tag, number: payload})

    def frame(self, data: bytes) -> bytes:
        return len(data).to_bytes(4, "big") + data

    def receive(self) -> tuple[str, Message]:
        envelope = decode(self.reader.read(int.from_bytes(self.reader.read(4), "big")))
        ((number, names),) = (entry for entry in PAYLOADS.values() if entry[0] in envelope)
        assert not self.key or envelope[6] == hmac.digest(self.key, envelope[number], "sha256")
        fields, payload = decode(envelope[number]), {}
        for index, name in enumerate(names.split(), 1):
            value = VERDICTS[fields[index]] if name == "verdict" else fields[index]
            payload[name] = value.decode() if isinstance(value, bytes) else value
        return envelope.get(3, b"").decode(), payload


class WebSocket(Connection):
    def __init__(self, address: str, context: ssl.SSLContext, header: str) -> None:
        host, port = address.rsplit(":", 1)
        super().__init__(
            context.wrap_socket(socket.create_connection((host, int(port))), server_hostname=host)
        )
        try:
            self.handshake(address, header)
        except OSError:
            self.__exit__()
            raise

    def handshake(self, address: str, header: str) -> None:
        # The key and the expected answer are the example in RFC 6455, section 1.3.
        self.socket.sendall(
            f"GET /v1/control HTTP/1.1\r\nHost: {address}\r\n{header}\r\n"
            "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
            "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n".encode()
        )
        lines = list(iter(lambda: self.reader.readline().strip(), b""))
        if not lines:
            raise ConnectionError("the node closed the connection")
        self.status = int(lines[0].split()[1])
        assert self.status != 101 or b"sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=" in lines

    def envelope(
        self, kind: str, fields: Message, message_id: str, version: str = "1.0.0"
    ) -> bytes:
        envelope = {"protocolVersion": version, "messageId": message_id, kind: fields}
        return json.dumps(envelope, default=lambda data: base64.b64encode(data).decode()).encode()

    def frame(self, data: bytes) -> bytes:
        """Returns a text frame with a 64-bit length, and a mask of zeros."""
        return b"\x81\xff" + len(data).to_bytes(8, "big") + bytes(4) + data

    def receive(self) -> tuple[str, Message]:
        kind, length = self.reader.read(2)
        assert kind == 0x81
        if length == 126:
            length = int.from_bytes(self.reader.read(2), "big")
        envelope = json.loads(self.reader.read(length))
        (payload,) = (envelope[name] for name in PAYLOADS if name in envelope)
        return envelope["correlation_id"], payload

    def is_closed(self) -> bool:
        return self.reader.read(4).startswith(b"\x88\x02") and super().is_closed()


def unix_socket(path: Path) -> socket.socket:
    connected = socket.socket(socket.AF_UNIX)
    connected.connect(str(path))
    connected.settimeout(TIMEOUT_SECONDS)
    return connected


def encode(fields: dict[int, Any]) -> bytes:
    """Encodes a protobuf message."""

    def varint(value: int) -> bytes:
        return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)

    encoded = b""
    for number, value in fields.items():
        if isinstance(value, int):
            encoded += varint(number << 3) + varint(value)
        elif isinstance(value, float):
            encoded += varint(number << 3 | 1) + struct.pack("<d", value)
        else:
            data = value.encode() if isinstance(value, str) else value
            encoded += varint(number << 3 | 2) + varint(len(data)) + data
    return encoded


def decode(data: bytes) -> dict[int, Any]:
    """Decodes a protobuf message into integers and bytes."""
    remaining = iter(data)

    def varint() -> int:
        byte = next(remaining, 0)
        return byte if byte < 128 else byte & 127 | varint() << 7

    fields: dict[int, Any] = {}
    while tag := varint():
        value = 8 if tag & 7 == 1 else varint()
        fields[tag >> 3] = bytes(next(remaining) for _ in range(value)) if tag & 7 else value
    return fields
