"""Redirects the requests of lm15, which has its own HTTP client. DSPy contains a copy of it."""

from __future__ import annotations

import copy
import dataclasses
import sys
from collections.abc import Callable
from inspect import iscoroutinefunction
from typing import Any

from haltgate._http.exchange import DROPPED_HEADERS, Exchange, complete, resolved, with_credentials
from haltgate._http.target import Target, find, origin
from haltgate._models.proxy import SDK_HEADER


def send(original: Callable[..., Any], transport: Any, request: Any) -> Any:
    """Replaces `StdlibTransport.stream` and `StdlibAsyncTransport._do_stream`."""
    if not (target := find(request.method, request.url)):
        return original(transport, request)
    exchange = _Exchange(target, original, transport, request)
    response = exchange.run(request.body or b"")
    return response if exchange.is_async else complete(response)


class _Exchange(Exchange):
    def __init__(self, target: Target, original: Any, transport: Any, request: Any) -> None:
        super().__init__(target, iscoroutinefunction(original))
        self._original, self._transport, self._request = original, transport, request
        self._module = sys.modules[original.__module__]
        self.connect_errors = (self._module.ConnectError,)

    def settings(self) -> tuple[str, Any]:
        own, url = self._transport, self._module.parse_url(self._request.url)
        via = self._module.proxy_route_for(url, proxy=own._proxy, trust_env=own._trust_env)
        http_proxy = via and with_credentials(origin(False, via.host, via.port), via.basic_auth)
        return http_proxy or "", url.is_tls and own._tls_half()._ctx

    def forward(self) -> Any:
        return self._original(self._transport, self._request)

    async def send(self, url: str, header: str) -> Any:
        # The copy shares the pool of the original.
        own, transport, via = self._request, copy.copy(self._transport), self.proxy.http_proxy
        transport._proxy, transport._trust_env = via and via.url, False
        if self.proxy.tls:
            transport._tls = copy.copy(self._transport._tls_half())
            transport._tls._ctx = self.proxy.tls
        kept = [pair for pair in own.headers if pair[0].lower().encode() not in DROPPED_HEADERS]
        request = dataclasses.replace(own, url=url, headers=[*kept, (SDK_HEADER, header)])
        response = await resolved(self._original(transport, request))
        response._chunks = (self.watch_async if self.is_async else self.watch)(response._chunks)
        return response, {name.lower(): value for name, value in response.headers}

    def connection_error(self, message: str) -> Any:
        return self._module.ConnectError(message)
