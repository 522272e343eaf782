"""One request to a language model, from its authorization to the report of its usage.

Before the request is sent, the cluster reserves its highest possible cost, which is called a hold.
The report replaces the hold with the actual cost. The cluster computes both amounts from token
counts, so this package has no price table, and the cluster never receives the prompt.
"""

from __future__ import annotations

import os
import random
import re
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from haltgate._models.constants import (
    BYTES_PER_ESTIMATED_TOKEN,
    ESTIMATE_WARNING,
    LIMIT_ERRORS,
    WHOLE_LIMIT_WARNING,
)
from haltgate._models.usage import Usage
from haltgate._outcome import build_outcome, nanos, token_count
from haltgate._threads import DaemonThread
from haltgate._transport.blocking import Transport
from haltgate._transport.client_logic import Steps, encode_json, new_attempt_token, new_id
from haltgate._transport.http import Request, log
from haltgate._transport.requests import CallRequest, denial_error, outcome_request, session_path
from haltgate._transport.watcher import Watcher
from haltgate.verdict import Denied, RunStopped, Unavailable, Verdict, stops_run

if TYPE_CHECKING:
    from typing_extensions import Self

DEFAULT_OUTPUT_TOKENS = 16_384
"""The output limit that is reserved if the caller has none."""
FALLBACK_OUTPUT_TOKENS = 4096
"""The output limit to try if a model rejects the default one."""
# An underscore can separate any two words.
LIMIT_ERROR = re.compile("|".join(map("_?".join, LIMIT_ERRORS)), re.IGNORECASE)
"""Matches the messages with which providers reject an output limit."""
ENCLOSING_BUDGET = "enclosing run"
"""The `blocked_by` of a denial by a total that the SDK checks. See `haltgate._local.totals`."""
BACKGROUND_SECONDS = 600.0
"""How long a request may outlive its caller. It is the default timeout of OpenAI and Anthropic."""
# While other calls hold the budget, a call waits for this output limit for `_PREFER_SECONDS`. It
# then accepts any useful limit, and it gives up after `_GIVE_UP_SECONDS`.
_PREFERRED_OUTPUT_TOKENS = 32_000
_PREFER_SECONDS = 10.0
_GIVE_UP_SECONDS = 60.0
_BUDGET_HELD_WARNING = (
    "a model call is waiting because running calls have reserved the budget for their output "
    "limits, and it waits for up to a minute; set a lower max_tokens, run fewer calls at once or "
    "raise the budget"
)
_MIN_BACKOFF = 0.025
_MAX_BACKOFF = 0.5
# The session learns that a halt was released within this many seconds.
_RELEASE_DELAY = 1.0
_HALT_POLL_SECONDS = 1.0
# These are the limits of the HTTP API.
_MAX_RENEWALS = 256
_MAX_DETAILS = 32
_MAX_PRICE_CONTEXT = 8
_MAX_NAME_BYTES = 64
# These options can raise the cost of a request, and an adapter does not see them.
_COSTLY_OPTIONS = ("candidates", "hosted_tools", "price_context", "usage_details", "fee_nanos")

enclosing_call: ContextVar[ModelCall | None] = ContextVar("haltgate_model_call", default=None)
"""The call that a framework adapter has opened for the request that this context is sending."""
proxied_session: ContextVar[object] = ContextVar("haltgate_proxied_session", default=None)
"""The session of an adapter that opens no call, because `haltgate run` counts its request."""
# The last call or batch entered in this context. Weak references let dropped calls be reported.
_announced: ContextVar[tuple[weakref.ref[ModelCall], ...]] = ContextVar("haltgate_announced_calls")
# The model calls that hold money in any session, each with the ID of its process.
_open_call_ids: dict[str, int] = {}
# How often each warning has occurred, and when it may be logged again.
_warnings: dict[str, tuple[int, float]] = {}


def announced_call() -> ModelCall | None:
    """Returns the call whose block this context is in. It may be for another request."""
    calls = _announced_calls()
    return next((call for call in calls if call._is_counting), calls[0] if calls else None)


def _announced_calls() -> list[ModelCall]:
    return [call for ref in _announced.get(()) if (call := ref()) and call._is_announced]


