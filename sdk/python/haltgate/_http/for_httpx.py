"""Redirects the requests of `httpx` and of its successor `httpx2`, inside their connection pools.

Mocks replace a transport or the public methods of a pool. The redirect is below both: it takes the
place of the connection for a queued request. The connections to the proxy are in the client's own
pool, so they have its limits and are closed with it.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from haltgate._adapters.interception import assigned
from haltgate._http.exchange import DROPPED_HEADERS, Exchange, complete, resolved, with_credentials
from haltgate._http.target import Target, find, model_host, origin, seen_urls, warn_about_mock
from haltgate._models.call import stopped_error
from haltgate._models.providers import BY_ID
from haltgate._models.proxy import SDK_HEADER
from haltgate._transport.requests import not_metered
from haltgate.verdict import Denied

_is_in_retry_loop = ContextVar("haltgate_is_in_retry_loop", default=False)


def queue_request(original: Callable[..., Any], slot: Any, request: Any) -> None:
    """Replaces the constructor of httpcore's `PoolRequest`."""
    original(slot, request)
    is_upgrade = any(name.lower() == b"upgrade" for name, _ in request.headers)
    if request.url.scheme and (
        target := find(request.method.decode(), _text(request.url), is_upgrade)
    ):
        if is_upgrade:
            raise not_metered("a WebSocket connection")
        # The pool calls the constructor, but does not pass itself.
        slot.connection = _Exchange(target, sys._getframe(2).f_locals["self"], slot)


def create_connection(original: Callable[..., Any], pool: Any, origin: Any) -> Any:
    """Replaces the method of a pool, so that the client's settings do not apply to the proxy."""
    if not (proxy := vars(pool).get("_haltgate_proxies", {}).get(str(origin))):
        return original(pool, origin)
    core = sys.modules[type(origin).__module__.partition(".")[0]]
    prefix = "Async" if hasattr(pool, "aclose") else ""
    options = {"ssl_context": proxy.tls, "keepalive_expiry": pool._keepalive_expiry}
    if via := proxy.http_proxy:
        auth = tuple(via.credentials.split(":", 1)) if via.credentials else None
        options |= {"proxy_url": repr(via), "proxy_auth": auth}
    kind = getattr(core, prefix + ("HTTPProxy" if via else "ConnectionPool"))
    return kind(**options).create_connection(origin)


class _Exchange(Exchange):
    def __init__(self, target: Target, pool: Any, slot: Any) -> None:
        super().__init__(target, is_async=hasattr(pool, "aclose"))
        self._pool, self._slot, self._request = pool, slot, slot.request
        self._core = sys.modules[type(slot).__module__.partition(".")[0]]
        self.connect_errors = self._core.ConnectError, self._core.ProxyError

    def handle_request(self, request: Any) -> Any:
        request.stream = self._core._models.ByteStream(body := b"".join(request.stream))
        return complete(self.run(body))

    async def handle_async_request(self, request: Any) -> Any:
        body = b"".join([chunk async for chunk in request.stream])
        request.stream = self._core._models.ByteStream(body)
        return await self.run(body)

    def settings(self) -> tuple[str, Any]:
        pool, proxy = self._pool, getattr(self._pool, "_proxy", None)
        if pool._uds:
            raise not_metered("a request through a Unix socket")
        url = proxy.url if proxy else getattr(pool, "_proxy_url", None)
        pairs = proxy.headers if proxy else getattr(pool, "_proxy_headers", ())
        authorization = {name.lower(): value for name, value in pairs}.get(b"proxy-authorization")
        http_proxy = with_credentials(bytes(url).decode(), authorization) if url else ""
        return http_proxy, pool._ssl_context

    def forward(self) -> Any:
        return self._send_from_pool(self._request)

    async def send(self, url: str, header: str) -> Any:
        own = self._request
        headers = [pair for pair in own.headers if pair[0].lower() not in DROPPED_HEADERS]
        headers += [("host", self.proxy.address.netloc), (SDK_HEADER, header)]
        request = self._core.Request(own.method, url, headers=headers, content=own.stream)
        request.extensions = {**own.extensions, "sni_hostname": None}
        vars(self._pool).setdefault("_haltgate_proxies", {})[str(request.url.origin)] = self.proxy
        response = await self._send_from_pool(request)
        response.stream = _Body(self, response.stream)
        return response, {n.decode().lower(): v.decode("latin-1") for n, v in response.headers}

    async def read(self, response: Any) -> Any:
        try:
            return await response.aread() if self.is_async else response.read()
        finally:
            await resolved(response.aclose() if self.is_async else response.close())

    def connection_error(self, message: str) -> Any:
        return self._core.ConnectError(message)

    async def _send_from_pool(self, request: Any) -> Any:
        """Does the work of the pool's `handle_request`, which a recorder may have replaced."""
        pool, slot = self._pool, self._slot
        while True:
            with pool._optional_thread_lock:
                slot.request = request
                slot.clear_connection()
                closing = pool._assign_requests_to_connections()
            await resolved(pool._close_connections(closing))
            timeout = request.extensions.get("timeout", {}).get("pool")
            connection = await resolved(slot.wait_for_connection(timeout))
            with suppress(self._core.ConnectionNotAvailable):
                if self.is_async:
                    return await connection.handle_async_request(request)
                return connection.handle_request(request)


class _Body:
    def __init__(self, exchange: Exchange, stream: Any) -> None:
        self._exchange, self._stream = exchange, stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def __iter__(self) -> Iterator[bytes]:
        return self._exchange.watch(self._stream)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._exchange.watch_async(self._stream)


def _text(url: Any) -> str:
    start = origin(url.scheme in (b"https", b"wss"), url.host.decode(), url.port)
    return f"{start}{url.target.decode()}"


class _WrappedDenial(BaseException):
    """Carries a denial through an SDK that would retry it or report it as a connection error."""


@contextmanager
def in_provider_sdk(client: Any, *_: Any, **__: Any) -> Iterator[None]:
    """Surrounds the retry loop of a generated SDK, which may be for any kind of service."""
    # The package of a provider has the provider's ID as its name.
    owners = (BY_ID.get(base.__module__.partition(".")[0]) for base in type(client).__mro__)
    has_only_models = any(each and not each.get("has_shared_hosts") for each in owners)
    host = client.base_url.host if has_only_models else None
    try:
        with assigned(model_host, host), assigned(_is_in_retry_loop, True):
            yield
    except _WrappedDenial as wrapped:
        raise wrapped.args[0] from wrapped.args[0].__cause__


@contextmanager
def sending(client: Any, request: Any, **_: Any) -> Iterator[None]:
    """Surrounds `Client.send`, and notices a model request that bypasses the redirect."""
    seen: list[str] = []
    try:
        pool = getattr(client._transport_for_url(request.url), "_pool", None)
        if not hasattr(pool, "_assign_requests_to_connections"):
            is_old = type(pool).__module__.startswith("httpcore")
            if _unless_halted(request) and is_old:
                raise not_metered("a request with this version of httpcore")
        with assigned(seen_urls, seen):
            yield
        if not seen and (target := _unless_halted(request)):
            warn_about_mock(target.url, target.step)
    except Denied as denial:
        if _is_in_retry_loop.get():
            raise _WrappedDenial(denial) from None
        raise


def _unless_halted(request: Any) -> Target | None:
    """Returns the target of a request that should be metered, or raises `RunStopped`."""
    target, body = find(request.method, str(request.url)), getattr(request, "_content", b"")
    if not target or target.route.is_free or target.is_other_service(body):
        return None
    if reason := target.session.halted:
        raise stopped_error(reason)
    return None if target.is_for_call(body) else target
