"""Retries, failover and response validation, written without I/O.

The synchronous and asyncio clients share this logic. Each operation is a generator of type `Steps`
that yields either an `Attempt` to send or a number of seconds to sleep. The client performs the
step and resumes the generator with the response, or throws the resulting exception into it.
"""

from __future__ import annotations

import json
import math
import os
import random
import re
import threading
import time
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from decimal import ROUND_CEILING, Context, Decimal, InvalidOperation
from ssl import SSLCertVerificationError
from time import monotonic
from typing import Any, NamedTuple, NoReturn, TypeVar, cast
from urllib.parse import quote

from haltgate._params import EncodedParams, dump_json, parse_number
from haltgate._transport.http import Endpoint, Request, Response, RetryableError
from haltgate._transport.network import Route
from haltgate.verdict import Approval, Balance, Denied, Successor, Unavailable, Verdict

T = TypeVar("T")

Money = str | Decimal
"""An amount in US dollars, such as `"0.01"`.

Amounts are rounded up to nine decimal places. In an estimate, `float` and `int` are rejected with
`TypeError`, and negative or non-numeric amounts with `ValueError`.
"""

Wait = str | float
"""A duration: a number of seconds, or a string in seconds or minutes, such as `"30s"` or `"5m"`."""

TEMPORARY_REASONS = ("daemon_unavailable", "RATE_LIMITED")
"""The reasons of `Unavailable` after which the same request may succeed later."""

# The default limits, in seconds. A request outlasts an election and a fleet's reconnection.
_TIMEOUT = 10.0
_MAX_LOOP_DELAY = 1.0
_MAX_BACKOFF = 1.0
# An attempt fails if the node is silent for this share of the timeout. A node that is only slow
# sends an interim response every 1.5 seconds.
_SILENCE_SHARE = 0.3
# `kill engage` waits longer than this for a hung node, so that its pending ALLOWs are discarded.
_MAX_VERDICT_AGE = 0.5
# The length of one long poll for an approval, in seconds. If the node fails during a poll, the
# client may not notice until the poll times out.
_APPROVAL_POLL_SECONDS = 20
# Without this limit, hundreds of simultaneous calls would each open a connection, and each call
# would be delayed by the TLS handshakes of all the others.
_MAX_CONCURRENT_REQUESTS = 32
# A node accepts a report of at most this many unanswered calls with one request.
_MAX_UNANSWERED_CALLS = 100
# A control character in a reason could forge a line in the application's log.
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_MAX_REASON_LENGTH = 200
_UNSPECIFIED_REASON = "malformed_decision:unspecified_reason"
_UNDECIDED_STATUSES = ("pending", "deferred", "escalated")
# This precision fits the largest amount, and does not depend on the application's decimal context.
_DECIMAL_CONTEXT = Context(prec=30)
_CERTIFICATE_HINT = (
    "; a server certificate could not be verified, so check that HALTGATE_CA (or the `ca` "
    "argument) is the path of this cluster's CA certificate"
)


class Attempt(NamedTuple):
    """One transmission of a request to one endpoint. All times are in seconds."""

    request: Request
    endpoint: Endpoint
    silence_limit: float
    long_poll: float
    deadline: float
    """The `time.monotonic` deadline for all attempts of the request."""

    def time_to_connect(self) -> float:
        """Returns the connect timeout, shortened to meet the deadline."""
        return max(0.001, min(self.silence_limit, self.deadline - monotonic()))

    def time_to_respond(self) -> float:
        """Returns the time to wait for an interim or final response, within the deadline."""
        return max(0.001, min(self.silence_limit + self.long_poll, self.deadline - monotonic()))


Steps = Generator[Attempt | float, Any, T]
is_async: ContextVar[bool] = ContextVar("haltgate_is_async", default=False)
"""Whether the current steps run on an event loop, which they must not block."""


