"""The session and call logic that the synchronous and asyncio clients share.

`BaseSession` opens a session and requests verdicts. `EventWatcher` reads the session's event
stream on a background thread. `BaseCall` takes one call from authorization to its outcome report.
`Signature` maps a function's arguments to call parameters for the clients' `guard` decorators.

Methods that need a response from the cluster return `Steps`, which each client executes with its
own kind of I/O (see `haltgate._client_logic`). Yielding a number from such a method sleeps for that
many seconds.

A session is one run of an agent, and a verdict is the cluster's decision about one tool call:
ALLOW, DENY or HITL (a person must approve the call). An allowed call reserves budget, called a
hold, until its outcome is reported. A report can add labels to the session, which record, for
example, that it has read untrusted data. A halt is an engaged kill switch. In the names of
decorators, "guard" means to authorize a function; elsewhere, a guard is a set of rules in the
cluster.
"""

from __future__ import annotations

import copy
import hashlib
import inspect
import json
import os
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from random import uniform
from time import monotonic, sleep
from typing import Any, Generic, TypeVar
from urllib.parse import quote

from haltgate._client_logic import (
    Money,
    Steps,
    Wait,
    encode_call,
    encode_json,
    format_dollars,
    new_id,
    parse_wait,
    unavailable,
    validate_id,
)
from haltgate._edits import apply_edit
from haltgate._http import HttpProtocol, Request, RetryableError
from haltgate._params import EncodedParams, encode_params
from haltgate._trace import Span
from haltgate._transport import Transport
from haltgate.verdict import ApprovalPending, Denied, Unavailable, Verdict

# The maximum size of each collection of call or session IDs that is kept in memory.
_MAX_REMEMBERED_IDS = 10_000
# A node sends a keep-alive comment every 15 seconds, so a stream that is idle for this many seconds
# is broken.
_EVENT_STREAM_TIMEOUT = 40.0
# The IDs of the sessions that any client in this process ended recently. End requests are sent in
# the background, so the cluster may still consider these sessions open.
_recently_ended: deque[str] = deque(maxlen=_MAX_REMEMBERED_IDS)

CallType = TypeVar("CallType", bound="BaseCall")


