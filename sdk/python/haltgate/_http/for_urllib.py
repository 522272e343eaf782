"""Meters the requests of `requests`, botocore and `urllib`, which are built on `http.client`."""

from __future__ import annotations

import copy
import functools
import io
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

from haltgate._adapters.interception import assigned
from haltgate._http import exchange
from haltgate._http.exchange import FIELD_MASK, Metering, Stream, without_length
from haltgate._tags import TAGS_HEADER

_CHUNK_BYTES = 64 << 10
is_checked: ContextVar[bool] = ContextVar("haltgate_is_checked", default=False)
"""Whether the request that `http.client` is sending has passed through this module."""


def send_requests(
    metering: Metering, original: Callable[..., Any], adapter: Any, request: Any, /, **options: Any
) -> Any:
    """Replaces `HTTPAdapter.send`, which is `original`."""

    def with_body(body: bytes) -> Any:
        copy = request.copy()
        copy.body = body
        without_length(copy.headers, "transfer-encoding", FIELD_MASK)["Content-Length"] = str(
            len(body)
        )
        return copy

    def proxy() -> Any:
        return sys.modules["requests.utils"].select_proxy(request.url, options.get("proxies"))

    send = functools.partial(original, adapter, **options)
    return exchange.send(_Request(request, send, with_body, proxy, can_sign=False), metering)


def create_botocore_request(
    original: Callable[..., Any], endpoint: Any, params: Any, *args: Any, **kwargs: Any
) -> Any:
    """Replaces `Endpoint.create_request`, which signs a request, so that it can be repeated."""
    request = original(endpoint, params, *args, **kwargs)
    request._haltgate_sign = lambda body: original(
        endpoint, {**params, "body": body}, *args, **kwargs
    )
    return request


def send_botocore(
    metering: Metering, original: Callable[..., Any], endpoint: Any, request: Any
) -> Any:
    """Replaces `Endpoint._send`, which is `original`."""

    def with_body(body: bytes) -> Any:
        # The request may have been created before `init`.
        if body == request.body or not can_sign:
            return request
        signed = request._haltgate_sign(body)
        # Handlers of the event `before-send` can have added headers.
        for name in request.headers.keys() - signed.headers.keys():
            signed.headers[name] = request.headers[name]
        return signed

    def proxy() -> Any:
        return endpoint.http_session._proxy_config.proxy_url_for(request.url)

    can_sign = hasattr(request, "_haltgate_sign")
    send = functools.partial(original, endpoint)
    return exchange.send(_Request(request, send, with_body, proxy, can_sign), metering)


def send_urllib(
    metering: Metering,
    original: Callable[..., Any],
    handler: Any,
    http_class: Any,
    req: Any,
    **options: Any,
) -> Any:
    """Replaces `AbstractHTTPHandler.do_open`, which is `original`."""
    headers = {name.lower(): value for name, value in req.header_items()}
    head = SimpleNamespace(
        method=req.get_method(), url=req.full_url, headers=headers, body=req.data
    )

    def with_body(body: bytes) -> Any:
        # urllib does not decompress a response.
        kept = without_length(dict(headers), "transfer-encoding", "accept-encoding", FIELD_MASK)
        return SimpleNamespace(headers=kept, body=body)

    def send(parts: Any) -> Any:
        request = req
        if parts is not head or head.body is not req.data or TAGS_HEADER in headers:
            request = copy.copy(req)
            request.headers, request.unredirected_hdrs = parts.headers, {}
            request.data = parts.body
        return original(handler, http_class, request, **options)

    def proxy() -> Any:
        return req._tunnel_host and f"http://{req.host}"

    return exchange.send(_UrllibRequest(head, send, with_body, proxy, can_sign=False), metering)