class Cluster:
    """The cluster's endpoints, and the retry policy for requests to them."""

    def __init__(self, endpoints: str | Sequence[str], timeout: float | None) -> None:
        urls = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        self.endpoints = [Endpoint.parse(url) for url in urls]
        if not self.endpoints:
            raise ValueError(
                "no endpoints: pass at least one, such as https://haltgate.example:8443"
            )
        self.routes = {
            endpoint: None if endpoint.socket else Route(endpoint.host, endpoint.port)
            for endpoint in self.endpoints
        }
        self.timeout = timeout or _TIMEOUT
        # A private node or a sidecar sends no interim responses, and has no alternative.
        is_local = len(self.endpoints) == 1 and self.endpoints[0].socket
        self._silence_limit = math.inf if is_local else self.timeout * _SILENCE_SHARE
        self._max_verdict_age = max((timeout or 0) / 4, _MAX_VERDICT_AGE)
        self._max_loop_delay = timeout or _MAX_LOOP_DELAY
        # The clients of a failed node must not all move to the same one.
        self._direction = random.choice((1, -1))
        # The index of the endpoint that all requests use until it fails or the leader is found.
        self.current = random.randrange(len(self.endpoints))
        self.reset_process_state()

    def reset_process_state(self) -> None:
        """Creates the state that a forked child must not share with its parent."""
        self._permits = threading.Semaphore(_MAX_CONCURRENT_REQUESTS)
        self._answered_at = 0.0
        # The calls that this client gave up on and has yet to report, for the availability metric.
        self._unanswered = 0
        self._unanswered_lock = threading.RLock()

    def next_index(self, index: int) -> int:
        return (index + self._direction) % len(self.endpoints)

    def send(self, request: Request, parse: Callable[[Any], T], long_poll: float = 0.0) -> Steps[T]:
        """Tries the endpoints in rotation and returns the first valid response, parsed by `parse`.

        Every attempt has the same idempotency key, so the cluster decides the request only once.
        `long_poll` is the number of seconds for which the node may delay its response on purpose.
        Raises `Unavailable` if the request is rejected or the timeout expires.
        """
        deadline = monotonic() + self.timeout + long_poll
        silence_limit = self._silence_limit
        backoff, failure_count = 0.005, 0
        # A specific problem is kept across attempts, because the last one may simply time out.
        detail = hint = ""
        rate_limit: RetryableError | None = None
        is_extended = was_stale = False
        is_verdict = request.path.endswith(("/calls", "/redeem"))
        while True:
            index = self.current
            endpoint = self.endpoints[index]
            has_timed_out, elapsed = False, 0.0
            try:
                # Long polls take no permit, so that they do not block other requests.
                if not long_poll:
                    deadline = yield from self._take_permit(deadline)
                attempt = Attempt(request, endpoint, silence_limit, long_poll, deadline)
                response = (yield attempt) if long_poll else (yield from self._with_permit(attempt))
                elapsed = response.elapsed
                if response.loop_delay > self._max_loop_delay:
                    # The node is not at fault, so the request gets its time again, but only once.
                    deadline += 0 if is_extended else response.loop_delay
                    is_extended = True
                    raise RetryableError("the event loop was blocked for longer than the timeout")
                result = parse(body := parse_response(response))
                can_start_tool = is_verdict and body.get("verdict") not in ("DENY", "HITL")
                if can_start_tool and response.age > self._max_verdict_age:
                    # Asking the same node once more costs less than connecting to another.
                    if (was_stale := not was_stale) and monotonic() < deadline:
                        continue
                    raise RetryableError("the verdict came too late; raise `timeout` to accept it")
                request.answer_count += 1
                return result
            except Denied:
                request.answer_count += 1
                raise
            except RetryableError as error:
                failure = error
                if error.code == "RATE_LIMITED":
                    request.answer_count += 1
                    rate_limit = error
            except OSError as error:
                failure = RetryableError(str(error) or "the request timed out")
                has_timed_out = isinstance(error, TimeoutError)
                # Each timeout costs a slow node a new handshake, so later attempts get more time.
                silence_limit *= 2 if has_timed_out else 1
                if isinstance(error, SSLCertVerificationError):
                    hint = _CERTIFICATE_HINT
            except Exception as error:  # noqa: BLE001 (a malformed response can raise anything)
                failure = RetryableError(f"malformed response ({type(error).__name__})")
            time_left = deadline - monotonic()
            if not detail or (time_left > 0 and not has_timed_out):
                detail = f"the request to {endpoint.url} failed: {failure}"
                if (route := self.routes[endpoint]) and route.proxy:
                    detail += f"; HTTPS_PROXY selected the proxy {route.proxy!r}, see also NO_PROXY"
            # An overloaded node refuses a request after a long time in its queue. Another attempt
            # would not finish either, and connecting to another node would only add load.
            is_overloaded = failure.retry_after > 0 and elapsed > time_left
            # Move to the next endpoint, unless a concurrent request has already done so.
            if self.current == index and not is_overloaded and failure is not rate_limit:
                self.current = self.next_index(index)
            failure_count += 1
            # A node's outage says nothing about the others, so each is tried before any long wait.
            must_wait = failure is rate_limit or failure_count >= len(self.endpoints)
            retry_after = failure.retry_after if must_wait else 0
            max_backoff = min(self.timeout / 10, _MAX_BACKOFF)
            backoff = min(max(backoff * 2, retry_after), max_backoff)
            pause = retry_after + backoff * random.uniform(0.5, 1)
            if is_overloaded or pause >= time_left:
                with self._unanswered_lock:
                    self._unanswered += request.path.endswith(("/calls", "/v1/sessions"))
                if rate_limit:
                    raise unavailable("RATE_LIMITED", str(rate_limit)) from failure
                raise unavailable("daemon_unavailable", detail + hint) from failure
            yield pause

    def _take_permit(self, deadline: float) -> Steps[float]:
        """Waits until a request may be sent, and returns its new deadline."""
        start = monotonic()
        while True:
            # While the cluster answers other requests, time in this queue is not an outage.
            extended = deadline + max(0, self._answered_at - start)
            if self._permits.acquire(blocking=False):
                return extended
            if monotonic() > extended:
                raise RetryableError("too many concurrent requests from this client")
            yield min(0.005 + (monotonic() - start) / 10, 0.1)

    def _with_permit(self, attempt: Attempt) -> Steps[Response]:
        """Performs `attempt`, and returns its permit."""
        unreported = 0
        try:
            with self._unanswered_lock:
                unreported = min(self._unanswered, _MAX_UNANSWERED_CALLS)
                self._unanswered -= unreported
            attempt.request.unanswered_calls = unreported
            response = cast(Response, (yield attempt))
            if response.status == 200:
                self._answered_at = monotonic()
            if response.has_counted:
                unreported = 0
            return response
        finally:
            self._permits.release()
            with self._unanswered_lock:
                self._unanswered += unreported

    def decide(self, request: Request, wait: float) -> Steps[Verdict]:
        """Returns the verdict for a call, waiting up to `wait` seconds if it needs approval."""
        deadline = monotonic() + wait
        awaited_approvals: set[str] = set()
        last_approval = None

        while True:
            verdict = yield from self.send(request, lambda body: parse_verdict(body, request.id))
            if verdict.successor:
                return replace(verdict, approval=last_approval)
            if verdict.verdict != "HITL" or not verdict.approval:
                return verdict
            approval = verdict.approval.id
            # A guard can keep returning HITL for an approved call indefinitely. Waiting only once
            # for each approval prevents a busy loop.
            if not approval or approval in awaited_approvals:
                return verdict
            if not (yield from self._wait_for_approval(approval, deadline)):
                return verdict
            awaited_approvals.add(approval)
            last_approval = verdict.approval

    def _wait_for_approval(self, approval: str, deadline: float) -> Steps[bool]:
        """Polls an approval, and returns whether the caller should request a verdict again.

        The result is `True` if the approval is no longer undecided or the poll was rejected, and
        `False` if the deadline passed first.
        """
        while (seconds_left := int(deadline - monotonic())) > 0:
            long_poll = min(seconds_left, _APPROVAL_POLL_SECONDS)
            poll = Request("GET", f"/v1/approvals/{quote(approval, safe='')}?wait={long_poll}s")
            try:
                status = yield from self.send(poll, lambda body: str(body["status"]), long_poll)
                if status not in _UNDECIDED_STATUSES:
                    return True
            except Unavailable as error:
                # Approvals survive node restarts, so polling continues during an outage.
                if error.reason not in TEMPORARY_REASONS:
                    return True
                yield 0.5
        return False