class BaseSession(Generic[CallType]):
    """The state and methods that `Session` and `AsyncSession` share."""

    _call_type: type[CallType]

    def __init__(self, transport: Transport, key: str | None, options: Mapping[str, Any]) -> None:
        self.id = ""
        """The session ID that the cluster assigned. Empty until the session is open."""
        self._transport = transport
        self._halt_listeners: list[Callable[[str], object]] = []
        # This placeholder is never started, so `_is_open` is false until `_open` replaces it.
        self._watcher = EventWatcher(self, "")
        # The request always has a session key, so that repeating it finds the same session.
        body = encode_json({"session_key": key or new_id(), **options})
        self._register_request = Request("POST", "/v1/sessions", body=body)
        self._has_caller_key = bool(key)
        self._open_lock = threading.Lock()
        # The process that first opened the session. Only that process ends it, not a forked child.
        self._owner_pid = 0
        # The most recent caller-supplied call IDs whose tools have started, oldest first. Each
        # value is the marker of the thread that ran the tool (see `_claim_first_run`).
        self._started_ids: dict[str, object] = {}
        # The caller-supplied call IDs for which no verdict was received.
        self._unanswered_ids: set[str] = set()
        # The IDs of the calls that are waiting for approval.
        self._pending_ids: set[str] = set()
        # Reports with labels that the cluster may not have accepted yet, by session and call ID.
        self._label_reports: dict[tuple[str, str], Request] = {}

    def __del__(self) -> None:
        self._watcher.stopped = True

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id or 'not open'}>"

    @property
    def halted(self) -> str | None:
        """The reason why running tools should stop, or `None` if they may continue.

        Check this property periodically in long-running tools. It is not needed for new calls,
        because the cluster denies them during a halt.
        """
        return self._watcher.halted

    def call(
        self,
        tool: str,
        params: Mapping[str, Any],
        *,
        id: str | None = None,
        estimate: Money | None = None,
        wait: Wait | None = None,
        tags: Mapping[str, str] | None = None,
        model: str | None = None,
        estimated_tokens: int | None = None,
        follow_approval: bool = False,
        subagent: str | None = None,
    ) -> CallType:
        """Returns a context manager that runs its block only if the cluster allows the call.

        Entering the `with` block requests a verdict, and leaving it reports the outcome. Nothing is
        checked if the result is not used in a `with` statement. Inside the block, run the tool with
        `call.params`, because an approver may have edited the parameters. With an `AsyncSession`,
        use `async with`.

        Args:
            tool: The name of the tool.
            params: The tool's arguments. Besides JSON values, they can contain tuples, sets, enums,
                dates, decimals, UUIDs, paths, bytes, dataclasses and pydantic models.
            id: An idempotency key of 1 to 64 visible ASCII characters. Requests with the same ID in
                a session are one call, which is decided, charged and run at most once, even across
                processes. The default is a random ID.
            estimate: The expected cost in US dollars, which is reserved from the budget until the
                outcome is reported. If it is omitted, the guard determines the amount.
            wait: How long to wait for an approver if the call needs approval. The default is not
                to wait.
            tags: Up to 32 key-value pairs that policy rules can match.
            model: The name of the model that the call uses, for policy rules and meters.
            estimated_tokens: The number of tokens that the call is expected to use.
            follow_approval: Whether an approval of the same tool and parameters in this session
                also authorizes this call, once. Set it if a retry cannot use the same `id`.
            subagent: The name of the subagent that makes the call. Loop detection counts the calls
                of each subagent separately.

        Raises:
            Denied: The cluster denied the call.
            ApprovalPending: The call needs approval, and no approver decided within `wait`.
            Unavailable: No valid verdict arrived in time, the request was invalid, or `id` was
                already allowed and the tool may have run.
            TypeError: `estimate` is not a `str` or `Decimal`.
            ValueError: `id`, `estimate` or `wait` is invalid.
        """
        fields = call_fields(tool, tags, follow_approval, model, estimated_tokens, subagent)
        return self._call_type(self, params, id, estimate, wait, fields)

    def report(
        self,
        id: str,
        *,
        ok: bool = True,
        error: str = "",
        cost: Money | None = None,
        tokens_in: int = 0,
        tokens_out: int = 0,
        tokens_cached: int = 0,
        model: str = "",
        result: object = None,
        labels: Collection[str] = (),
    ) -> None:
        """Reports the outcome of a call that `ask` allowed.

        This method does not block. The report is sent in the background, and is retried for up to
        ten minutes if the cluster is unreachable.

        Args:
            id: The `request_id` of the verdict.
            ok: Whether the tool succeeded.
            error: The error message if the tool failed. It is truncated to 4,096 bytes.
            cost: The actual cost in US dollars. If it is omitted and the guard has no price for the
                reported model, the call is charged its estimate.
            tokens_in: The number of input tokens that the call used.
            tokens_out: The number of output tokens that the call used.
            tokens_cached: How many of the input tokens came from a cache.
            model: The name of the model that the call used.
            result: The tool's result, as bytes or a JSON-serializable value. Only its SHA-256 hash
                is sent. Loop detection uses the hash to recognize repeats that make no progress.
            labels: Labels that describe the result, such as `untrusted`. They are added to the
                session before its next call is evaluated. Every label must be named by a guard of
                the session; otherwise the report is rejected and all later calls raise
                `Unavailable`.

        Raises:
            TypeError: `cost` is not a `str` or `Decimal`.
            ValueError: `cost` is not a valid amount.
        """
        outcome = build_outcome(
            ok, error, cost, tokens_in, tokens_out, tokens_cached, model, result, labels
        )
        self._report(self.id, id, outcome)

    def end(self) -> None:
        """Ends the session.

        This method does not block. The request is queued after the session's reports and sent in
        the background. In a forked child it only stops watching the session, and leaves the parent
        to end it.
        """
        is_owner = self._is_open and self._owner_pid == os.getpid()
        # Stop the watcher first. Otherwise it would treat the resulting event as a halt.
        self._watcher.stopped = True
        if is_owner:
            _recently_ended.append(self.id)
            self._transport._outbox.put(end_request(self.id))

    def _add_halt_listener(self, listener: Callable[[str], object]) -> None:
        self._halt_listeners.append(listener)
        self._watcher.notify(listener)

    def _report(self, session_id: str, call_id: str, outcome: Mapping[str, Any]) -> None:
        """Queues an outcome report. One with labels is also kept for `_decide` to send."""
        request = outcome_request(session_id, call_id, outcome)
        if outcome.get("labels"):
            self._label_reports[session_id, call_id] = request
        self._transport._outbox.put(request)

    def _exit(self) -> None:
        """Ends the session at the end of its `with` block, unless it may be resumed.

        Ending a session cancels its approval requests. A session with a pending call therefore
        stays open if the caller can reopen it by its key.
        """
        if self._pending_ids and self._has_caller_key:
            self._watcher.stopped = True
        else:
            self.end()

    def _mark_unanswered(self, id: str) -> None:
        """Records that no verdict arrived for `id`, so that `_claim_first_run` permits a retry."""
        if len(self._unanswered_ids) >= _MAX_REMEMBERED_IDS:
            # Forgetting is safe: a replayed ALLOW for a forgotten ID is refused.
            self._unanswered_ids.clear()
        self._unanswered_ids.add(id)

    def _claim_first_run(self, allowed: Verdict) -> bool:
        """Claims the right to run a call, or returns `False` if the tool may have run already.

        The cluster answers a repeated call ID with its stored verdict, and marks it as `replayed`.
        A replayed ALLOW normally means that another thread or an earlier process received the
        original and ran the tool. The exception is an ID whose earlier request from this session
        object went unanswered. The client then assumes that the original ALLOW was lost.
        """
        id, marker = allowed.request_id, object()
        # A verdict is also replayed if a node forwards the request to the leader twice. The client
        # cannot tell that from a real repeat, so it refuses the call although the tool has not run.
        if allowed.replayed and id not in self._unanswered_ids:
            return False
        # `setdefault` is atomic, so only the first thread gets its own marker back.
        if self._started_ids.setdefault(id, marker) is not marker:
            return False
        if len(self._started_ids) > _MAX_REMEMBERED_IDS:
            self._started_ids.pop(next(iter(self._started_ids)), None)
        return True

    @property
    def _is_open(self) -> bool:
        # The watcher thread does not survive a fork, so a child opens the session again.
        return self._watcher.is_alive() and not self._watcher.stopped

    def _open(self) -> Steps[None]:
        """Opens the session if necessary. Concurrent callers wait for a single registration."""
        deadline = monotonic() + self._transport._cluster.timeout
        while not self._is_open:
            if self._open_lock.acquire(blocking=False):
                try:
                    if not self._is_open:
                        self.id = yield from self._register()
                        self._owner_pid = self._owner_pid or os.getpid()
                        self._watcher = EventWatcher(self, session_path(self.id))
                        self._watcher.start()
                finally:
                    self._open_lock.release()
            elif monotonic() > deadline:
                raise unavailable("daemon_unavailable", "timed out while opening the session")
            else:
                yield 0.005

    def _register(self) -> Steps[str]:
        """Registers the session and returns its ID."""
        send = self._transport._cluster.send
        id = yield from send(self._register_request, _parse_session_id)
        if not self._has_caller_key or id not in _recently_ended:
            return id
        # The key still refers to a session whose end request is in the outbox. End that session
        # now and register a new one, so that the session does not end in the middle of this run.
        yield from send(end_request(id), lambda body: None)
        return (yield from send(self._register_request, _parse_session_id))

    def _ask(
        self,
        id: str | None,
        wait: Wait | None,
        estimate: Money | None,
        params: EncodedParams,
        **fields: Any,
    ) -> Steps[Verdict]:
        # This method is not a generator, so that invalid arguments raise TypeError or ValueError
        # immediately and are not converted to Unavailable.
        fields["estimate"] = None if estimate is None else format_dollars(estimate)
        return self._decide(
            validate_id(id or new_id()), encode_call(params, fields), parse_wait(wait)
        )

    def _decide(self, id: str, body: bytes, wait: float) -> Steps[Verdict]:
        """Opens the session if necessary, and returns the verdict for the call `id`."""
        yield from self._open()
        # Deliver labels first, or this call could be evaluated without them. The outbox also sends
        # these reports, but the cluster ignores duplicates.
        for key, report in self._label_reports.copy().items():
            try:
                yield from self._transport._cluster.send(report, lambda body: None)
            except Unavailable as error:
                if error.reason != "SESSION_NOT_FOUND":
                    raise
            self._label_reports.pop(key, None)
        # Remember the current watcher. If another thread reopens the session during the request,
        # the code below must stop this watcher and not the new one.
        watcher = self._watcher
        request = Request("POST", f"{session_path(self.id)}/calls", id, body)
        verdict = yield from self._transport._cluster.decide(request, wait)
        if verdict.verdict == "HITL":
            self._pending_ids.add(id)
        else:
            self._pending_ids.discard(id)
        if verdict.reason != "session_stale":
            return verdict
        # The session missed its heartbeats, for example while this machine was suspended. Stopping
        # the watcher makes `_open` register the session again, which reactivates it.
        watcher.stopped = True
        yield from self._open()
        return (yield from self._transport._cluster.decide(request, wait))


