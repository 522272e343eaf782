"""The Python client for Haltgate, which authorizes an AI agent's tool calls before they run.

Call `init` once, and decorate each tool with `guard`. For more control, create a `Haltgate` client
(or `AsyncHaltgate` for asyncio), and open a session for each agent run. The client fails closed: a
tool runs only after a valid ALLOW verdict, and every other result raises `Denied` or a subclass.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from haltgate._models import tls as _tls
from haltgate._models.call import ModelCall
from haltgate._models.usage import Usage, estimate_input_tokens
from haltgate._proposal import Proposal, SignedEvidence
from haltgate.client import Call, Haltgate, Session
from haltgate.verdict import (
    Approval,
    ApprovalPending,
    Balance,
    Denied,
    RunStopped,
    Successor,
    Unavailable,
    Verdict,
)

if TYPE_CHECKING:
    from haltgate._local.approvals import ApprovalRequest
    from haltgate._local.inspection import (
        AuditResult,
        Evaluation,
        check,
        evaluate,
        export_audit,
        verify_audit,
    )
    from haltgate._local.run import Run, RunState
    from haltgate._local.runtime import current_session, guard, init, run, shutdown
    from haltgate.aio import AsyncCall, AsyncHaltgate, AsyncSession

__all__ = [
    "Approval",
    "ApprovalPending",
    "ApprovalRequest",
    "AsyncCall",
    "AsyncHaltgate",
    "AsyncSession",
    "AuditResult",
    "Balance",
    "Call",
    "Denied",
    "Evaluation",
    "Haltgate",
    "ModelCall",
    "Proposal",
    "Run",
    "RunState",
    "RunStopped",
    "Session",
    "SignedEvidence",
    "Successor",
    "Unavailable",
    "Usage",
    "Verdict",
    "check",
    "current_session",
    "estimate_input_tokens",
    "evaluate",
    "export_audit",
    "guard",
    "init",
    "run",
    "shutdown",
    "verify_audit",
]

# These modules are imported on first use. They need asyncio, subprocess or multiprocessing, which
# would double the time that importing this package takes.
_LAZY_MODULES = {
    "aio": "AsyncCall AsyncHaltgate AsyncSession",
    "_local.approvals": "ApprovalRequest",
    "_local.inspection": "AuditResult Evaluation check evaluate export_audit verify_audit",
    "_local.run": "Run RunState",
    "_local.runtime": "current_session guard init run shutdown",
}

_tls.record_settings()


def __getattr__(name: str) -> Any:
    for module, names in _LAZY_MODULES.items():
        if name in names.split():
            globals()[name] = value = getattr(import_module(f"haltgate.{module}"), name)
            return value
    raise AttributeError(f"module 'haltgate' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