async def run_async(steps: Steps[T], exchange: Callable[[Attempt], Awaitable[Response]]) -> T:
    """Executes `steps` to completion on the running event loop, and returns their result."""
    # Synchronous agents never need asyncio, which is slow to import.
    import asyncio

    token = is_async.set(True)
    with fail_closed(steps):
        try:
            step = next(steps)
            while True:
                if not isinstance(step, Attempt):
                    await asyncio.sleep(step)
                    step = next(steps)
                    continue
                try:
                    response = await exchange(step)
                except Exception as error:  # noqa: BLE001 (the generator handles it)
                    step = steps.throw(error)
                else:
                    step = steps.send(response)
        except StopIteration as stop:
            value: T = stop.value
            return value
        finally:
            # Garbage collection can close the coroutine in another context.
            with suppress(ValueError):
                is_async.reset(token)


@contextmanager
def fail_closed(steps: Steps[T]) -> Iterator[None]:
    """Converts unexpected exceptions to `Unavailable`, and closes `steps` on exit."""
    try:
        yield
    except Denied:
        raise
    except Exception as error:
        raise unavailable(
            "client_failed", f"the client failed with {type(error).__name__}"
        ) from error
    finally:
        steps.close()


def parse_response(response: Response) -> Any:
    """Returns the JSON body of a successful response.

    Raises `Unavailable` for a permanent client error, and `RetryableError` for other failures.
    """
    if response.status == 200 and response.content_type == "application/json":
        return parse_strict_json(response.body)
    if response.status == 200:
        raise RetryableError(
            f"expected a JSON response, got content type {response.content_type!r}"
        )
    try:
        problem = parse_strict_json(response.body)
        code, detail = str(problem["code"]), str(problem["detail"])
        retry_after_ms = int(problem.get("retry_after_ms", 0))
    except Exception:  # noqa: BLE001 (a proxy's error page can contain anything)
        code, detail, retry_after_ms = "daemon_unavailable", f"HTTP status {response.status}", 0
    if response.has_outdated_key:
        raise RetryableError(f"{detail}; check that the API key file is being renewed")
    # Request Timeout (408) and Too Many Requests (429) are the only other retryable client errors.
    # BUDGET_HELD also has status 429, but `haltgate._waiting` has its own schedule for it.
    if code == "BUDGET_HELD" or 400 <= response.status < 500 and response.status not in (408, 429):
        raise unavailable(code, detail)
    raise RetryableError(detail, retry_after_ms / 1000 or response.retry_after, code)


