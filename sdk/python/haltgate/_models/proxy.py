"""Finds the proxy that meters a session's model requests. See docs/reference/sdk-proxy-protocol.md."""

from __future__ import annotations

import os
import re
import ssl
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

from haltgate._models.tls import ca_path
from haltgate._transport import network
from haltgate._transport.client_logic import Steps, Wait, encode_json, unavailable
from haltgate.verdict import Denied, Unavailable

SDK_HEADER = "x-haltgate-sdk"
MAX_RATE_LIMIT_WAIT = 60.0
"""The seconds for which an adapter's step waits for a rate limit, as a provider's SDK would."""


@dataclass
class ModelStep:
    """Assigns the model requests of a context to a session, and records what became of them."""

    session: Any
    subagent: str | None = None
    wait: Wait | None = None
    """How long a request may wait for approval. The default is that of the session."""
    is_open: bool = True
    """Clearing this ends the step, for a callback that cannot reset `current_step`."""
    reached_proxy: bool = False
    is_mocked: bool = False
    """Whether a mock or a custom transport has answered a request."""
    lowered_limit: int | None = None
    """The output limit of the last request, if the budget has lowered it."""
    denial: Denied | None = None
    """The error of the last request, which a framework may have wrapped or hidden."""


current_step: ContextVar[ModelStep | None] = ContextVar("haltgate_model_step", default=None)
"""The step of this context. It takes effect after `hooks.install_once`, even without `init`."""


def proxy_route(session: Any, upstream: str, **fields: Any) -> Steps[tuple[str, str]]:
    """Returns the URL that replaces `upstream`, and the value of `SDK_HEADER` with `fields`."""
    if session._transport._is_scripted:
        return upstream, "{}"
    yield from session._prepare_request()
    session._may_have_unused_budget = False
    proxy, parts = find_proxy(session), urlsplit(upstream)
    key = session._transport._credentials.api_key
    path = parts.path + (f"?{parts.query}" if parts.query else "")
    origin = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
    is_own = origin == proxy.origin
    fields |= {
        "session": session.id,
        "upstream": None if is_own else origin,
        "key": key.current() if key and not (proxy.directory and key._file) else None,
        "enclosing_sessions": session._enclosing_ids() or None,
        "ca": ca_path(fields.get("ca"), proxy.directory),
        "tags": session._tags or None,
    }
    return proxy.origin + ("" if is_own else proxy.address.path) + path, encode_json(
        fields
    ).decode()


class Proxy:
    """The way to reach a proxy. The path of its address can be a secret."""

    def __init__(self, url: str, directory: str | None, ca: str | None = None) -> None:
        self.address, self.directory = urlsplit(url.rstrip("/")), directory
        if self.address.scheme not in ("http", "https") or not self.address.hostname:
            raise ValueError("HALTGATE_PROXY_URL must start with http:// or https://")
        self.tls = ssl.create_default_context() if self.address.scheme == "https" else None
        if self.tls and ca:
            self.tls.load_verify_locations(ca)
        default_port = 443 if self.tls else 80
        self.host, self.port = self.address.hostname, self.address.port or default_port
        authority = network.authority(self.host, self.port).removesuffix(f":{default_port}")
        self.origin = f"{self.address.scheme}://{authority}"
        is_remote = self.tls and not re.fullmatch(r"localhost|127[.\d]+|::1", self.host)
        self.http_proxy = network.Proxy.from_env(self.host, self.port) if is_remote else None


_proxy = lru_cache(maxsize=16)(Proxy)


def find_proxy(session: Any) -> Proxy:
    """Returns the proxy of a session, which starts if necessary, or raises `Unavailable`."""
    transport = session._transport
    if transport._node_proxy:
        return _proxy(*transport._node_proxy)
    (ca, cert, key), api_key = transport._credentials._paths, transport._credentials.api_key
    try:
        if url := configured_url():
            return _proxy(url, None, ca)
        # Programs that only guard tools do not pay for the import of subprocess.
        from haltgate._local.private_node import private_proxy

        urls = [endpoint.url for endpoint in transport._cluster.endpoints]
        file = str(api_key._file) if api_key and api_key._file else None
        settings = {"urls": urls, "ca": ca, "cert": cert, "key": key or cert, "api_key_file": file}
        return _proxy(*private_proxy(b'{"sdk":%s}\n' % encode_json(settings)))
    except (OSError, RuntimeError, ValueError) as error:
        raise no_proxy(session, str(error)) from None


def configured_url() -> str:
    return os.environ.get("HALTGATE_PROXY_URL", "").rstrip("/")


def no_proxy(session: Any, problem: str) -> Unavailable:
    if session._transport._node_proxy:
        advice = (
            "the private Haltgate node has exited, so every call is denied; restart the program"
        )
        return unavailable("daemon_unavailable", f"{problem}; {advice}")
    return unavailable(
        "proxy_unavailable",
        f"a model request was not sent, because no proxy can meter it ({problem}); install "
        '"haltgate[local]", set HALTGATE_PROXY_URL to a running proxy, or send the request inside '
        "session.model_call",
    )