class _ExpectedRequest(NamedTuple):
    """The last request for which the HTTP layer had to replace an adapter's hold."""

    model: str
    request: Mapping[str, Any]
    hidden_input_tokens: int
    """The input that the adapter did not see."""
    hidden_max_input_tokens: int
    """The worst case of that input."""
    tags: Mapping[str, str]
    """The tags that all such requests have had, which name their end user."""


class _Session(Protocol):
    id: str
    _transport: Transport
    _watcher: Watcher
    _renewer: HoldRenewer
    _pending_ids: set[str]
    _tags: dict[str, str]
    _open_streams: OpenStreams
    _background_requests: OpenStreams
    _expected_requests: dict[object, _ExpectedRequest]

    @property
    def halted(self) -> str | None: ...

    def _ask(self, call: CallRequest, wait: float) -> Steps[Verdict]: ...

    async def _run_async(self, steps: Steps[Any]) -> Any: ...


class ModelCall:
    """One request to a model, as a context manager. Create it with `Session.model_call`.

    It works with both `with` and `async with`. A framework's callbacks can enter and exit it on
    different threads or tasks, and exiting it again has no effect.
    """

    def __init__(
        self, session: _Session, fields: Mapping[str, Any], request: Mapping[str, Any], wait: float
    ) -> None:
        # The request that was allowed or had already been sent, until it has been reported.
        self._allowed: CallRequest | None = None
        self.id = ""
        """The call's ID. Empty until the call has been entered."""
        self.max_output_tokens: int = request["max_output_tokens"]
        """The output limit that the hold covers. Do not request more from the provider."""
        self.verdict: Verdict | None = None
        """The cluster's verdict, or `None` until one has been received."""
        self._session, self._fields, self._request, self._wait = session, fields, request, wait
        self._outcome: dict[str, Any] | None = None
        # Returns the usage of the response so far. The HTTP layer or an adapter sets it.
        self._current_usage: Callable[[], Usage] | None = None
        # The lower output limit of a call with which the HTTP layer has replaced this one.
        self._replaced_limit: int | None = None
        # An adapter's key in `_expected_requests`, and its own estimate of the input.
        self._model_key: object = None
        self._visible_input_tokens = 0
        # The model that the hold is for, and whether it comes from an `_ExpectedRequest`.
        self._held_model: str = fields["model"]
        self._is_expected = False
        self._is_in_background = False
        self._tags: Mapping[str, str] = fields.get("tags") or {}
        self._rate_limit_wait = 0.0
        self._pid = os.getpid()
        self._ignore_halts_until, self._is_announced = 0.0, False
        self._entered, self._exited = threading.Lock(), threading.Lock()

    def __repr__(self) -> str:
        return f"<ModelCall {self.id or 'not entered'} of {self._fields['model']}>"

    def done(self, usage: Usage) -> None:
        """Sets the usage that is reported when the `with` block exits.

        A later call replaces an earlier one. If the block calls neither this method nor
        `not_started`, the call is charged for its estimated input and its whole output limit.
        """
        self._outcome = self._usage_outcome(usage)

    def not_started(self) -> None:
        """Records that the request was not sent or was rejected, so that it is not charged."""
        self._outcome = {"execution": "not_started"}

    def raise_if_stopped(self) -> None:
        """Raises `RunStopped` if the session has been halted since the call was allowed.

        This method does not contact the cluster, so it can be called for each chunk of a stream.
        """
        if (reason := self._session.halted) and monotonic() >= self._ignore_halts_until:
            raise stopped_error(reason)

    def __enter__(self) -> Self:
        self._claim()
        self._session._transport._run(self._authorize())
        self._announce()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._is_announced = False
        self._session._transport._run(self._settle(error))

    async def __aenter__(self) -> Self:
        self._claim()
        await self._session._run_async(self._authorize())
        self._announce()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._is_announced = False
        await self._session._run_async(self._settle(error))

    def __del__(self) -> None:
        # A forked child must not report a call that is still running in its parent.
        if self._allowed and self._pid == os.getpid():
            self._abandon()

    def _abandon(self, error: BaseException | None = None) -> None:
        """Reports the call in the background, for callers that cannot wait."""
        # While the interpreter is finalizing, no thread can send a report or release a lock. The
        # cluster then charges the call when its hold expires.
        if not (allowed := self._allowed) or sys.is_finalizing():
            return
        outbox = self._session._transport._outbox
        # Once the report is taken, other threads may finish the call and close the client.
        with outbox.preparing_outcome(allowed.session_id):
            if report := self._take_report(error):
                outbox.put(report)

    def _continue_in_background(self, request: Any) -> None:
        """Lets a halt or a shutdown cut a request whose caller has stopped waiting."""
        self._is_in_background = True
        self._session._background_requests.add(request)
        all_background_requests.add(request)
        if self._session.halted:
            request.cut()

    def _adopt_denial(self, denied: Denied) -> Steps[None]:
        """Prepares the report of a request that was sent and then denied. This allows nothing."""
        self._claim()
        request, verdict = self._new_request(accepts_less=True), denied.verdict
        request.session_id = self._session.id
        if verdict is not None and verdict.blocked_by != ENCLOSING_BUDGET:
            self.id = request.id = verdict.request_id
            # The report cancels the approval request, if there is one.
            self._session._pending_ids.discard(self.id)
        else:
            # The cluster has no such denial. It accepts the usage of a new call with any verdict.
            ask = Request(
                "POST", f"{session_path(request.session_id)}/calls", self.id, request.body
            )
            yield from self._session._transport._cluster.decide(ask, 0)
        self._allowed = request

    @property
    def _is_unlimited(self) -> bool:
        return self.verdict is not None and self.verdict.forward_unchanged

    @property
    def _is_counting(self) -> bool:
        """Whether this call will be charged unless the HTTP layer takes it over."""
        return bool(self._allowed)

    def _announce(self, may_be_batch: bool = False) -> None:
        """Lets the HTTP layer find the call. A batch enters all its calls before it sends any."""
        others = [
            call
            for call in (_announced_calls() if may_be_batch else ())
            if call._session is self._session and call._fields == self._fields
        ]
        self._is_announced = True
        _announced.set(tuple(map(weakref.ref, (self, *others))))

    def _expect(self, expected: _ExpectedRequest) -> Steps[None]:
        """Makes the hold cover a request like `expected`, unless such a hold would be denied."""
        names = expected.request.keys() & {*_COSTLY_OPTIONS, "context_reads", "provider"}
        limit = max(self.max_output_tokens, expected.request["max_output_tokens"])
        worst_case = self._request["max_input_tokens"] + expected.hidden_max_input_tokens
        request = {
            **self._request,
            **{name: expected.request[name] for name in names},
            "input_tokens": self._request["input_tokens"] + expected.hidden_input_tokens,
            "max_input_tokens": worst_case,
            "max_output_tokens": limit,
        }
        if (yield from self._would_be_allowed(expected, request)):
            self._held_model, self._request, self.max_output_tokens = expected.model, request, limit
            self._is_expected, self._tags = True, expected.tags

    def _would_be_allowed(
        self, expected: _ExpectedRequest, request: Mapping[str, Any]
    ) -> Steps[bool]:
        """Returns whether a dry run allows a call, or shows that it would only have to wait."""
        fields = {**self._fields, "model": expected.model, "tags": expected.tags or None}
        body = encode_json({**fields, "model_call": request, "dry_run": True})
        try:
            call = CallRequest(new_id(), new_attempt_token(), body)
            verdict = yield from self._session._ask(call, 0)
        except Unavailable as error:
            if error.reason == "BUDGET_HELD":
                return True
            raise
        return verdict.reason_class == "allowed" or _is_rate_limit(verdict)

    def _claim(self) -> None:
        if not self._entered.acquire(blocking=False):
            raise RuntimeError("a ModelCall can be entered only once; call model_call again")

    def _authorize(self) -> Steps[None]:
        """Returns if the request may be sent, and raises `Denied` otherwise."""
        if outer := self._call_for_same_request():
            self._tags = {**self._tags, **(outer._fields.get("tags") or {})}
            if (yield from self._take_over(outer)):
                return
        start, backoff = monotonic(), _MIN_BACKOFF
        request, requested_limit = None, self.max_output_tokens
        wait = max(self._wait, outer._wait) if outer else self._wait
        rate_limit_deadline = start + (outer or self)._rate_limit_wait
        while True:
            # An approval belongs to the ID of its request, so a call that has one keeps its ID.
            if not request or request.id not in self._session._pending_ids:
                request = self._new_request(accepts_less=monotonic() - start >= _PREFER_SECONDS)
            was_halted = self._session.halted
            try:
                self.verdict = verdict = yield from self._session._ask(request, wait)
                delay = verdict.retry_after_ms / 1000 if _is_rate_limit(verdict) else 0
                if 0 < delay <= rate_limit_deadline - monotonic():
                    yield delay
                    start = monotonic()
                    continue
                if verdict.blocked_by != ENCLOSING_BUDGET:
                    break
                # The cluster does not know this budget, so it can neither wait nor lower the limit.
                elapsed = monotonic() - start
                may_wait = _open_call_ids and elapsed < _GIVE_UP_SECONDS
                if not (may_wait and elapsed < _PREFER_SECONDS) and self._halve_limit(verdict):
                    continue
                if not may_wait:
                    break
            except Unavailable as error:
                if error.reason != "BUDGET_HELD" or monotonic() - start >= _GIVE_UP_SECONDS:
                    raise
                if monotonic() - start >= _PREFER_SECONDS:
                    warn_once(_BUDGET_HELD_WARNING)
            yield random.uniform(_MIN_BACKOFF, backoff)
            backoff = min(_MAX_BACKOFF, backoff * 2)
        if not verdict.allowed:
            raise _model_denial_error(verdict)
        self._allowed = request
        if was_halted:
            # The ALLOW proves that the halt was released, although the session still shows it.
            self._ignore_halts_until = monotonic() + _RELEASE_DELAY
        if verdict.max_output_tokens:
            self.max_output_tokens = min(self.max_output_tokens, verdict.max_output_tokens)
        if outer and self.max_output_tokens < requested_limit:
            outer._replaced_limit = self.max_output_tokens
        if self._session._transport._journal:
            self._session._transport._outbox.write_ahead(self._report(request, None))
        if verdict.hold_ttl_ms:
            self._session._renewer.add(self, request.session_id, verdict.hold_ttl_ms / 1000)

    def _call_for_same_request(self) -> ModelCall | None:
        if outer := enclosing_call.get():
            return outer
        # Only the HTTP layer calls `_authorize` without `_claim`.
        outer = None if self._entered.locked() else announced_call()
        if not outer or outer._session is not self._session:
            return None
        names = {call._fields["model"].rpartition("/")[2] for call in (self, outer)}
        return outer if len(names) == 1 else None

    def _take_over(self, outer: ModelCall) -> Steps[bool]:
        """Replaces an adapter's call for the same request, so that the request counts only once.

        Returns whether the adapter's hold covers this call. If it does not, the hold is released.
        """
        if not outer._allowed or outer._outcome:
            return False
        if outer._is_in_background:
            from asyncio import CancelledError

            # The caller was canceled while the framework was still preparing this request.
            outer.not_started()
            raise CancelledError
        held, needed = outer._request, self._request
        worst_case = needed.get("max_input_tokens", 0)
        is_covered = (
            outer._session is self._session
            and outer._held_model == self._held_model
            and {**outer._tags, **self._session._tags} == {**self._tags, **self._session._tags}
            and held.get("provider") in (None, needed.get("provider"))
            and outer.max_output_tokens >= self.max_output_tokens
            and all(held.get(name) == needed.get(name) for name in _COSTLY_OPTIONS)
            and held.get("context_reads", 0) >= needed.get("context_reads", 0)
            and (held["input_tokens"] >= needed["input_tokens"] or not outer._is_expected)
            # An application that states no worst case has declared its estimate an upper bound.
            and (held.get("max_input_tokens", worst_case) >= worst_case or "context_reads" in held)
        )
        if not is_covered:
            if outer._model_key:
                visible = outer._visible_input_tokens
                hidden = max(0, needed["input_tokens"] - visible)
                hidden_max = max(0, worst_case - visible * BYTES_PER_ESTIMATED_TOKEN)
                earlier = outer._session._expected_requests.get(outer._model_key)
                tags = {} if earlier and earlier.tags != self._tags else self._tags
                expected = _ExpectedRequest(self._held_model, needed, hidden, hidden_max, tags)
                outer._session._expected_requests[outer._model_key] = expected
            outer.not_started()
            yield from outer._settle(None)
        elif outer._exited.acquire(blocking=False):
            self.id, self.verdict = outer.id, outer.verdict
            self._ignore_halts_until = outer._ignore_halts_until
            self._allowed, outer._allowed = outer._allowed, None
            return True
        return False

    def _halve_limit(self, verdict: Verdict) -> bool:
        """Asks for half of the output that a verdict granted, unless that is too little."""
        granted = verdict.max_output_tokens
        lowest = self._request.get("min_output_tokens", granted)
        if granted > lowest:
            self.max_output_tokens = max(lowest, granted // 2)
            self._request = {**self._request, "max_output_tokens": self.max_output_tokens}
        return bool(granted > lowest)

    def _new_request(self, accepts_less: bool) -> CallRequest:
        preferred = 0 if accepts_less else min(self.max_output_tokens, _PREFERRED_OUTPUT_TOKENS)
        self.id, attempt = new_id(), new_attempt_token()
        model_call = {**self._request, "preferred_output_tokens": preferred}
        fields = {**self._fields, "model": self._held_model, "tags": self._tags or None}
        body = encode_json({**fields, "model_call": model_call, "attempt": attempt})
        return CallRequest(self.id, attempt, body)

    def _settle(self, error: BaseException | None) -> Steps[None]:
        """Sends the report, so that the next call sees the new balance, or queues it on failure."""
        if not (report := self._take_report(error)):
            return
        transport = self._session._transport
        with transport._outbox.sending_directly(report), suppress(Unavailable):
            yield from transport._report_steps(report)

    def _take_report(self, error: BaseException | None) -> Request | None:
        """Returns the report to the first caller, and `None` to any other."""
        if not (allowed := self._allowed) or not self._exited.acquire(blocking=False):
            return None
        self._allowed = None
        self._session._renewer.discard(self)
        if not self._outcome:
            usage = self._usage_so_far()
            if usage.estimated and usage.output_tokens >= self.max_output_tokens > 0:
                warn_each_time(WHOLE_LIMIT_WARNING)
            elif usage.estimated and usage.output_tokens:
                warn_once(ESTIMATE_WARNING)
        if self.verdict is not None and "fallback_price" in self.verdict.warnings:
            self._warn_about_fallback_price()
        return self._report(allowed, error)

    def _warn_about_fallback_price(self) -> None:
        outcome = self._outcome or self._usage_outcome(self._usage_so_far())
        # The fallback price may not apply if the response names another model or states its cost.
        is_same_model = (outcome.get("model") or "").startswith(self._held_model)
        if is_same_model and outcome.get("stated_cost_nanos") is None:
            warn_once(
                f"{self._held_model} is not in the price table for this provider, so Haltgate "
                "charges the fallback price, which is deliberately high; to set its price, add it "
                "to prices.model_prices in the guard_file of init() or in the cluster's guard"
            )

    def _usage_so_far(self) -> Usage:
        if self._current_usage:
            return self._current_usage()
        limit = self.max_output_tokens * self._request.get("candidates", 1)
        return Usage(self._request["input_tokens"], limit, estimated=True)

    def _report(self, allowed: CallRequest, error: BaseException | None) -> Request:
        outcome = self._outcome or self._usage_outcome(self._usage_so_far())
        if isinstance(error, Exception) and "execution" not in outcome:
            # Only the type is reported, because a provider's message can quote the prompt.
            outcome = {**outcome, "ok": False, "error": type(error).__name__}
        return outcome_request(allowed.session_id, self.id, {**outcome, "attempt": allowed.attempt})

    def _usage_outcome(self, usage: Usage) -> dict[str, Any]:
        """Returns the fields of a report. Unusable values are corrected, so that it is accepted."""
        reads, writes = token_count(usage.cache_read_tokens), token_count(usage.cache_write_tokens)
        tokens_in = max(token_count(usage.input_tokens), reads + writes)
        model = usage.model or self._fields["model"]
        details = {name: token_count(count) for name, count in usage.details.items()}
        context = {**self._request.get("price_context", {}), **usage.price_context}
        return {
            **build_outcome(True, "", None, tokens_in, usage.output_tokens, reads, model, None, ()),
            "tokens_cache_write": writes or None,
            "usage_details": _bounded(details, _MAX_DETAILS),
            "provider": self._request.get("provider"),
            "price_context": _bounded(context, _MAX_PRICE_CONTEXT),
            "stated_cost_nanos": nanos(usage.cost),
            "fee_nanos": nanos(usage.fee) or None,
            "usage_estimated": bool(usage.estimated) or None,
        }


class HoldRenewer:
    """Renews the holds of a session's model calls, because a response can outlast its hold.

    A thread runs while there are open calls. It keeps only their IDs, so that a call that the
    application has dropped is collected and reported instead of being renewed forever.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        # The lock is reentrant, because garbage collection can discard a call at any time.
        self._condition = threading.Condition()
        # The session ID of each open call, by call ID.
        self._calls: dict[str, str] = {}
        self._interval = self._due = float("inf")
        self._is_running = False

    def add(self, call: ModelCall, session_id: str, ttl: float) -> None:
        """Renews a hold that lasts `ttl` seconds, until `discard` is called."""
        if self._pid != os.getpid():
            self._reset()
        with self._condition:
            self._calls[call.id] = session_id
            _open_call_ids[call.id] = self._pid
            # Two renewals in a row can fail before the hold expires.
            self._interval = min(self._interval, ttl / 4)
            self._due = min(self._due, monotonic() + self._interval)
            self._condition.notify()
        self._start_thread_if_needed()

    def _start_thread_if_needed(self) -> None:
        """Starts the thread unless it is running. The caller must not hold the lock."""
        thread = None
        try:
            with self._condition:
                if self._is_running:
                    return
                thread = DaemonThread(target=self._run, name="haltgate-holds")
                self._is_running = True
            thread.start()
        except RuntimeError as error:
            log.warning("cannot start a thread to renew holds: %s", error)
        finally:
            if thread and not thread.ident:
                self._is_running = False

    def discard(self, call: ModelCall) -> None:
        _open_call_ids.pop(call.id, None)
        # After a fork or at shutdown, the thread that holds the lock may no longer exist.
        if self._pid == os.getpid() and not sys.is_finalizing():
            with self._condition:
                self._calls.pop(call.id, None)
                self._condition.notify()

    def _run(self) -> None:
        while True:
            with self._condition:
                while self._calls and (delay := self._due - monotonic()) > 0:
                    self._condition.wait(delay)
                if not (calls := self._calls.copy()):
                    self._interval = self._due = float("inf")
                    self._is_running = False
                    return
                self._due = monotonic() + self._interval
            for session_id in set(calls.values()):
                self._renew(session_id, [id for id in calls if calls[id] == session_id])

    def _renew(self, session_id: str, ids: list[str]) -> None:
        for start in range(0, len(ids), _MAX_RENEWALS):
            body = encode_json({"renew_holds": ids[start : start + _MAX_RENEWALS]})
            try:
                self._transport._send(
                    Request("POST", f"{session_path(session_id)}/heartbeat", body=body)
                )
            except Unavailable as error:
                log.debug("cannot renew the holds of session %s: %s", session_id, error)


class OpenStreams:
    """Responses that are still arriving, and that can be cut together."""

    def __init__(self) -> None:
        # Unlike a `WeakSet`, a dictionary can be copied while other threads change it.
        self._streams: dict[weakref.ref[Any], None] = {}

    def add(self, stream: Any) -> None:
        self._streams[weakref.ref(stream, self._streams.pop)] = None

    def cut(self, reason: str = "session_terminated") -> None:
        for reference in self._streams.copy():
            if stream := reference():
                stream.cut(reason)


class _BackgroundRequests(OpenStreams):
    """Polls for halts while the requests of an ended session run, because it gets no events."""

    def __init__(self) -> None:
        super().__init__()
        # By process ID, a lock that is held while the polling thread runs.
        self._locks: dict[int, threading.Lock] = {}

    def add(self, stream: Any) -> None:
        super().add(stream)
        lock = self._locks.setdefault(os.getpid(), threading.Lock())
        if lock.acquire(blocking=False):
            try:
                DaemonThread(target=self._run, args=[lock], name="haltgate-halts").start()
            except RuntimeError as error:
                lock.release()
                log.warning("cannot start a thread to poll for halts: %s", error)

    def _run(self, lock: threading.Lock) -> None:
        while True:
            sleep(_HALT_POLL_SECONDS)
            self._poll()
            # Releasing before the check ensures that a request that is added now has a thread.
            lock.release()
            if not (any(self._running()) and lock.acquire(blocking=False)):
                return

    def _running(self) -> Iterator[tuple[Any, _Session, str]]:
        """Yields each unreported request, its session, and the ID that the session had."""
        for reference in self._streams.copy():
            call = (request := reference()) and request._call
            if call and call._pid == os.getpid() and (allowed := call._allowed):
                yield request, call._session, allowed.session_id

    def _poll(self) -> None:
        unwatched: dict[Transport, dict[str, list[Any]]] = {}
        for request, session, id in self._running():
            if session._watcher.stopped or session._watcher.id != id:
                unwatched.setdefault(session._transport, {}).setdefault(id, []).append(request)
        for transport, requests in unwatched.items():
            poll = Request("POST", "/v1/events/poll", body=encode_json({"sessions": [*requests]}))
            try:
                events = transport._run(transport._cluster.send(poll, dict))["events"]
                halted = [each["data"]["session"] for each in events if each["event"] == "halt"]
            except Exception as error:  # noqa: BLE001 (without a poll, a halt could be missed)
                log.warning("cannot poll for halts, so canceled requests are cut: %s", error)
                halted = [*requests]
            for id in halted:
                for request in requests.get(id, ()):
                    with suppress(Exception):
                        request.cut()


all_background_requests = _BackgroundRequests()
"""The requests without a caller in all sessions. They must be reported before the node stops."""


@cache
def warn_once(message: str) -> None:
    log.warning("%s", message)


def warn_each_time(message: str) -> None:
    # After ten occurrences, a warning is logged at most once per minute.
    count, due = _warnings.get(message, (0, 0.0))
    if count < 10 or monotonic() >= due:
        due = monotonic() + 60
        log.warning("%s%s", message, f" ({count + 1} times so far)" if count else "")
    _warnings[message] = count + 1, due


def _warn_about_open_calls() -> None:
    # At exit, a daemon thread can have a call that will never be reported.
    if os.getpid() in _open_call_ids.copy().values():
        log.warning("%s", WHOLE_LIMIT_WARNING)


def stopped_error(reason: str) -> RunStopped:
    """Returns the error for a halt that the session learned of without asking for a verdict."""
    return RunStopped(
        f"Haltgate stopped the run during a model call ({reason})",
        reason=reason,
        model_message=f"Haltgate stopped this run ({reason}).",
    )


def _is_rate_limit(verdict: Verdict) -> bool:
    reason = verdict.reason.removeprefix("dry_run:")
    is_temporary = verdict.reason_class == "temporary"
    return reason == "rate_exceeded" or (reason == "budget_exceeded" and is_temporary)


def _model_denial_error(verdict: Verdict) -> Denied:
    error = denial_error(verdict)
    if stops_run(verdict, is_model_call=True):
        return RunStopped.from_denial(error)
    return error


def _bounded(pairs: Mapping[str, Any], limit: int) -> dict[str, Any] | None:
    """Returns the first `limit` pairs that have a value and are short enough for the API."""
    valid = [
        (name, value)
        for name, value in pairs.items()
        if value and all(len(str(text).encode()) <= _MAX_NAME_BYTES for text in (name, value))
    ]
    return dict(valid[:limit]) or None
