"""Recognizes the URLs of model APIs, as `crates/model-api/src/provider.rs` does."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import unquote

from haltgate._models.provider_data import PATH_SETS, PROVIDERS

Provider = Mapping[str, Any]
"""An entry of `providers` in `crates/model-api/data/providers.toml`."""

BY_ID: dict[str, Provider] = {provider["id"]: provider for provider in PROVIDERS}
# Any service can have a path such as Perplexity's `/agent`.
_ASSUMED_SETS = [name for name in PATH_SETS if name != "perplexity"]
# An upstream might normalize a path, so a wildcard never matches a dot segment or an empty one.
_SEGMENT = r"(?!\.{0,2}(?:/|$))"
_ORDINARY = r"[A-Za-z0-9_.@-]*"


class Route(NamedTuple):
    """What the path of a request shows."""

    is_free: bool = False
    model: str | None = None


def provider_with_id(id: str) -> Provider:
    if id not in BY_ID:
        raise ValueError(f"unknown provider {id!r}; use one of {', '.join(sorted(BY_ID))}")
    return BY_ID[id]


@functools.lru_cache(maxsize=256)
def provider_at(host: str) -> Provider | None:
    """Returns the provider that has a host name, which has no port."""
    host = host.rstrip(".").lower()
    for provider in PROVIDERS:
        patterns = (re.escape(own).replace(r"\*", "[^.]*") for own in provider["hosts"])
        if re.fullmatch("|".join(patterns), host):
            return provider
    return None


def route(provider: Provider, method: str, path: str) -> Route | None:
    """Classifies a request to a provider's own host. Returns `None` if it is not supported."""
    for base, names in provider["bases"].items():
        start = _match_base(base, path)
        if start and (found := _route_in(tuple(names), method, path[start.end() :])):
            return found
    return None


def is_outside(provider: Provider, method: str, path: str) -> bool:
    """Returns whether a request without a route is outside the provider's model API."""
    # Some servers ignore the case of a path.
    bases = (base for base in provider["bases"] if _match_base(base, path.lower()))
    closest = max(bases, key=len, default="")
    outside = (own for own in provider.get("outside", ()) if own.split()[-1].startswith(closest))
    return _matches_any(outside, method, path)


def route_end(provider: Provider | None, method: str, path: str) -> Route | None:
    """Classifies a request to any other host, whose base URL is not known, by the end of its path.

    Without a provider, the server is assumed to behave like the one that defines the API.
    """
    names = (
        [name for own in provider["bases"].values() for name in own] if provider else _ASSUMED_SETS
    )
    for slash in re.finditer("/", path):
        if found := _route_in(tuple(names), method, path[slash.start() :]):
            return found
    return None


def _match_base(base: str, path: str) -> re.Match[str] | None:
    return re.match(f"{_regex(base)}(?=/|$)", path)


@functools.lru_cache(maxsize=1024)
def _route_in(names: tuple[str, ...], method: str, path: str) -> Route | None:
    for paths in (PATH_SETS[name] for name in names):
        if _matches_any(paths["free"], method, path):
            return Route(is_free=True)
        for pattern in paths["metered"] if method == "POST" else ():
            if found := re.fullmatch(_regex(pattern), path):
                return Route(model=unquote(found[1]) if found.groups() else None)
    return None


def _matches_any(patterns: Iterable[str], method: str, path: str) -> bool:
    parts = (pattern.rpartition(" ") for pattern in patterns)
    return any(own in ("", method) and re.fullmatch(_regex(rest), path) for own, _, rest in parts)


@functools.cache
def _regex(pattern: str) -> str:
    """Converts a pattern for paths. The only group of the result is the name of the model."""
    regex = ""
    for segment in pattern.split("/")[1:]:
        if segment == "**":
            regex += f"(?:/{_SEGMENT}{_ORDINARY})*/?"
        elif segment.startswith("{model}"):
            # In Google's APIs, a colon selects the method.
            method = re.escape(segment.removeprefix("{model}"))
            regex += f"/{_SEGMENT}([^/{':' if method else ''}]+){method}"
        else:
            regex += f"/{_SEGMENT}" + re.escape(segment).replace(r"\*", _ORDINARY)
    return regex
