"""The requests and errors that tool calls and model calls share."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from haltgate._transport.client_logic import encode_json
from haltgate._transport.http import Request
from haltgate.verdict import ApprovalPending, Denied, RunStopped, Verdict, stops_run


@dataclass(slots=True)
class CallRequest:
    """One attempt to get a call allowed."""

    id: str
    attempt: str
    """The attempt token."""
    body: bytes = field(repr=False)
    session_id: str = ""
    """The session to which the request was last sent."""
    is_retryable: bool = False
    """Whether the application chose the ID, so that it can ask again with the same one."""
    is_dry_run: bool = False
    """Whether the call is only evaluated, so that it does not wait for the budget."""
    may_be_allowed: bool = False
    """Whether the cluster may have allowed this attempt without the verdict arriving."""
    is_resubmitting: bool = False
    """Whether a request is unanswered that the cluster may treat as the retry of a waiting call."""
    evidence_sessions: tuple[str, ...] = ()
    """The sessions whose calls the proposal cites. An empty string is the call's own session."""


def session_path(session_id: str) -> str:
    return f"/v1/sessions/{quote(session_id, safe='')}"


def end_request(session_id: str) -> Request:
    return Request("POST", f"{session_path(session_id)}/end")


def outcome_request(session_id: str, call_id: str, outcome: Mapping[str, Any]) -> Request:
    path = f"{session_path(session_id)}/calls/{quote(call_id, safe='')}/outcome"
    return Request("POST", path, body=encode_json(outcome))


# This also matches the message of `circuit_open`, which names the cause.
_LOOP = re.compile(r"max_repeat_exceeded|loop_detected")
_LOOP_HINT = (
    'To let a tool poll, pass limits={"breakers": {"polling_tools": ["TOOL"], '
    '"max_polling_repeats": 1000}} to haltgate.init, or set these in the cluster\'s guard. '
    "To continue now, make further calls inside `with haltgate.run():`"
)


def denial_error(verdict: Verdict) -> Denied:
    if verdict.verdict == "ALLOW":
        return already_allowed_error(verdict.request_id)
    message = verdict.message or verdict.reason
    if verdict.verdict == "HITL" and verdict.approval and verdict.approval.id not in message:
        message = f"{message.rstrip('.')}; the call is waiting for approval {verdict.approval.id}"
    if verdict.verdict == "DENY" and _LOOP.search(f"{verdict.reason} {message}"):
        message = f"{message} {_LOOP_HINT}"
    error_type = RunStopped if ends_run(verdict) else Denied
    if verdict.verdict == "HITL":
        error_type = ApprovalPending
    return error_type(
        f"{message} ({verdict.reason})",
        reason=verdict.reason,
        model_message=verdict.model_message,
        verdict=verdict,
    )


def ends_run(verdict: Verdict) -> bool:
    """Returns whether the verdict of a tool call means that the run cannot continue."""
    # The money may only be held by other calls. If the agent really cannot continue, its next model
    # call ends the run.
    if verdict.reason_class == "exhausted" and verdict.retry_after_ms > 0:
        return False
    return stops_run(verdict)


def already_allowed_error(id: str) -> Denied:
    return Denied(
        f"call {id} was already allowed, so the tool may have run; check whether it did, and if "
        "not, retry with a new id (already_allowed)",
        reason="already_allowed",
        model_message="This call may have run already, so it was not run again. "
        "Do not repeat it until you know whether it ran; tell the user.",
    )


def not_metered(what: str) -> Denied:
    """Returns the error for a request that can cost money but cannot be metered."""
    return Denied(
        f"Haltgate cannot meter {what}, so it was not sent; to count its cost yourself, send it "
        "inside session.model_call, with a client that is not wrapped; to exempt its URL, pass "
        "providers={FULL_URL: None} to haltgate.init (not_metered)",
        reason="not_metered",
    )