def parse_strict_json(data: bytes) -> Any:
    """Parses UTF-8 JSON, rejecting duplicate keys, `NaN` and `Infinity`."""

    def reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        members = dict(pairs)
        if len(members) < len(pairs):
            raise ValueError("duplicate key in a JSON object")
        return members

    def reject_constant(name: str) -> NoReturn:
        raise ValueError(f"the value {name} is not valid JSON")

    return json.loads(
        data.decode("utf-8"),
        object_pairs_hook=reject_duplicates,
        parse_constant=reject_constant,
        parse_float=parse_number,
    )


def parse_verdict(body: Any, request_id: str) -> Verdict:
    """Checks that a response body is a verdict for `request_id`, and converts it."""
    if body["request_id"] != request_id:
        raise RetryableError("the response belongs to a different request")
    if body["verdict"] not in ("ALLOW", "DENY", "HITL"):
        raise RetryableError("the response contains an unknown verdict")
    approval, successor = body.get("approval"), body.get("successor")
    reason = body.get("reason")
    has_reason = isinstance(reason, str) and reason.strip() and not _CONTROL.search(reason)
    is_valid_allow = has_reason and isinstance(body["replayed"], bool) and not successor
    if body["verdict"] == "ALLOW" and not is_valid_allow:
        raise RetryableError("the response contains a malformed ALLOW")
    return Verdict(
        verdict=body["verdict"],
        reason=reason[:_MAX_REASON_LENGTH] if has_reason else _UNSPECIFIED_REASON,
        reason_class=body.get("reason_class") or "refused",
        message=body["message"],
        model_message=body.get("model_message") or "",
        request_id=request_id,
        session=body["session"],
        approval=approval and Approval(approval["id"], approval["expires_at"]),
        successor=successor
        and Successor(
            params=successor["params"],
            nonce=successor["nonce"],
            call=successor["call"],
            request_id=successor["request_id"],
            note=successor.get("note") or "",
        ),
        budget_remaining=body["budget"] and body["budget"]["remaining"],
        retry_after_ms=body["retry_after_ms"],
        warnings=tuple(body["warnings"]),
        blocked_by=body["blocked_by"],
        ticket=body["ticket"],
        audit_sequence=body["audit_sequence"],
        replayed=bool(body["replayed"]),
        max_output_tokens=int(body.get("max_output_tokens") or 0),
        hold_ttl_ms=int(body.get("hold_ttl_ms") or 0),
        await_report=body.get("await_report") is True,
        balance=_parse_balance(body["balance"]) if body.get("balance") else None,
    )


def _parse_balance(fields: Any) -> Balance:
    return Balance(
        budget=fields["budget"],
        value=fields["value"] or None,
        unit=fields["unit"],
        period=fields["period"],
        amount=fields["amount"],
        remaining=fields["remaining"],
        resets_at=fields["resets_at"],
    )


