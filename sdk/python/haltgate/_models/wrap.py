"""Copies of the providers' clients that send their requests through a metered HTTP client.

A copy is an ordinary instance of the client's own class, so type checks and frameworks accept it.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

from haltgate._adapters.interception import assigned
from haltgate._http import hooks
from haltgate._http.target import model_host, wrapping
from haltgate._models.providers import provider_with_id
from haltgate._transport.requests import not_metered

# WebSocket connections do not use the HTTP client. No library can connect to this URL.
_WEBSOCKET_URL = "haltgate-cannot-meter-websockets://invalid"


def wrap_client(client: Any, session: object, subagent: str | None, provider: str | None) -> Any:
    """Returns a metered copy of `client`, or raises `TypeError` if it is not supported."""
    metering = session, subagent, provider and provider_with_id(provider)["id"]
    hooks.install_once()
    for base in type(client).__mro__:
        package = base.__module__.partition(".")[0]
        if package in ("openai", "anthropic") and base.__name__ == "BaseClient":
            return _meter_copy(type(client).copy(client), metering)
        if base.__module__ == "google.genai.client" and base.__name__.endswith("Client"):
            return _wrap_google(client, base, metering)
    raise TypeError(
        f"cannot wrap an object of type {type(client).__name__}; pass a client of the openai, "
        "anthropic or google-genai package, such as openai.OpenAI(), or use session.model_call"
    )


def _meter_copy(client: Any, metering: object) -> Any:
    """Adds metering to a copy of an OpenAI or Anthropic client, and to its future copies."""
    client._client = _metered_client(client._client, metering)

    def copy_client(**options: Any) -> Any:
        return _meter_copy(type(client).copy(client, **options), metering)

    client.copy = client.with_options = copy_client
    if hasattr(client, "websocket_base_url"):
        prepare_url = client._prepare_url

        def refuse_websockets(url: str) -> Any:
            return _refuse_websocket() if url.startswith(_WEBSOCKET_URL) else prepare_url(url)

        client.websocket_base_url, client._prepare_url = _WEBSOCKET_URL, refuse_websockets
    return client


def _metered_client(inner: Any, metering: object) -> Any:
    """Returns an HTTP client that sends through `inner`, with `metering` as `wrapping`."""
    inner = inner._inner if isinstance(inner, _Client) else inner
    for base in type(inner).__mro__:
        library = base.__module__.partition(".")[0]
        if library in ("httpx", "httpx2") and base.__name__ in ("Client", "AsyncClient"):
            return _metered_class(base)(inner, metering)
    raise TypeError(f"cannot meter a client that sends its requests with {type(inner).__name__}")


@functools.cache
def _metered_class(base: Any) -> Any:
    # The providers' SDKs check the type of their HTTP client.
    mixin = _Client if base.__name__ == "Client" else _AsyncClient
    return type(f"Metered{base.__name__}", (mixin, base), {})


class _Client:
    def __init__(self, inner: Any, metering: object) -> None:
        self._inner, self._metering, self.build_request = inner, metering, inner.build_request

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def send(self, request: Any, **options: Any) -> Any:
        with assigned(wrapping, self._metering), assigned(model_host, request.url.host):
            return self._inner.send(request, **options)

    def close(self) -> None:
        """Leaves the connections open, because they belong to the original client."""


class _AsyncClient(_Client):
    async def send(self, request: Any, **options: Any) -> Any:
        with assigned(wrapping, self._metering), assigned(model_host, request.url.host):
            return await self._inner.send(request, **options)

    async def aclose(self) -> None:
        """See `close`."""


def _wrap_google(client: Any, base: Any, metering: object) -> Any:
    """Returns a metered copy of a `genai.Client`, or of its `aio` attribute."""
    original = client._api_client
    has_mtls = (
        getattr(original, "_use_google_auth_sync", bool)() or not original._async_httpx_client
    )
    if has_mtls or getattr(original._http_options, "aiohttp_client", None):
        raise TypeError(
            "cannot wrap a google-genai client that uses aiohttp_client or automatic mutual TLS; "
            "set httpx_client and httpx_async_client in its http_options instead"
        )
    api = copy.copy(original)
    # This reference keeps the original alive, because its finalizer closes the shared connections.
    api._original_client = client
    api._httpx_client, api._async_httpx_client = (
        _metered_client(inner, metering)
        for inner in (original._httpx_client, original._async_httpx_client)
    )
    # With these options, the SDK uses neither aiohttp nor requests, and closes nothing.
    api._http_options = original._http_options.model_copy(
        update={"httpx_client": api._httpx_client, "httpx_async_client": api._async_httpx_client}
    )
    api._aiohttp_sessions, api._authorized_session = {}, None
    api._websocket_ssl_ctx = _NoWebSockets()
    wrapped = object.__new__(type(client))
    if base.__name__ == "AsyncClient":
        base.__init__(wrapped, api)
    else:
        wrapped._get_api_client = lambda **_: api
        base.__init__(wrapped)
    getattr(wrapped, "aio", wrapped)._live = _NoWebSockets()
    return wrapped


class _NoWebSockets(Mapping[str, Any]):
    """Replaces the Live API and the WebSocket options of Google's SDK, and raises when used."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        _refuse_websocket()

    def __getitem__(self, name: str) -> Any:
        _refuse_websocket()

    def __iter__(self) -> Iterator[str]:
        _refuse_websocket()

    def __len__(self) -> int:
        return 1


def _refuse_websocket() -> NoReturn:
    raise not_metered("a WebSocket connection")
