"""Meters every client of the `openai`, `anthropic` and `google-genai` packages after `init`.

This module changes the packages' base classes so that reading a client's HTTP client returns the
metered one that `Session.wrap` also uses. It never imports a package, because that takes up to a
second. An import hook changes the classes of a package that is imported later.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from haltgate import _context
from haltgate._adapters.interception import assigned, intercept
from haltgate._models.call import enclosing_call

_GOOGLE = "google.genai._api_client"
_MODULES = ("openai._base_client", "anthropic._base_client", _GOOGLE)

_is_enabled = False
# The OpenAI or Anthropic client whose `request` method is running in this context.
_requesting: ContextVar[object] = ContextVar("haltgate_requesting", default=None)


def enable() -> None:
    global _is_enabled
    if _ImportHook not in sys.meta_path:
        sys.meta_path.insert(0, _ImportHook)
    for name in _MODULES:
        if module := sys.modules.get(name):
            _patch(module)
    _is_enabled = True


def disable() -> None:
    global _is_enabled
    _is_enabled = False


def is_enabled() -> bool:
    return _is_enabled


def has_clients() -> bool:
    """Returns whether the program has imported a package whose requests are metered."""
    return _is_enabled and any(name in sys.modules for name in _MODULES)


def covers(package: str, session: object) -> bool:
    """Returns whether the requests of a package, such as `openai`, count against `session`."""
    is_loaded = any(name.startswith(f"{package}.") for name in sys.modules.keys() & _MODULES)
    return _is_enabled and is_loaded and _context.current() is session


class _ImportHook:
    """A finder that patches the modules in `_MODULES` as soon as they have been executed."""

    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in _MODULES:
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
        _patch(module)


def _patch(module: ModuleType) -> None:
    """Patches a package. Doing so again has no further effect."""
    if module.__name__ == _GOOGLE:
        client = module.BaseApiClient
        client._httpx_client = _MeteredAttribute("_httpx_client", is_google=True)
        client._async_httpx_client = _MeteredAttribute("_async_httpx_client", is_google=True)
        intercept(client, "_use_aiohttp", lambda original, api: not _is_enabled and original(api))
        intercept(client, "_request_once", _refuse_mutual_tls)
        intercept(client, "_async_request_once", _refuse_mutual_tls)
        return
    for client in module.SyncAPIClient, module.AsyncAPIClient:
        client._client = _MeteredAttribute("_client", is_google=False)
        is_async = inspect.iscoroutinefunction(client.request)
        intercept(client, "request", _request_async if is_async else _request)


class _MeteredAttribute:
    """Replaces the attribute in which a provider's client stores its HTTP client."""

    def __init__(self, name: str, is_google: bool) -> None:
        self._name, self._is_google = name, is_google

    def __set__(self, client: object, value: object) -> None:
        vars(client)[self._name] = value

    def __delete__(self, client: object) -> None:
        del vars(client)[self._name]

    def __get__(self, client: object, owner: object = None) -> Any:
        if client is None:
            return self
        if self._name not in vars(client):
            raise AttributeError(self._name)
        inner = vars(client)[self._name]
        # Google's SDK has no single method through which all requests pass.
        if not (_is_enabled and inner and (self._is_google or _requesting.get() is client)):
            return inner
        from haltgate._models.metered_http import is_metered, metered_client

        if is_metered(inner):
            return inner
        session: Any = _CurrentSession()
        metered = metered_client(inner, session, None, wraps_denials=not self._is_google)
        # Unlike a copy from `Session.wrap`, this client owns its connections.
        for name in {"close", "aclose"}.intersection(dir(inner)):
            setattr(metered, name, getattr(inner, name))
        return metered


class _CurrentSession:
    """Forwards to the session of the request that is being sent. A client can serve many runs."""

    def __getattr__(self, name: str) -> Any:
        # An adapter that has its own session has already opened a call for this request.
        call = enclosing_call.get()
        return getattr(call._session if call else _context.current(), name)


def _request(original: Callable[..., Any], client: object, /, *args: Any, **kwargs: Any) -> Any:
    with _sending(client):
        return original(client, *args, **kwargs)


async def _request_async(
    original: Callable[..., Any], client: object, /, *args: Any, **kwargs: Any
) -> Any:
    with _sending(client):
        return await original(client, *args, **kwargs)


@contextmanager
def _sending(client: object) -> Iterator[None]:
    from haltgate._models.wrap import unwrapping_denials

    with assigned(_requesting, client), unwrapping_denials():
        yield


def _refuse_mutual_tls(original: Callable[..., Any], api: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Denies a request that Google's SDK would send without its httpx client."""
    from haltgate._models.apis import not_metered

    has_mtls = getattr(api, "_use_google_auth_sync", bool)() or not api._async_httpx_client
    if _is_enabled and has_mtls:
        raise not_metered("a request with automatic mutual TLS")
    return original(api, *args, **kwargs)
