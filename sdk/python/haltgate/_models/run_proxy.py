"""Recognizes the requests that the proxy of an enclosing `haltgate run` meters."""

from __future__ import annotations

import os
import re
from typing import Any
from urllib.parse import urlsplit

from haltgate._models.providers import BY_ID, Provider, provider_at


def proxy_url() -> str:
    """Returns the URL of the proxy, or an empty string outside `haltgate run`."""
    return os.environ.get("HALTGATE_PROXY_URL", "").rstrip("/")


def https_proxy() -> str | None:
    """Returns the proxy of a client that follows the environment."""
    return os.environ.get("https_proxy") or os.environ.get("HTTPS_PROXY")


def is_proxied(url: str, client_proxy: str | None) -> bool:
    """Returns whether the proxy meters a request that is sent through `client_proxy`."""
    if not (own := proxy_url()):
        return False
    if url.startswith(f"{own}/"):
        return True
    provider = provider_at(urlsplit(url).hostname or "")
    address = urlsplit(client_proxy or "").netloc.rpartition("@")[2]
    is_intercepted = provider is not None and not provider.get("has_shared_hosts")
    return is_intercepted and address == urlsplit(own).netloc


def provider_behind_proxy(url: str) -> Provider | None:
    """Returns the provider of a base URL of the proxy, which names its upstreams after them."""
    name = re.match(f"{re.escape(proxy_url())}/([^/_]+)", url)
    return BY_ID.get(name[1]) if name else None


def shares_budgets(session: Any) -> bool:
    """Returns whether a call in this session would charge the same budgets as the proxy does.

    A private node has its own budgets, so a request counts both there and in the proxy.
    """
    return not session._transport._is_private
