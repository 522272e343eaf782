"""Finds the proxy that meters a session's model requests. See docs/reference/sdk-proxy-protocol.md."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from haltgate._transport.client_logic import Steps, Wait
from haltgate.verdict import Denied

SDK_HEADER = "x-haltgate-sdk"


@dataclass
class ModelStep:
    """Assigns the model requests of a context to a session, and records what became of them."""

    session: Any
    subagent: str | None = None
    wait: Wait | None = None
    """How long a request may wait for approval. The default is that of the session."""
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
    raise NotImplementedError