def unavailable(reason: str, detail: str) -> Unavailable:
    """Builds an `Unavailable` exception with the standard message for the model."""
    advice = "Do not try to achieve the same effect in another way; tell the user."
    if reason == "MESSAGE_TOO_LARGE":
        # A call that is only too large is not forbidden, so the model may try smaller ones.
        advice = f"You can retry with smaller arguments: {detail}."
    return Unavailable(
        f"{detail} ({reason})",
        reason=reason,
        model_message=f"Haltgate could not authorize this call ({reason}), so it did not run. "
        + advice,
    )


def new_id() -> str:
    """Returns a timed call ID, which the cluster can reject as a replay without storing it."""
    return f"call_t_{time.time_ns() // 1_000_000:012x}{os.urandom(10).hex()}"


def new_attempt_token() -> str:
    """Returns a random token that identifies one attempt to execute a call."""
    return os.urandom(16).hex()


def validate_id(id: str) -> str:
    """Returns `id`, or raises `ValueError` if it is not a valid idempotency key."""
    if not re.fullmatch(r"[!-~]{1,64}", id):
        raise ValueError("id must be 1 to 64 visible ASCII characters")
    return id


def format_dollars(amount: Money) -> str:
    """Formats an amount for the API, rounding it up to nine decimal places."""
    if not isinstance(amount, (str, Decimal)):
        raise TypeError(f"a dollar amount must be a str or a Decimal, not {type(amount).__name__}")
    try:
        rounded = Decimal(amount).quantize(Decimal("1e-9"), ROUND_CEILING, _DECIMAL_CONTEXT)
    except InvalidOperation:
        rounded = Decimal("NaN")
    if rounded.is_nan() or rounded.is_signed():
        raise ValueError(f"invalid dollar amount {amount!r}: expected a non-negative number")
    return format(rounded, "f")


def run_limits(
    budget: Money | float | None, strict: bool, limits: Mapping[str, Any] | None
) -> dict[str, Any] | None:
    """Combines the arguments `budget`, `strict` and `limits` into the field `limits` of a session."""
    combined = dict(limits or {})
    if budget is not None:
        if "budget_usd" in combined:
            raise ValueError("set either budget or limits['budget_usd'], but not both")
        combined["budget_usd"] = float(format_dollars(str(budget)))
        if not combined["budget_usd"]:
            raise ValueError("budget must be greater than zero; omit it for a run without a budget")
    return combined | strict_limit(strict, "budget", budget) or None


def strict_limit(strict: object, budget_option: str, budget: object) -> dict[str, bool]:
    """Returns the limit that the option `strict` stands for."""
    if not isinstance(strict, bool):
        raise TypeError(f"strict must be True or False, not {strict!r}")
    if strict and budget is None:
        raise ValueError(f"strict applies to a budget; also set {budget_option}")
    return {"strict_budget": True} if strict else {}


def parse_wait(wait: Wait | None, name: str = "wait") -> float:
    """Converts a duration such as `30`, `"30s"` or `"5m"` to seconds. `None` means zero."""
    if not isinstance(wait, str):
        return wait or 0.0
    if not re.fullmatch(r"[0-9]+[sm]", wait):
        raise ValueError(f'invalid {name} {wait!r}: expected a number of seconds, "30s" or "5m"')
    return int(wait[:-1]) * (60.0 if wait[-1] == "m" else 1.0)


def encode_call(params: EncodedParams, fields: Mapping[str, Any]) -> bytes:
    """Encodes the body of a verdict request. The field `given_params` is already JSON text."""
    fields = {**fields, "secret_params": params.secret_paths or None}
    given = fields.pop("given_params", None)
    body = encode_json(fields)
    if given:
        body = b'%s,"given_params":%s}' % (body[:-1], given.encode())
    return b'%s,"params":%s}' % (body[:-1], dump_json(params.values, sort_keys=False).encode())


def encode_json(fields: Mapping[str, Any]) -> bytes:
    """Encodes a JSON object, omitting top-level fields that are `None`."""
    present = {name: value for name, value in fields.items() if value is not None}
    try:
        return json.dumps(present, separators=(",", ":"), allow_nan=False).encode()
    except (TypeError, ValueError, RecursionError) as error:
        # Arguments come from a model, so invalid ones are a denial and not a programming error.
        raise unavailable("INVALID_REQUEST", str(error)) from None
