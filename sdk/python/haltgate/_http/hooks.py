"""Installs the redirect, which applies after `init`, in an adapter and in a wrapped client.

This module wraps the method through which each HTTP library sends its requests. It never imports a
library, because that is slow. An import hook wraps the methods of one that is imported later.

A redirect in the HTTP libraries covers every framework. The providers' SDKs are wrapped too, but
only so that they do not retry and hide a denial.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from inspect import iscoroutinefunction
from types import ModuleType
from typing import Any

from haltgate._adapters.interception import intercept, is_intercepted
from haltgate._http import for_http_client, for_httpx, for_lm15, target, unmetered
from haltgate._models.providers import provider_with_id
from haltgate._transport.requests import not_metered


def enable(providers: Mapping[str, str | None]) -> None:
    _install()
    target.named_providers = {url.rstrip("/"): id for url, id in providers.items()}


def _install() -> None:
    if _ImportHook not in sys.meta_path:
        sys.meta_path.insert(0, _ImportHook)
    for name, module in sys.modules.copy().items():
        if module is not None and (patch := _patch_for(name)):
            # This waits for another thread that is still importing the module.
            patch(import_module(name))


install_once = cache(_install)


def disable() -> None:
    target.named_providers = None


def named_providers() -> dict[str, str | None] | None:
    """Returns the argument of `enable`, or `None` if metering is off."""
    return target.named_providers


def check_providers(providers: object) -> None:
    """Raises an error unless `providers` is a valid argument for `enable`."""
    if not isinstance(providers, Mapping):
        raise TypeError(f"providers must map URLs to the IDs of providers, not {providers!r}")
    for url, id in providers.items():
        if not (isinstance(url, str) and url.startswith(("http://", "https://"))):
            raise ValueError(
                f"providers: {url!r} is not a URL that starts with http:// or https://"
            )
        if id is not None:
            provider_with_id(id)


def has_clients() -> bool:
    """Returns whether the program has imported a library whose requests are metered."""
    # Many programs import the standard library's clients without using them.
    names = _PATCHES.keys() - {"http.client"}
    return target.named_providers is not None and any(name in sys.modules for name in names)


def _intercept(cls: type, name: str, wrapper: Callable[..., Any]) -> None:
    # Replacing our wrapper would also remove those that tracing libraries have put around it.
    if not is_intercepted(getattr(cls, name)):
        intercept(cls, name, wrapper)


def _methods(wrapper: Callable[..., Any], *paths: str) -> Callable[[ModuleType], None]:
    """Returns a patch for methods such as `Client.send`. An old version can lack the class."""

    def patch(module: ModuleType) -> None:
        for cls, name in (path.split(".") for path in paths):
            if hasattr(module, cls):
                _intercept(getattr(module, cls), name, wrapper)

    return patch


def _within(context: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a wrapper that runs a method inside `context`, which gets the same arguments."""

    async def call_async(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with context(*args, **kwargs):
            return await original(*args, **kwargs)

    def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if iscoroutinefunction(original):
            return call_async(original, *args, **kwargs)
        with context(*args, **kwargs):
            return original(*args, **kwargs)

    return call


def _patch_httpcore(module: Any) -> None:
    for prefix, package in ("", module._sync), ("Async", module._async):
        _methods(for_httpx.queue_request, f"{prefix}PoolRequest.__init__")(package.connection_pool)
        for name in "ConnectionPool", "HTTPProxy":
            if hasattr(cls := getattr(module, prefix + name, object), "create_connection"):
                _intercept(cls, "create_connection", for_httpx.create_connection)


def _patch_sdk(module: ModuleType) -> None:
    for name in "SyncAPIClient", "AsyncAPIClient":
        if (cls := getattr(module, name, None)) and hasattr(cls, "request"):
            _intercept(cls, "request", _within(for_httpx.in_provider_sdk))


def _patch_http_client(module: ModuleType) -> None:
    # While a recorder such as vcrpy is active, the module has another class under this name.
    for cls in object.__subclasses__():
        if cls.__name__ == "HTTPConnection" and cls.__module__ == module.__name__:
            _intercept(cls, "putrequest", for_http_client.put_request)


def _patch_aiohttp(module: Any) -> None:
    cls, build = module.ClientSession, getattr(module, "build_client_middlewares", None)
    # aiohttp calls `build` only if there is a middleware.
    neutral = (lambda request, handler: handler(request),)

    def build_with_redirect(handler: Any, middlewares: Any) -> Any:
        from haltgate._http import for_aiohttp

        return build and build(partial(for_aiohttp.send, handler), middlewares)

    def request(original: Any, session: Any, method: str, str_or_url: Any, **options: Any) -> Any:
        if options.get("middlewares") is not None:
            options["middlewares"] = options["middlewares"] or neutral
        if not build and target.find(method.upper(), str(session._build_url(str_or_url))):
            raise not_metered("a request with a version of aiohttp before 3.12")
        return original(session, method, str_or_url, **options)

    _intercept(cls, "_request", request)
    if build and build.__module__ != __name__:
        module.build_client_middlewares = build_with_redirect
        cls._middlewares = property(
            lambda session: vars(session)["_middlewares"] or neutral,
            lambda session, value: vars(session).update(_middlewares=value),
        )


_patch_httpx = _methods(_within(for_httpx.sending), "Client.send", "AsyncClient.send")
_patch_lm15 = _methods(for_lm15.send, "StdlibTransport.stream", "StdlibAsyncTransport._do_stream")
# Patching a module again has no further effect.
_PATCHES: dict[str, Callable[[ModuleType], None]] = {
    "httpcore": _patch_httpcore,
    "httpcore2": _patch_httpcore,
    "httpx._client": _patch_httpx,
    "httpx2._client": _patch_httpx,
    "http.client": _patch_http_client,
    "urllib3.connection": _methods(for_http_client.connect, "HTTPSConnection.connect"),
    "urllib3.connectionpool": _methods(
        _within(for_http_client.opening), "HTTPConnectionPool.urlopen"
    ),
    "botocore.endpoint": _methods(_within(for_http_client.in_botocore), "Endpoint._send"),
    "aiohttp.client": _patch_aiohttp,
    "lm15.transports": _patch_lm15,
    "dspy._vendor.lm15.transports": _patch_lm15,
    "websockets.client": _methods(unmetered.open_websocket, "ClientProtocol.__init__"),
    "websocket._core": _methods(unmetered.open_websocket_client, "WebSocket.connect"),
    "grpc._channel": _methods(unmetered.open_channel, "Channel.__init__"),
    "grpc.aio._channel": _methods(unmetered.open_channel, "Channel.__init__"),
}


def _patch_for(name: str) -> Callable[[ModuleType], None] | None:
    # Most providers generate their SDKs with Stainless, which gives the module this name.
    return _patch_sdk if name.endswith("._base_client") else _PATCHES.get(name)


class _ImportHook:
    """A finder that patches modules as soon as they have been executed."""

    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if not (patch := _patch_for(name)):
            return None
        # Other hooks of this kind also ask every finder, so only the later ones are asked here.
        for finder in sys.meta_path[sys.meta_path.index(cls) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                loader: Any = _PatchingLoader(spec.loader, patch)
                spec.loader = loader
                return spec
        return None


class _PatchingLoader:
    def __init__(self, loader: Any, patch: Callable[[ModuleType], None]) -> None:
        self._loader, self._patch = loader, patch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        self._patch(module)
