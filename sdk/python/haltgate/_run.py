"""The session behind `init` and `run`, which has several sets of limits and a local approver."""

from __future__ import annotations

import re
from contextvars import ContextVar, Token
from dataclasses import dataclass, replace
from os import getpid
from typing import TYPE_CHECKING, Any, TypeVar

from haltgate import _context
from haltgate._approvals import Approver
from haltgate._client_logic import Steps, Wait, encode_json, new_id, parse_wait
from haltgate._http import Request, StrPath, log
from haltgate._interception import assigned
from haltgate._limits import DEFAULT_RULES, Limits, has_prices, read_guard_file
from haltgate._requests import CallRequest, session_path
from haltgate._transport import Transport
from haltgate.client import Session
from haltgate.verdict import Unavailable, Verdict

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")

# In seconds. An approval request expires long before this, which also ends the wait.
_UNTIL_EXPIRY = 365 * 24 * 3600.0
_REJECTIONS = ("INVALID_REQUEST", "MESSAGE_TOO_LARGE", "FAILED_PRECONDITION")
# Whether the current steps run on an event loop, which they must not block.
_is_async: ContextVar[bool] = ContextVar("haltgate_is_async", default=False)


class Run(Session):
    """A `Session` that guarded functions use inside its block. Create it with `run`.

    It works with both `with` and `async with`. Its calls wait for approval unless they set `wait`.
    If the cluster is unreachable, the block still starts, and its calls are denied.
    """

    def __init__(
        self, transport: Transport, key: str | None, limits: list[Limits], approver: Approver | None
    ) -> None:
        self._key, self._limits, self._approver = key or new_id(), limits, approver
        super().__init__(transport, self._key, {"limits": limits[0] if limits else None})
        self._has_caller_key, self._owner_pid = bool(key), getpid()
        self._tokens: list[Token[Any]] = []
        # A cluster can have prices that this program does not know.
        is_priced = any(map(has_prices, limits))
        has_budget = any(each.get("budget_usd") for each in limits)
        self._may_have_unused_budget = bool(approver) and has_budget and not is_priced

    def state(self) -> RunState:
        """Returns the run's counters. It can also be called after the block has ended.

        Raises:
            Unavailable: The node did not respond, or the run was never opened.
        """
        self._transport.close()
        request = Request("GET", session_path(self.id))
        state = self._transport._run(self._transport._cluster.send(request, dict))
        return RunState(int(state["total_calls"]), state["budget"], state["circuit"])

    def __enter__(self) -> Self:
        self._raise_if_invalid(self._transport._run(self._try_open()))
        self._tokens.append(_context.enter(self))
        return self

    def __exit__(self, *_: object) -> None:
        _context.leave(self, self._tokens.pop())
        self._exit()

    async def __aenter__(self) -> Self:
        self._raise_if_invalid(await self._run_async(self._try_open()))
        self._tokens.append(_context.enter(self))
        return self

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()

    def _child(self, key: str | None, limits: list[Limits], guard_file: StrPath | None) -> Run:
        """Returns a new run that has this run's limits and further ones."""
        from_file = [] if guard_file is None else [read_guard_file(guard_file)]
        # A catalog affects the sets after it. That of the default rules lists every tool, which
        # would disable a later rule for `tool.unlisted`, so it stays last.
        sets = sorted([*self._limits, *limits, *from_file], key=lambda each: each == DEFAULT_RULES)
        return Run(self._transport, key, sets, self._approver)

    def _try_open(self) -> Steps[Unavailable | None]:
        """Opens the session, or returns the error. Each call tries again, or is denied."""
        try:
            yield from self._open()
        except Unavailable as error:
            return error
        return None

    def _raise_if_invalid(self, error: Unavailable | None) -> None:
        if error and error.reason in _REJECTIONS:
            message = str(error).removesuffix(f" ({error.reason})").removeprefix("body: ")
            raise ValueError(f"invalid limits: {message}") from None
        if error:
            log.warning("Haltgate denies every call until it can open a session: %s", error)

    def _register(self) -> Steps[str]:
        # Registering with the same key again tightens the limits. The session counts as open only
        # after the last request, so no call is evaluated with a part of them.
        request = self._register_request
        try:
            id = yield from super()._register()
            for limits in self._limits[1:]:
                body = encode_json({"session_key": self._key, "limits": limits})
                request = Request("POST", "/v1/sessions", body=body)
                id = yield from self._transport._cluster.send(request, lambda r: str(r["session"]))
        except Unavailable as error:
            error.args = (_with_field_name(str(error), request.body),)
            raise
        return id

    def _parse_wait(self, wait: Wait | None) -> float:
        if wait is None and (not self._approver or self._approver.mode):
            return _UNTIL_EXPIRY
        return parse_wait(wait)

    async def _run_async(self, steps: Steps[T]) -> T:
        with assigned(_is_async, True):
            return await super()._run_async(steps)

    def _decide(self, call: CallRequest, wait: float) -> Steps[Verdict]:
        verdict = yield from super()._decide(call, 0)
        approval = verdict.approval
        if verdict.verdict != "HITL" or verdict.successor or not approval or wait <= 0:
            return verdict
        if not self._approver:
            log.warning("a call is waiting for approval %s: %s", approval.id, verdict.message)
        elif (yield from self._approver.ask(verdict, wait, _is_async.get())):
            wait = 0
        verdict = yield from super()._decide(call, wait)
        return replace(verdict, approval=approval) if verdict.successor else verdict


@dataclass(frozen=True, slots=True)
class RunState:
    """The counters of a run, from `Run.state`."""

    calls: int
    """The number of calls that were allowed."""
    budget_remaining: str | None
    """The remaining budget in US dollars, or `None` if the run has no budget."""
    stopped_by: str | None
    """The reason why the circuit breaker stopped the run, if it has."""


def _with_field_name(message: str, body: bytes) -> str:
    """Replaces the position in an error about a JSON body with the name of the field there."""
    position = re.search(r" at line 1 column (\d+)", message)
    names = re.findall(rb'"(\w+)":', body[: int(position[1])]) if position else None
    if not position or not names:
        return message
    where = "" if "unknown field" in message else f" for `{names[-1].decode()}`"
    return message.replace(position[0], where)