class EventWatcher(threading.Thread):
    """A thread that reads a session's server-sent events and tracks whether it is halted.

    The open stream also serves as the session's heartbeat.
    """

    def __init__(self, session: BaseSession[Any], path: str) -> None:
        super().__init__(name="haltgate-session", daemon=True)
        self.halted: str | None = None
        self.stopped = False
        self._transport, self._path = session._transport, path
        # The reference is weak so that an abandoned session is garbage collected, even if its own
        # listeners refer to it.
        self._session = weakref.ref(session)
        # The listeners that have been called for the current halt, keyed by their `id()`.
        self._notified: dict[int, object] = {}

    def notify(self, listener: Callable[[str], object]) -> None:
        """Calls `listener` if the session is halted, at most once for each halt."""
        # A listener can be added while this thread is processing a halt. The atomic setdefault
        # resolves that race without a lock, which a fork could leave locked.
        if reason := self.halted:
            token = object()
            if self._notified.setdefault(id(listener), token) is token:
                listener(reason)

    def _set_halted(self, halted: str | None) -> None:
        """Stores the reason to stop, or `None`, and calls the listeners if a halt has begun."""
        if halted and not self.halted:
            self._notified = {}
            self.halted = halted
            session = self._session()
            for listener in list(session._halt_listeners) if session else []:
                self.notify(listener)
        self.halted = halted

    def run(self) -> None:
        backoff = 0.5
        while not self.stopped:
            try:
                with closing(self._transport._connect()) as connection:
                    connection.send(Request("GET", f"{self._path}/events"), _EVENT_STREAM_TIMEOUT)
                    # A halt comes from the kill switch, and a later pause replaces it. An abort
                    # stops only this session. It takes precedence, and a pause does not clear it.
                    halted = aborted = None
                    stream_ended = False
                    while not stream_ended:
                        stream_ended = connection.receive(_EVENT_STREAM_TIMEOUT)
                        if self.stopped:
                            return
                        for event, reason in _take_events(connection.http):
                            if event == "halt":
                                halted = reason or event
                            elif event == "abort":
                                aborted = reason or event
                            elif event == "pause":
                                # New calls need approval, but running tools may continue.
                                halted = None
                            elif event == "resume":
                                halted = aborted = None
                            self._set_halted(aborted or halted)
                        backoff = 0.5
            except Exception:  # noqa: BLE001 (every failure is handled by reconnecting)
                # No state is lost, because a new stream starts with the current state.
                backoff = min(30.0, backoff * uniform(1, 3))
            sleep(backoff)