class _Request:
    def __init__(
        self,
        request: Any,
        send: Callable[[Any], Any],
        with_body: Callable[[bytes], Any],
        proxy: Callable[[], str | None],
        can_sign: bool,
    ) -> None:
        self._request, self._send, self._with_body, self._proxy = request, send, with_body, proxy
        self.method, self.url, self.headers = request.method, request.url, request.headers
        self.can_sign = can_sign

    def proxy(self) -> str | None:
        return self._proxy()

    def read(self) -> bytes:
        body = self._request.body
        body = body.read() if hasattr(body, "read") else body or b""
        parts = [body] if isinstance(body, (str, bytes, bytearray)) else body
        content = b"".join(part.encode() if isinstance(part, str) else part for part in parts)
        self._request.body = content
        return content

    def forward(self) -> Any:
        return self._send_checked(self._request)

    def send(self, body: bytes) -> Any:
        return _Response(self._send_checked(self._with_body(body)))

    def _send_checked(self, request: Any) -> Any:
        with assigned(is_checked, True):
            return self._send(request)


class _UrllibRequest(_Request):
    def send(self, body: bytes) -> Any:
        return _UrllibResponse(self._send_checked(self._with_body(body)))


class _Response:
    def __init__(self, response: Any) -> None:
        self.original, self._raw, self.status = response, response.raw, response.status_code
        self.content_type = response.headers.get("content-type", "")

    def chunks(self) -> Iterator[bytes]:
        # botocore has already read a response that is not a stream.
        if isinstance(self.original._content, bytes):
            yield self.original._content
        elif hasattr(self.original, "iter_content"):
            # This copy reads from the connection, and raises the errors of `requests`.
            reader = type(self.original)()
            reader.raw = self._raw
            yield from reader.iter_content(_CHUNK_BYTES)
        else:
            yield from self._raw.stream(_CHUNK_BYTES, decode_content=True)

    def close(self) -> None:
        self._raw.close()

    def socket(self) -> Any:
        return self._raw.connection.sock

    def with_body(self, body: bytes | Stream) -> Any:
        if "content-encoding" in self.original.headers or not isinstance(body, bytes):
            without_length(self.original.headers)
        self.original.raw = _Body(self._raw, body)
        return self.original


class _UrllibResponse:
    def __init__(self, response: Any) -> None:
        self.original, self.status, self.close = response, response.status, response.close
        self.content_type = response.headers.get("content-type", "")

    def chunks(self) -> Iterator[bytes]:
        while chunk := self.original.read1(_CHUNK_BYTES):
            yield chunk

    def socket(self) -> Any:
        return self.original.fp.raw._sock

    def with_body(self, body: bytes | Stream) -> Any:
        original, kind = self.original, self.original.__class__
        # With the bytes that are still missing, reading a truncated body fails as usual.
        length = len(body) + (original.length or 0) if isinstance(body, bytes) else None
        response, reader = kind.__new__(kind), io.BufferedReader(_Body(original, body))
        vars(response).update(vars(original), fp=reader, chunked=False, length=length)
        return response


class _Body(io.RawIOBase):
    """Takes the place of a raw response, to which it forwards everything but reading."""

    def __init__(self, raw: Any, body: Any) -> None:
        self._raw, self._body, self._rest = raw, body, b""
        self._chunks: Iterator[bytes] = iter([body] if isinstance(body, bytes) else body)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._raw, name)

    def readable(self) -> bool:
        return True

    def stream(self, amt: int | None = None, decode_content: object = None) -> Iterator[bytes]:
        while chunk := self.read(amt or _CHUNK_BYTES):
            yield chunk

    def read(self, amt: int | None = None, *_: object, **__: object) -> bytes:
        if amt is None or amt < 0:
            return b"".join(self.stream())
        self._rest = self._rest or next(self._chunks, b"")
        chunk, self._rest = self._rest[:amt], self._rest[amt:]
        return chunk

    read1 = read

    def readinto(self, buffer: Any) -> int:
        chunk = self.read(len(buffer))
        buffer[: len(chunk)] = chunk
        return len(chunk)

    def close(self) -> None:
        if isinstance(self._body, Stream):
            self._body.abandon()
        self._raw.close()
        super().close()
