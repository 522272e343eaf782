"""Writes and reads `application/vnd.amazon.eventstream`, the format of Amazon Bedrock's streams.

See https://smithy.io/2.0/aws/amazon-eventstream.html. Bedrock's headers are all strings.
"""

import struct
from collections.abc import Iterator, Mapping
from zlib import crc32

CONTENT_TYPE = "application/vnd.amazon.eventstream"
_STRING = 7


def encode(headers: Mapping[str, str], payload: bytes) -> bytes:
    """Returns one frame."""
    head = b"".join(
        bytes([len(name)]) + name.encode() + struct.pack(">BH", _STRING, len(text)) + text.encode()
        for name, text in headers.items()
    )
    prelude = struct.pack(">II", 16 + len(head) + len(payload), len(head))
    return _with_checksum(_with_checksum(prelude) + head + payload)


def decode(data: bytes) -> Iterator[tuple[dict[str, str], bytes]]:
    """Yields the headers and the payload of each frame. Raises `ValueError` for an invalid one."""
    while data:
        length, head_length = (int.from_bytes(data[at : at + 4], "big") for at in (0, 4))
        frame, data = data[:length], data[length:]
        if frame[:12] != _with_checksum(frame[:8]) or frame != _with_checksum(frame[:-4]):
            raise ValueError("a frame of the event stream is incomplete or has a wrong checksum")
        head, headers = frame[12 : 12 + head_length], {}
        while head:
            name, head = head[1 : 1 + head[0]], head[1 + head[0] :]
            kind, size = struct.unpack_from(">BH", head)
            if kind != _STRING:
                raise ValueError(f"the header {name!r} is not a string")
            headers[name.decode()], head = head[3 : 3 + size].decode(), head[3 + size :]
        yield headers, frame[12 + head_length : -4]


def _with_checksum(data: bytes) -> bytes:
    return data + struct.pack(">I", crc32(data))