def _take_events(http: HttpProtocol) -> Iterator[tuple[str, str | None]]:
    """Removes the complete events from the response buffer, and yields their names and reasons."""
    if http.status and (http.status, http.content_type) != (200, "text/event-stream"):
        raise RetryableError(f"expected an event stream, got HTTP status {http.status}")
    while (end := http.body.find(b"\n\n")) >= 0:
        lines = http.body[:end].decode().splitlines()
        del http.body[: end + 2]
        fields = dict(line.split(": ", 1) for line in lines if not line.startswith(":"))
        if fields:
            yield fields["event"], json.loads(fields["data"]).get("reason")


class BaseCall:
    """The state and methods that `Call` and `AsyncCall` share."""

    def __init__(
        self,
        session: BaseSession[Any],
        params: Mapping[str, Any],
        id: str | None,
        estimate: Money | None,
        wait: Wait | None,
        fields: Mapping[str, Any],
    ) -> None:
        self._has_generated_id = id is None
        self.id = validate_id(id or new_id())
        """The call's ID. It changes to the successor's ID if an approver edits the parameters."""
        # The JSON form of `params`, which is what the cluster evaluates.
        self._encoded = encode_params(params)
        # Whether an approver has edited `params`.
        self._is_edited = False
        self.params = _snapshot(params)
        """The authorized parameters, including an approver's edits. Run the tool with these."""
        self.verdict: Verdict | None = None
        """The cluster's verdict, or `None` until one has been received."""
        self._session = session
        self._fields = fields
        self._estimate = None if estimate is None else format_dollars(estimate)
        self._wait = parse_wait(wait)
        self._outcome: dict[str, Any] = {"ok": True}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._fields['tool']}>"

    def done(
        self,
        *,
        ok: bool = True,
        error: str = "",
        cost: Money | None = None,
        tokens_in: int = 0,
        tokens_out: int = 0,
        tokens_cached: int = 0,
        model: str = "",
        result: object = None,
        labels: Collection[str] = (),
    ) -> None:
        """Sets the outcome that is reported when the `with` block exits.

        Calling this method is optional, and a later call replaces an earlier one. If the block
        raises an exception, the call is reported as failed. The arguments and exceptions are those
        of `Session.report`.
        """
        self._outcome = build_outcome(
            ok, error, cost, tokens_in, tokens_out, tokens_cached, model, result, labels
        )

    def paused(self, *, cost: Money | None = None) -> None:
        """Records that the tool paused, for example to ask its user a question.

        The pause is reported when the `with` block exits, even if it exits with an exception. The
        reserved budget is released, and the call counts as neither a failure nor a repeat.

        Args:
            cost: The cost in US dollars of the work that the tool did before it paused.
        """
        self._outcome = {"execution": "paused", "cost": cost and format_dollars(cost)}

    def not_started(self) -> None:
        """Records that the tool was allowed but did not start, so that the call is not charged.

        This is reported when the `with` block exits, even if it exits with an exception. An
        approval that the call used is not given back.
        """
        self._outcome = {"execution": "not_started"}

    def _enter(self) -> Steps[None]:
        if self.verdict is not None and self.verdict.allowed:
            raise unavailable("INVALID_REQUEST", "this call has already run; create a new one")
        self._span = Span(self._fields["tool"], self.id)
        with self._span.authorizing():
            yield from self._authorize()

    def _authorize(self) -> Steps[None]:
        """Returns if the tool may run, and raises `Denied` otherwise."""
        try:
            verdict = yield from self._session._ask(
                self.id, self._wait, self._estimate, self._encoded, **self._fields
            )
        except BaseException as error:
            # The cluster may have allowed the call even though no response arrived.
            if not self._has_generated_id:
                self._session._mark_unanswered(self.id)
            elif self._session.id and isinstance(error, Unavailable):
                # A generated ID is never retried, so release the budget hold if there is one.
                not_run = {"ok": False, "error": "not run: no verdict was received", "cost": "0"}
                self._session._report(self._session.id, self.id, not_run)
            raise
        if successor := verdict.successor:
            # An approver edited the parameters, which creates a replacement call (the successor).
            # Submit it once, without waiting for another approval or following another successor.
            self.params = apply_edit(self.params, successor.params)
            self._encoded = EncodedParams(successor.params, encode_params(self.params).secret_paths)
            self.id, self._is_edited = successor.request_id or new_id(), True
            fields = {"nonce": successor.nonce, **self._fields}
            verdict = yield from self._session._ask(
                self.id, None, self._estimate, self._encoded, **fields
            )
        self.verdict = verdict
        self._span.record_verdict(self.id, verdict)
        if not verdict.allowed:
            raise _denial_error(verdict)
        # A generated ID is unique, so only a caller-supplied ID can have run before.
        if not self._has_generated_id and not self._session._claim_first_run(verdict):
            self.verdict = None
            raise _may_have_run_error(self.id)
        # Store a failure report in the journal, if there is one. The real report replaces it, so
        # the next process sends it only if this process exits while the tool is running.
        crashed = {"ok": False, "error": "the process exited while the tool was running"}
        self._session._transport._outbox.write_ahead(
            outcome_request(verdict.session, self.id, crashed)
        )

    def _exit(self, error: BaseException | None) -> None:
        """Reports the outcome and ends the span. `error` is the exception that the tool raised."""
        if "execution" in self._outcome:
            # Frameworks signal a pause with an exception, which is not a failure of the tool.
            error = None
        if error is not None:
            # KeyboardInterrupt and CancelledError are not subclasses of Exception.
            message = (
                "".join(traceback.format_exception_only(error))
                if isinstance(error, Exception)
                else "cancelled"
            )
            self._outcome |= {"ok": False, "error": _sanitize_error(message.strip())}
        assert self.verdict is not None
        self._session._report(self.verdict.session, self.id, self._outcome)
        self._span.end(error, self._outcome.get("ok", True))


