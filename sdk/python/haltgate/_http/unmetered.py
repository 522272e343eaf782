"""Refuses or warns about model requests through the libraries that cannot be metered."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from haltgate._http import target as targets
from haltgate._models.call import warn_once
from haltgate._models.providers import provider_at
from haltgate._transport.requests import not_metered


def open_websocket(original: Callable[..., Any], protocol: Any, *args: Any, **kwargs: Any) -> Any:
    """Replaces the constructor of `ClientProtocol` in the package `websockets`.

    A later error could leave the synchronous client waiting forever for its reading thread.
    """
    original(protocol, *args, **kwargs)
    uri = getattr(protocol, "uri", None) or protocol.wsuri
    _refuse(targets.origin(uri.secure, uri.host, uri.port) + uri.path)


def open_websocket_client(
    original: Callable[..., Any], socket: Any, /, url: str, **options: Any
) -> Any:
    """Replaces `WebSocket.connect` of the package `websocket-client`."""
    _refuse(re.sub("^ws", "http", url))
    return original(socket, url, **options)


def open_channel(
    original: Callable[..., Any], channel: Any, target: str, *args: Any, **kwargs: Any
) -> Any:
    """Replaces the constructor of a gRPC channel, whose calls may be free or have an adapter."""
    host = target.rpartition("/")[2].partition(":")[0]
    provider = targets.named_providers is not None and provider_at(host)
    if provider and not provider.get("has_shared_hosts"):
        warn_once(
            f"Haltgate cannot meter gRPC, so requests to {host} count only inside an adapter or "
            "session.model_call; to meter all of them, use the provider's REST API"
        )
    return original(channel, target, *args, **kwargs)


def _refuse(url: str) -> None:
    if targets.find("GET", url, is_upgrade=True):
        raise not_metered("a WebSocket connection")
