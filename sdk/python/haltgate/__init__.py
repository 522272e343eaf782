"""The Python client for Haltgate, which authorizes an AI agent's tool calls before they run.

Create a `Haltgate` client (or `AsyncHaltgate` for asyncio), open a session for each agent run, and
wrap each tool in `Session.call` or `Session.guard`. The client fails closed: a tool runs only after
a valid ALLOW verdict, and every other result raises `Denied` or one of its subclasses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from haltgate._model_call import ModelCall
from haltgate._usage import Usage, estimate_input_tokens
from haltgate.client import Call, Haltgate, Session
from haltgate.verdict import (
    Approval,
    ApprovalPending,
    Denied,
    RunStopped,
    Successor,
    Unavailable,
    Verdict,
)

if TYPE_CHECKING:
    from haltgate.aio import AsyncCall, AsyncHaltgate, AsyncSession

__all__ = [
    "Approval",
    "ApprovalPending",
    "AsyncCall",
    "AsyncHaltgate",
    "AsyncSession",
    "Call",
    "Denied",
    "Haltgate",
    "ModelCall",
    "RunStopped",
    "Session",
    "Successor",
    "Unavailable",
    "Usage",
    "Verdict",
    "estimate_input_tokens",
]


def __getattr__(name: str) -> Any:
    # The async classes are imported lazily, because importing asyncio takes as long as importing
    # the rest of this package and most synchronous agents never need it.
    if name.startswith("Async") and name in __all__:
        import haltgate.aio

        return getattr(haltgate.aio, name)
    raise AttributeError(f"module 'haltgate' has no attribute {name!r}")