class Signature:
    """Converts between a guarded function's arguments and a call's named parameters."""

    def __init__(self, function: Callable[..., Any], is_async: bool) -> None:
        is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        if is_generator or inspect.iscoroutinefunction(function) != is_async:
            # The body of a generator or of an unawaited coroutine would run after its report.
            raise TypeError(
                "cannot guard this function: use Session.guard for regular functions and "
                "AsyncSession.guard for async functions; generators are not supported"
            )
        self._signature = inspect.signature(function)

    def to_params(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    def to_arguments(self, params: dict[str, Any]) -> inspect.BoundArguments:
        if unknown := params.keys() - self._signature.parameters.keys():
            names = ", ".join(sorted(unknown))
            raise TypeError(f"an approver added parameters that the tool does not accept: {names}")
        return inspect.BoundArguments(self._signature, params)


def call_fields(
    tool: str,
    tags: Mapping[str, str] | None,
    follow_approval: bool,
    model: str | None,
    estimated_tokens: int | None,
    subagent: str | None,
    dry_run: bool = False,
) -> dict[str, Any]:
    """Returns the fields of a verdict request, except for its parameters and cost estimate."""
    return {
        "tool": tool,
        "tags": tags,
        "follow_approval": follow_approval or None,
        "model": model,
        "estimated_tokens": estimated_tokens,
        "subagent": subagent or None,
        "dry_run": dry_run or None,
    }


def session_path(session_id: str) -> str:
    return f"/v1/sessions/{quote(session_id, safe='')}"


def end_request(session_id: str) -> Request:
    return Request("POST", f"{session_path(session_id)}/end")


def outcome_request(session_id: str, call_id: str, outcome: Mapping[str, Any]) -> Request:
    path = f"{session_path(session_id)}/calls/{quote(call_id, safe='')}/outcome"
    return Request("POST", path, body=encode_json(outcome))


def build_outcome(
    ok: bool,
    error: str,
    cost: Money | None,
    tokens_in: int,
    tokens_out: int,
    tokens_cached: int,
    model: str,
    result: object,
    labels: Collection[str],
) -> dict[str, Any]:
    """Returns the fields of an outcome report."""
    return {
        "ok": ok,
        "error": _sanitize_error(error),
        "cost": None if cost is None else format_dollars(cost),
        "tokens_in": tokens_in,
        "tokens_out": tokens_out,
        "tokens_cached": tokens_cached or None,
        "labels": [labels] if isinstance(labels, str) else sorted(labels) or None,
        "model": model,
        "result_hash": _hash_result(result),
    }


def _snapshot(params: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a deep copy of `params`, or a shallow one if they cannot be copied deeply."""
    try:
        return copy.deepcopy(dict(params))
    except Exception:  # noqa: BLE001 (an object can hold a lock or define its own copying)
        return dict(params)


def _parse_session_id(body: Any) -> str:
    return str(body["session"])


def _denial_error(verdict: Verdict) -> Denied:
    error_type = ApprovalPending if verdict.verdict == "HITL" else Denied
    return error_type(
        f"{verdict.message or verdict.reason} ({verdict.reason})",
        reason=verdict.reason,
        model_message=verdict.model_message,
        verdict=verdict,
    )


def _may_have_run_error(id: str) -> Unavailable:
    """Builds the error for a call ID that was already allowed."""
    return Unavailable(
        f"call {id} was already allowed, so the tool may have run; check whether it did, and if "
        "not, retry with a new id (INVALID_REQUEST)",
        reason="INVALID_REQUEST",
        model_message="This call may have run already, so it was not run again. "
        "Do not repeat it until you know whether it ran; tell the user.",
    )


def _sanitize_error(text: str) -> str:
    """Fits an error message to the API's limit of 4,096 bytes of valid UTF-8."""
    return text.encode(errors="replace")[:4096].decode(errors="ignore")


def _hash_result(result: object) -> str | None:
    """Returns the SHA-256 hash of a result, or `None` if it has no stable encoding.

    There is no fallback to `repr`, whose output can contain memory addresses and so differ for
    equal results.
    """
    if result is None:
        return None
    try:
        encoded = (
            result if isinstance(result, bytes) else json.dumps(result, sort_keys=True).encode()
        )
    except Exception:  # noqa: BLE001 (a tool can return any object)
        return None
    return hashlib.sha256(encoded).hexdigest()
