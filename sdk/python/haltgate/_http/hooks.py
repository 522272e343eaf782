"""Meters the model requests of the whole process after `init`, and otherwise those of adapters.

This module wraps the method through which each HTTP library sends its requests. It never imports a
library, because that is slow. An import hook wraps the methods of one that is imported later.

Metering in the HTTP libraries covers every framework. Some providers' SDKs are wrapped too, but
only so that they do not retry and hide a denial.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from haltgate import _context
from haltgate._adapters.interception import assigned, intercept, is_intercepted
from haltgate._http import for_httpx, for_lm15, for_urllib, unmetered
from haltgate._http.exchange import Metering
from haltgate._models.call import announced_call, enclosing_call, proxied_session
from haltgate._models.providers import Provider, provider_with_id

# The provider ID at each URL that the application has named, or `None` while metering is off.
_named: dict[str, str | None] | None = None
# The host of the provider's client whose retry loop this context is in.
_sdk_host: ContextVar[str | None] = ContextVar("haltgate_sdk_host", default=None)


def enable(providers: Mapping[str, str | None]) -> None:
    global _named
    _install()
    _named = {url.rstrip("/"): id for url, id in providers.items()}


def _install() -> None:
    if _ImportHook not in sys.meta_path:
        sys.meta_path.insert(0, _ImportHook)
    for name, patch in _PATCHES.items():
        if sys.modules.get(name):
            # This waits for another thread that is still importing the module.
            patch(import_module(name))


install_once = cache(_install)


def disable() -> None:
    global _named
    _named = None


def named_providers() -> dict[str, str | None] | None:
    """Returns the argument of `enable`, or `None` if metering is off."""
    return _named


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
    names = _PATCHES.keys() - {"urllib.request", "http.client"}
    return _named is not None and any(name in sys.modules for name in names)


def covers(session: object) -> bool:
    """Returns whether the requests of this context count against `session`."""
    return _named is not None and _context.current() is session


def _intercept(cls: type, name: str, wrapper: Callable[..., Any]) -> None:
    # Replacing our wrapper would also remove those that tracing libraries have put around it.
    if not is_intercepted(getattr(cls, name)):
        intercept(cls, name, wrapper)


def _patch_httpx(module: ModuleType) -> None:
    _intercept(module.Client, "send", _send_httpx)
    _intercept(module.AsyncClient, "send", _send_httpx_async)
    _intercept(module.Client, "_send_single_request", _send_hop)
    _intercept(module.AsyncClient, "_send_single_request", _send_hop_async)


def _send_hop(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return _metered(for_httpx.send_hop, original, *args, **kwargs)


async def _send_hop_async(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return await _metered(for_httpx.send_hop, original, *args, **kwargs)


def _send_httpx(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with for_httpx.wrapping_denials(bool(_sdk_host.get())):
        return _metered(for_httpx.send, original, *args, **kwargs)


async def _send_httpx_async(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with for_httpx.wrapping_denials(bool(_sdk_host.get())):
        return await _metered(for_httpx.send_async, original, *args, **kwargs)


def _patch_requests(module: ModuleType) -> None:
    def send(
        original: Callable[..., Any], adapter: Any, request: Any, *args: Any, **kw: Any
    ) -> Any:
        kw |= zip(("stream", "timeout", "verify", "cert", "proxies"), args, strict=False)
        return _metered(for_urllib.send_requests, original, adapter, request, **kw)

    _intercept(module.HTTPAdapter, "send", send)


def _patch_botocore(module: ModuleType) -> None:
    _intercept(module.Endpoint, "create_request", for_urllib.create_botocore_request)
    _intercept(module.Endpoint, "_send", partial(_metered, for_urllib.send_botocore))


def _patch_aiohttp(module: ModuleType) -> None:
    def request(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        from haltgate._http import for_aiohttp

        return _metered(for_aiohttp.request, original, *args, **kwargs)

    _intercept(module.ClientSession, "_request", request)


def _patch_lm15(module: ModuleType) -> None:
    _intercept(module.StdlibTransport, "stream", partial(_metered, for_lm15.send))
    _intercept(module.StdlibAsyncTransport, "_do_stream", partial(_metered, for_lm15.send_async))
    source: Any = sys.modules[module.StdlibAsyncTransport.__module__]
    if hasattr(source, "wait_for") and not isinstance(source.wait_for, partial):
        source.wait_for = partial(for_lm15.wait_for, source.wait_for, source.ReadTimeout)


def _patch_method(cls: str, name: str, send: Callable[..., Any]) -> Callable[[ModuleType], None]:
    def patch(module: ModuleType) -> None:
        # Versions of `websockets` before 11 lack the class.
        if hasattr(module, cls):
            _intercept(getattr(module, cls), name, partial(_metered, send))

    return patch


def _patch_sdk(module: ModuleType) -> None:
    """Makes a provider's SDK raise a denial, instead of retrying and hiding it."""

    def request(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with _in_sdk(args[0]):
            return original(*args, **kwargs)

    async def request_async(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with _in_sdk(args[0]):
            return await original(*args, **kwargs)

    _intercept(module.SyncAPIClient, "request", request)
    _intercept(module.AsyncAPIClient, "request", request_async)


@contextmanager
def _in_sdk(client: Any) -> Iterator[None]:
    with assigned(_sdk_host, client.base_url.host), for_httpx.unwrapping_denials():
        yield


# Patching a module again has no further effect.
_PATCHES: dict[str, Callable[[ModuleType], None]] = {
    "httpx._client": _patch_httpx,
    "httpx2._client": _patch_httpx,
    "requests.adapters": _patch_requests,
    "botocore.endpoint": _patch_botocore,
    "aiohttp.client": _patch_aiohttp,
    "lm15.transports": _patch_lm15,
    "dspy._vendor.lm15.transports": _patch_lm15,
    "openai._base_client": _patch_sdk,
    "anthropic._base_client": _patch_sdk,
    "groq._base_client": _patch_sdk,
    "cerebras.cloud.sdk._base_client": _patch_sdk,
    "together._base_client": _patch_sdk,
    "urllib.request": _patch_method("AbstractHTTPHandler", "do_open", for_urllib.send_urllib),
    "http.client": _patch_method("HTTPConnection", "putrequest", unmetered.put_request),
    "websockets.client": _patch_method("ClientProtocol", "__init__", unmetered.open_websocket),
    "websocket._core": _patch_method("WebSocket", "connect", unmetered.open_websocket_client),
    "grpc._channel": _patch_method("Channel", "__init__", unmetered.open_channel),
    "grpc.aio._channel": _patch_method("Channel", "__init__", unmetered.open_channel),
}


def _metered(
    send: Callable[..., Any], original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Calls a library's replacement for `original`, unless metering is off."""
    named, adapter, announced = _named, enclosing_call.get(), announced_call()
    if named is None and not (adapter or proxied_session.get()):
        return original(*args, **kwargs)
    providers: dict[str, Provider | None] = {
        url: provider_with_id(id) if id else None for url, id in (named or {}).items()
    }
    outer = adapter or announced
    # Without `init`, the adapter counts what this layer cannot.
    counts_anything = named is None or bool(announced and announced._is_counting)
    metering = Metering(
        # An adapter can have its own session.
        outer._session if outer else proxied_session.get() or _CurrentSession(),
        outer._fields.get("subagent") if outer else None,
        providers=providers,
        model_host=_sdk_host.get() if send in (for_httpx.send, for_httpx.send_async) else None,
        counts_unknown_paths=counts_anything or bool(adapter and adapter._is_counting),
        counts_unknown_options=counts_anything,
    )
    return send(metering, original, *args, **kwargs)


class _CurrentSession:
    """Forwards to the current session, which only a model request needs."""

    def __getattr__(self, name: str) -> Any:
        return getattr(_context.current(), name)


class _ImportHook:
    """A finder that patches the modules in `_PATCHES` as soon as they have been executed."""

    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in _PATCHES:
            return None
        # Other hooks of this kind also ask every finder, so only the later ones are asked here.
        for finder in sys.meta_path[sys.meta_path.index(cls) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                loader: Any = _PatchingLoader(spec.loader)
                spec.loader = loader
                return spec
        return None


class _PatchingLoader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        _PATCHES[module.__name__](module)
