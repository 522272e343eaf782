"""Proposals, in which an agent justifies a call."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal, Protocol

from haltgate.verdict import Verdict


class EarlierCall(Protocol):
    """The members of `Call` and `AsyncCall` that identify a call as evidence."""

    id: str
    verdict: Verdict | None


@dataclass(frozen=True, slots=True)
class SignedEvidence:
    """A statement that another system has signed for one tool, its arguments and one session."""

    statement: str
    """The statement, at most 256 bytes."""
    key: str
    """The signer's Ed25519 public key, in hexadecimal. The guard must list it."""
    signature: str
    """The signature, in hexadecimal."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """The justification of a call, which approvers see.

    It can add to the risk that the tool catalog states, but cannot reduce it. Every node stores it,
    so it must not contain secrets.
    """

    purpose: str = ""
    """The reason for the call, at most 1,024 bytes."""
    evidence: Sequence[EarlierCall | Verdict | str | SignedEvidence] = ()
    """Up to 8 signed statements or earlier calls. A call can be given as its verdict or its ID."""
    alternatives: Sequence[str] = ()
    """Up to 8 other actions that the agent considered."""
    type: str = ""
    """A type that the call has in addition to those in the tool catalog."""
    blast_radius: Literal["", "isolated", "limited", "significant", "critical"] = ""
    """How far a mistake in this call can reach."""
    irreversible: bool = False
    """Whether the effects of the call are impossible to undo."""


def proposal_fields(proposal: Proposal | None) -> dict[str, Any] | None:
    """Returns the JSON form of a proposal."""
    if proposal is None:
        return None
    if isinstance(proposal.evidence, str) or isinstance(proposal.alternatives, str):
        raise TypeError("the evidence and the alternatives of a proposal must be lists")
    return {
        "type": proposal.type,
        "purpose": proposal.purpose,
        "evidence": [_evidence_fields(item) for item in proposal.evidence],
        "blast_radius": proposal.blast_radius,
        "irreversible": proposal.irreversible,
        "alternatives": list(proposal.alternatives),
    }


def _evidence_fields(item: EarlierCall | Verdict | str | SignedEvidence) -> dict[str, str]:
    if isinstance(item, SignedEvidence):
        return asdict(item)
    if isinstance(item, str):
        return {"request_id": item}
    if isinstance(item, Verdict):
        return {"request_id": item.request_id, "session": item.session}
    return _evidence_fields(item.id if item.verdict is None else item.verdict)
