"""Decides which requests go to the proxy, and which session pays for them."""

from __future__ import annotations

import re
import socket
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from haltgate import _context
from haltgate._models import providers
from haltgate._models.call import ModelCall, open_call, warn_once
from haltgate._models.providers import Route
from haltgate._models.proxy import ModelStep, configured_url, current_step

named_providers: dict[str, str | None] | None = None
"""The provider ID at each URL that the application has named, or `None` without `init`."""
model_host: ContextVar[str | None] = ContextVar("haltgate_model_host", default=None)
"""The host of the provider's client that is sending. It can also contact others to sign in."""
wrapping: ContextVar[tuple[Any, str | None, str | None] | None] = ContextVar(
    "haltgate_wrapping", default=None
)
"""The session, subagent and provider of the wrapped client that is sending."""
seen_urls: ContextVar[list[str]] = ContextVar("haltgate_seen_urls")
"""Collects the arguments of `find`, to show whether a transport has used a supported library."""
_MODEL_FIELD = re.compile(rb'"model"(?:\s*:\s*"|\r\n\r\n)([^"\r]+)')
# Paths of model APIs that cannot be metered. An unrelated service can use the same paths, so on an
# unknown server they cause only a warning.
_UNSUPPORTED_MODEL_PATH = re.compile(
    r"(/(v1|openai)/((messages/)?batches|batch/jobs|threads/([^/]+/)?runs)"
    r"|/(fine_tuning/jobs|fine-tunes|tunedModels|rerank)|:batchGenerateContent)$"
)


@dataclass
class Target:
    """A request that belongs to the proxy, as far as its method and URL show."""

    url: str
    route: Route
    is_guess: bool
    """Whether only the path suggests that the server has models."""
    session: Any
    subagent: str | None
    provider: str | None
    step: ModelStep | None
    call: ModelCall | None
    """The `model_call` whose block sends the request. It may be for another request."""

    def is_other_service(self, body: bytes) -> bool:
        if self.is_guess and self.route.model:
            # Any service can have a path such as `/model/NAME/invoke`.
            return "/model/" in self.url and not re.search(rb'"(messages|inputText|texts)"', body)
        return self.is_guess and not _MODEL_FIELD.search(body)

    def is_for_call(self, body: bytes) -> bool:
        """Returns whether the request names the model of `call`."""
        if not (self.call and self.call._session is self.session and not self.route.is_free):
            return False
        names = [self.route.model.encode()] if self.route.model else _MODEL_FIELD.findall(body)
        own = self.call._fields["model"].rpartition("/")[2].encode()
        return any(name.rpartition(b"/")[2] == own for name in names)


def find(method: str, url: str, is_upgrade: bool = False) -> Target | None:
    """Returns the target of a request, or `None` if the request is sent directly."""
    seen_urls.get([]).append(url)
    step, wrapped, call = current_step.get(), wrapping.get(), open_call()
    step = step if step and step.is_open else None
    is_free = method in ("GET", "HEAD", "DELETE", "OPTIONS") and not is_upgrade
    if (named_providers is None and not (step or wrapped)) or (is_free and not configured_url()):
        return None
    session, subagent, id = wrapped or (None, None, None)
    named, address = named_providers or {}, f"{url.partition('?')[0]}/"
    prefix = max((each for each in named if address.startswith(f"{each}/")), key=len, default="")
    if prefix and not (id := id or named[prefix]):
        return None
    # Inside an adapter or `model_call`, a request to an unknown API is charged its reported usage.
    ignores_unknown = is_free or bool((step or call) and not wrapped)
    route, is_guess = _find_route(method, url, id, ignores_unknown)
    if not route:
        return None
    if not session and step:
        session, subagent = step.session, step.subagent
    elif not session and call:
        session, subagent = call._session, call._fields["subagent"]
    session = session or _context.current()
    # Only a configured proxy can have the provider's key, which a free request also needs.
    if session._transport._is_scripted or (route.is_free and session._transport._node_proxy):
        return None
    # A mock of the socket would not recognize the redirected request, and would let it through.
    if socket.socket.__module__.startswith(("httpretty.", "mocket.")):
        warn_about_mock(url, step)
        return None
    return Target(url, route, is_guess, session, subagent, id, step, call)


def warn_about_mock(url: str, step: ModelStep | None) -> None:
    if step:
        step.is_mocked = True
    warn_once(
        f"a model request to {urlsplit(url).hostname} was NOT metered, because a mock or a custom "
        "transport answered it; if it reached the provider, use the default transport or "
        "session.model_call"
    )


def _find_route(
    method: str, url: str, id: str | None, ignores_unknown: bool
) -> tuple[Route | None, bool]:
    """Returns the route of a request for the proxy, and whether it is a guess."""
    parts, proxy = urlsplit(url), configured_url()
    host, path = parts.hostname or "", parts.path
    provider = providers.BY_ID[id] if id else providers.provider_at(host)
    is_known = bool(provider or (proxy and url.startswith(f"{proxy}/")))
    has_only_models = bool(id) or model_host.get() == host
    route, is_own_host = None, False
    if provider and not id:
        route = providers.route(provider, method, path)
        if not route and providers.is_outside(provider, method, path):
            return None, False
        is_own_host = not provider.get("has_shared_hosts")
    if not (route or is_own_host):
        route = providers.route_end(provider, method, path)
    # Google's SDK sends the contents of a file to a URL that the provider chooses.
    if "upload_id=" in parts.query and not (route and not route.is_free):
        return None, False
    if route and route.is_free:
        return route if proxy and is_known else None, False
    if route:
        # Other services also have paths such as `/messages`.
        is_guess = not (is_known or has_only_models)
        is_likely = not is_guess or re.search(r"/v\d|/chat/|/model/|/deployments/", path)
        return route if is_likely else None, is_guess
    stops_work = path.endswith(("/cancel", ":cancel", "/pause"))
    if ignores_unknown or stops_work or (path.endswith("/token") and not is_own_host):
        return None, False
    if is_own_host or has_only_models:
        return Route(), False
    if method == "POST" and (provider or _UNSUPPORTED_MODEL_PATH.search(path)):
        warn_once(
            f"a request to {origin(parts.scheme == 'https', host, parts.port)} was NOT metered, "
            "because Haltgate does not know its API; if it calls a model, use an adapter or "
            "session.model_call; otherwise, pass providers={FULL_URL: None} to haltgate.init"
        )
    return None, False


def origin(is_secure: bool, host: str, port: int | None) -> str:
    host = f"[{host.strip('[]')}]" if ":" in host else host
    start = f"{'https' if is_secure else 'http'}://{host}"
    return start if port in (None, 443 if is_secure else 80) else f"{start}:{port}"
