"""Redirects the requests of aiohttp, below its middlewares and the method that mocks replace."""

from __future__ import annotations

import asyncio
import copy
import errno
from collections.abc import Callable
from typing import Any

import aiohttp  # pyright: ignore[reportMissingImports]

from haltgate._http.exchange import DROPPED_HEADERS, Exchange, with_credentials
from haltgate._http.target import Target, find
from haltgate._models.proxy import SDK_HEADER
from haltgate._transport.requests import not_metered


async def send(handler: Callable[[Any], Any], request: Any) -> Any:
    is_upgrade = "upgrade" in request.headers
    if not (target := find(request.method, str(request.url), is_upgrade)):
        return await handler(request)
    if is_upgrade:
        raise not_metered("a WebSocket connection")
    if body := await request.body.as_bytes() if request.body else b"":
        await request.update_body(body)
    return await _Exchange(target, request, handler).run(body)


class _Exchange(Exchange):
    connect_errors = aiohttp.ClientConnectorError, aiohttp.ClientHttpProxyError

    def __init__(self, target: Target, request: Any, handler: Callable[[Any], Any]) -> None:
        super().__init__(target, is_async=True)
        self._request, self._handler = request, handler

    def settings(self) -> tuple[str, Any]:
        request, connector = self._request, self._request.session.connector
        if not isinstance(connector, aiohttp.TCPConnector) or "socks" in type(connector).__module__:
            raise not_metered("a request through a SOCKS proxy or a Unix socket")
        if connector._get_fingerprint(request):
            raise not_metered("a request with a pinned certificate")
        header = (request.proxy_headers or {}).get("proxy-authorization")
        header = request.proxy_auth.encode() if request.proxy_auth else header
        http_proxy = with_credentials(str(request.proxy), header) if request.proxy else ""
        return http_proxy, connector._get_ssl_context(request)

    def forward(self) -> Any:
        return self._handler(self._request)

    async def send(self, url: str, header: str) -> Any:
        own, request, parse = self._request, copy.copy(self._request), type(self._request.url)
        request.url, request.headers = parse(url, encoded=True), own.headers.copy()
        for name in DROPPED_HEADERS:
            request.headers.popall(name.decode(), None)
        request.headers.update({"host": self.proxy.address.netloc, SDK_HEADER: header})
        request.proxy = self.proxy.http_proxy and parse(self.proxy.http_proxy.url)
        request.proxy_auth = request.proxy_headers = request.server_hostname = None
        request._ssl = self.proxy.tls or True
        # The response, its errors and the traces show the original request.
        request.response_class = lambda *args, **options: own.response_class(
            *args, **{**options, "request_info": own.request_info}
        )
        head = own.method, own.url
        request._on_headers_request_sent = lambda *_: own._on_headers_request_sent(
            *head, own.headers
        )
        request._on_chunk_request_sent = lambda *args: own._on_chunk_request_sent(*head, args[-1])
        try:
            response = await self._handler(request)
        except aiohttp.ConnectionTimeoutError as error:
            error.args = (f"Connection timeout to host {own.url}",)
            raise
        if not response.content.is_eof():
            response.content = _Body(self, response.content)
        return response, response.headers

    def connection_error(self, message: str) -> Any:
        cause = OSError(errno.ECONNABORTED, message)
        return aiohttp.ClientConnectorError(self._request.connection_key, cause)


class _NoFlowControl:
    """Stands for the connection of a `_Body`, which is only read on demand."""

    _reading_paused = False

    def pause_reading(self, **_: object) -> None:
        pass

    resume_reading = pause_reading


class _Body(aiohttp.StreamReader):
    def __init__(self, exchange: Exchange, content: Any) -> None:
        protocol: Any = _NoFlowControl()
        limit = content.get_read_buffer_limits()[0]
        super().__init__(protocol, limit, loop=asyncio.get_running_loop())
        self._exchange, self._content = exchange, content

    async def _wait(self, func_name: str) -> None:
        try:
            self.feed_data(await self._content.readany())
        except aiohttp.ClientError:
            await self._exchange.raise_if_stopped()
            raise
        if self._content.at_eof():
            self.feed_eof()

    def set_exception(self, *args: Any, **kwargs: Any) -> None:
        super().set_exception(*args, **kwargs)
        self._content.set_exception(*args, **kwargs)
