"""Meters the model requests of the whole process after `init`, and otherwise those of adapters.

This module wraps the method through which each HTTP library sends its requests. It never imports a
library, because that is slow. An import hook wraps the methods of one that is imported later.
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
from haltgate._http import for_httpx, for_lm15, for_urllib3
from haltgate._http.exchange import Metering
from haltgate._models.call import announced_call, enclosing_call
from haltgate._models.providers import Provider, provider_with_id

# The provider ID at each URL that the application has named, or `None` while metering is off.
_named: dict[str, str | None] | None = None
# Whether this context is in the retry loop of an OpenAI or Anthropic client.
_is_in_sdk: ContextVar[bool] = ContextVar("haltgate_is_in_sdk", default=False)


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
    return _named is not None and any(name in sys.modules for name in _PATCHES)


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


def _send_httpx(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with for_httpx.wrapping_denials(_is_in_sdk.get()):
        return _metered(for_httpx.send, original, *args, **kwargs)


async def _send_httpx_async(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with for_httpx.wrapping_denials(_is_in_sdk.get()):
        return await _metered(for_httpx.send_async, original, *args, **kwargs)


def _patch_requests(module: ModuleType) -> None:
    def send(
        original: Callable[..., Any], adapter: Any, request: Any, *args: Any, **kw: Any
    ) -> Any:
        kw |= zip(("stream", "timeout", "verify", "cert", "proxies"), args, strict=False)
        return _metered(for_urllib3.send_requests, original, adapter, request, **kw)

    _intercept(module.HTTPAdapter, "send", send)


def _patch_botocore(module: ModuleType) -> None:
    _intercept(module.Endpoint, "create_request", for_urllib3.create_botocore_request)
    _intercept(module.Endpoint, "_send", partial(_metered, for_urllib3.send_botocore))


def _patch_aiohttp(module: ModuleType) -> None:
    def request(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        from haltgate._http import for_aiohttp

        return _metered(for_aiohttp.request, original, *args, **kwargs)

    _intercept(module.ClientSession, "_request", request)


def _patch_lm15(module: ModuleType) -> None:
    _intercept(module.StdlibTransport, "stream", partial(_metered, for_lm15.send))
    _intercept(module.StdlibAsyncTransport, "_do_stream", partial(_metered, for_lm15.send_async))


def _patch_sdk(module: ModuleType) -> None:
    """Makes the SDKs of OpenAI and Anthropic raise a denial, instead of retrying and hiding it."""

    def request(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with _in_sdk():
            return original(*args, **kwargs)

    async def request_async(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with _in_sdk():
            return await original(*args, **kwargs)

    _intercept(module.SyncAPIClient, "request", request)
    _intercept(module.AsyncAPIClient, "request", request_async)


@contextmanager
def _in_sdk() -> Iterator[None]:
    with assigned(_is_in_sdk, True), for_httpx.unwrapping_denials():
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
}


def _metered(
    send: Callable[..., Any], original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Calls a library's replacement for `original`, unless metering is off."""
    named, adapter, announced = _named, enclosing_call.get(), announced_call()
    if named is None and not adapter:
        return original(*args, **kwargs)
    providers: dict[str, Provider | None] = {
        url: provider_with_id(id) if id else None for url, id in (named or {}).items()
    }
    outer = adapter or announced
    # Without `init`, the adapter counts what this layer cannot.
    counts_anything = named is None or bool(announced and announced._allowed)
    metering = Metering(
        # An adapter can have its own session.
        outer._session if outer else _CurrentSession(),
        outer._fields.get("subagent") if outer else None,
        providers=providers,
        is_model_client=_is_in_sdk.get() and send in (for_httpx.send, for_httpx.send_async),
        counts_unknown_paths=counts_anything or bool(adapter and adapter._allowed),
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
