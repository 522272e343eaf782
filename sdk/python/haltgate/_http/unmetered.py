"""Refuses or warns about model requests through the libraries that cannot be metered."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from haltgate._http.exchange import Metering, Target
from haltgate._http.for_urllib import is_checked
from haltgate._models.providers import provider_at
from haltgate._models.request import not_metered
from haltgate._tags import TAGS_HEADER
from haltgate._transport.http import log


def put_request(
    metering: Metering,
    original: Callable[..., Any],
    connection: Any,
    method: str,
    url: str,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Replaces `HTTPConnection.putrequest`, which urllib3 and httplib2 also call."""
    added: dict[str, str] = {}
    if not is_checked.get() and url.startswith("/"):
        host, port, proxy = connection.host, connection.port, None
        if connection._tunnel_host:
            proxy = f"http://{host}:{port}"
            host, port = connection._tunnel_host, connection._tunnel_port
        origin = _origin(connection.default_port == 443, host, port)
        _refuse(metering, method, origin + url, added, proxy)
    result = original(connection, method, url, *args, **kwargs)
    if TAGS_HEADER in added:
        connection.putheader(TAGS_HEADER, added[TAGS_HEADER])
    return result


def open_websocket(
    metering: Metering, original: Callable[..., Any], protocol: Any, *args: Any, **kwargs: Any
) -> Any:
    """Replaces the constructor of `ClientProtocol` in the package `websockets`.

    A later error could leave the synchronous client waiting forever for its reading thread.
    """
    original(protocol, *args, **kwargs)
    uri = getattr(protocol, "uri", None) or protocol.wsuri
    url = _origin(uri.secure, uri.host, uri.port) + uri.path
    _refuse(metering, "GET", url, {"upgrade": "websocket"}, None)


def open_websocket_client(
    metering: Metering, original: Callable[..., Any], socket: Any, /, url: str, **options: Any
) -> Any:
    """Replaces `WebSocket.connect` of the package `websocket-client`."""
    _refuse(metering, "GET", re.sub("^ws", "http", url), {"upgrade": "websocket"}, None)
    return original(socket, url, **options)


def open_channel(
    _: Metering, original: Callable[..., Any], channel: Any, target: str, *args: Any, **kwargs: Any
) -> Any:
    """Replaces the constructor of a gRPC channel, whose calls may be free or have an adapter."""
    host = target.rpartition("/")[2].partition(":")[0]
    if (provider := provider_at(host)) and not provider.get("has_shared_hosts"):
        _warn_about_grpc(host)
    return original(channel, target, *args, **kwargs)


@functools.cache
def _warn_about_grpc(host: str) -> None:
    log.warning(
        "Haltgate cannot meter gRPC, so requests to %s count only inside an adapter or "
        "session.model_call; to meter all of them, use the provider's REST API",
        host,
    )


def _origin(is_secure: bool, host: str, port: int | None) -> str:
    origin = f"{'https' if is_secure else 'http'}://{host}"
    return origin if port in (None, 443 if is_secure else 80) else f"{origin}:{port}"


def _refuse(metering: Metering, method: str, url: str, headers: object, proxy: str | None) -> None:
    """Raises `Denied` if a known provider can bill the request, and no model call covers it."""
    head: Any = SimpleNamespace(method=method, url=url, headers=headers, proxy=lambda: proxy)
    target = Target(head, metering)
    if not metering.counts_unknown_paths and target.is_metered() and not target.is_guess:
        raise not_metered(f"a request to {target.address[0]} with urllib3 or http.client")
