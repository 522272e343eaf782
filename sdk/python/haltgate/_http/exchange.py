"""Sends one request through the proxy, and turns a refusal into an exception.

The module of each HTTP library has a subclass of `Exchange`. The logic is written once, as
coroutines. With a synchronous library they never suspend, and `complete` runs them without a loop.
"""

from __future__ import annotations

import base64
import json
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping
from inspect import isawaitable
from time import monotonic
from typing import Any, TypeVar
from urllib.parse import quote, urlsplit

from haltgate._http.target import Target, wrapping
from haltgate._models.call import (
    blocks_open_call,
    model_denial_error,
    rate_limit_delay,
    stopped_error,
    warn_once,
)
from haltgate._models.proxy import (
    MAX_RATE_LIMIT_WAIT,
    ModelStep,
    Proxy,
    find_proxy,
    no_proxy,
    proxy_route,
)
from haltgate._transport.client_logic import Steps, encode_json, parse_verdict, unavailable
from haltgate._transport.http import Request
from haltgate._transport.requests import not_metered
from haltgate.verdict import Denied, RunStopped, Unavailable

T = TypeVar("T")

DROPPED_HEADERS = (b"host", b"proxy-authorization")
is_exiting = threading.Event()
"""Set when the exit of the program ends its session, which can break the requests of daemon threads."""


class Exchange(ABC):
    """A request whose `Target` has been found. The abstract methods can return awaitables."""

    connect_errors: tuple[type[Exception], ...]
    """The errors with which `send` and `forward` fail if they cannot connect."""
    proxy: Proxy

    def __init__(self, target: Target, is_async: bool) -> None:
        self.target, self.is_async, self._session = target, is_async, target.session
        self._step = target.step or ModelStep(target.session)
        self._retried: set[str] = set()
        self._start = monotonic()

    @abstractmethod
    def settings(self) -> tuple[str, Any]:
        """Returns the client's HTTP proxy, and its TLS context or the path of its CAs."""

    @abstractmethod
    def forward(self) -> Any:
        """Sends the request unchanged, and returns a response that has the attribute `status`."""

    @abstractmethod
    def send(self, url: str, header: str) -> Any:
        """Sends the request to `proxy`. Returns the response and its headers, in lowercase."""

    @abstractmethod
    def connection_error(self, message: str) -> Exception:
        """Returns the library's error for a provider that has failed."""

    def read(self, response: Any) -> Any:
        return response.read()

    async def run(self, body: bytes) -> Any:
        """Returns the provider's response, or raises `Denied`."""
        call = self.target.call
        if self.target.is_other_service(body):
            return await resolved(self.forward())
        if call and self.target.is_for_call(body) and call._request_permit.acquire(blocking=False):
            try:
                response = await resolved(self.forward())
            except self.connect_errors:
                call._request_permit.release()
                raise
            if response.status >= 300:
                call._request_permit.release()
            return response
        self._step.denial = None
        try:
            while (response := await self._attempt()) is None:
                pass
            return response
        except Denied as denial:
            if not (call and denial.reason == "not_metered") or wrapping.get():
                self._step.denial = denial
                raise
        return await resolved(self.forward())

    async def raise_if_stopped(self) -> None:
        """Explains a broken connection, because the proxy closes it to cut a response."""
        _end_thread_at_exit()
        await self._run_steps(_check_stopped(self.target))

    def watch(self, chunks: Any) -> Iterator[bytes]:
        try:
            yield from chunks
        except Exception:
            complete(self.raise_if_stopped())
            raise

    async def watch_async(self, chunks: Any) -> AsyncIterator[bytes]:
        try:
            async for chunk in chunks:
                yield chunk
        except Exception:
            await self.raise_if_stopped()
            raise

    async def _attempt(self) -> Any:
        """Returns the response, or `None` if the request must be repeated."""
        url, header = await self._run_steps(self._route())
        watcher = self._session._watcher
        self._step.reached_proxy |= not self.target.route.is_free
        try:
            response, headers = await resolved(self.send(url, header))
        except self.connect_errors as error:
            detail = str(error).replace(url, self.proxy.origin) or type(error).__name__
            raise no_proxy(self._session, f"cannot reach {self.proxy.origin}: {detail}") from None
        except Exception:
            await self.raise_if_stopped()
            raise
        if "x-haltgate-error" not in headers:
            self._step.lowered_limit = int(headers.get("x-haltgate-lowered-limit", 0)) or None
            for warning in json.loads(headers.get("x-haltgate-warnings", "[]")):
                warn_once(warning)
            return response
        _end_thread_at_exit()
        message = _message(await resolved(self.read(response)))
        if response.status == 502:
            raise self.connection_error(message)
        denial = _denial(response.status, headers, message)
        return await self._run_steps(self._prepare_retry(denial, watcher))

    def _route(self) -> Steps[tuple[str, str]]:
        target, (http_proxy, trust) = self.target, self.settings()
        if http_proxy.startswith("socks"):
            raise not_metered("a request through a SOCKS proxy")
        yield from self._session._open()
        self.proxy = find_proxy(self._session)
        ca = trust if target.url.startswith("https") else None
        fields = {"subagent": target.subagent, "provider": target.provider, "ca": ca}
        fields["no_wait"] = blocks_open_call() or None
        return (
            yield from proxy_route(
                self._session, target.url, **fields, http_proxy=http_proxy, reads_response=True
            )
        )

    def _prepare_retry(self, denial: Denied, watcher: Any) -> Steps[None]:
        """Returns when the request can be repeated, and raises `denial` if it cannot."""
        session, verdict, reason = self._session, denial.verdict, denial.reason
        if reason in ("session_stale", "outcome_pending") and reason not in self._retried:
            # See `BaseSession._request`.
            self._retried.add(reason)
            watcher.stopped |= reason == "session_stale"
            session._reports_first |= reason == "outcome_pending"
            return
        if verdict is None:
            raise denial
        elapsed, delay = monotonic() - self._start, rate_limit_delay(verdict)
        if verdict.verdict == "HITL" and verdict.approval:
            id, wait = verdict.approval.id, session._parse_wait(self._step.wait) - elapsed
            session._pending_ids.add(id)
            verdict = session._explain_pending(verdict, "a model", wait)
            if id in self._retried or not (yield from session._await_decision(verdict, wait)):
                raise model_denial_error(verdict)
            session._pending_ids.discard(id)
            return self._retried.add(id)
        if not (self.target.step and 0 < delay <= MAX_RATE_LIMIT_WAIT - elapsed):
            raise denial
        yield delay

    async def _run_steps(self, steps: Steps[T]) -> Any:
        if self.is_async:
            return await self._session._run_async(steps)
        return self._session._transport._run(steps)


def _check_stopped(target: Target) -> Steps[None]:
    """Raises `Denied` if a halt, the session's end or an outage has cut a request."""
    session = target.session
    reason = session.halted
    poll = Request("POST", "/v1/events/poll", body=encode_json({"sessions": [session.id]}))
    try:
        # The session's own events may be late.
        if not reason:
            events = yield from session._transport._cluster.send(poll, lambda body: body["events"])
            stops = (each["data"] for each in events if each["event"] in ("halt", "abort"))
            reason = next((each["reason"] for each in stops), None)
        error: Denied | None = stopped_error(reason) if reason else None
    except Unavailable as outage:
        error = outage if outage.reason == "daemon_unavailable" else None
    if error:
        if target.step:
            target.step.denial = error
        raise error from None


def _end_thread_at_exit() -> None:
    """Ends a daemon thread silently, because a traceback during the exit can abort Python."""
    if is_exiting.is_set() and threading.current_thread().daemon:
        raise SystemExit


def _denial(status: int, headers: Mapping[str, str], message: str) -> Denied:
    if encoded := headers.get("x-haltgate-verdict"):
        body = json.loads(base64.b64decode(encoded))
        return model_denial_error(parse_verdict(body, body["request_id"]))
    reason = headers["x-haltgate-error"]
    if reason in ("not_metered", "unsupported_path", "invalid_request"):
        advice = "To exempt the URL, pass providers={FULL_URL: None} to haltgate.init"
        return Denied(f"{message} {advice} (not_metered)", reason="not_metered")
    if not 400 <= status <= 428:
        return unavailable(reason, message)
    kind = RunStopped if status == 402 else Denied
    return kind(f"{message} ({reason})", reason=reason, model_message=message)


def _message(body: bytes) -> str:
    fields = json.loads(body or "{}")
    return str(fields.get("error", fields).get("message", ""))


def with_credentials(url: str, authorization: str | bytes | None) -> str:
    """Adds the credentials of a `Proxy-Authorization` header to the URL of an HTTP proxy."""
    if not authorization:
        return url
    text = authorization if isinstance(authorization, str) else authorization.decode()
    if not text.lower().startswith("basic "):
        raise not_metered("a request through an HTTP proxy that does not use Basic authentication")
    parts, credentials = urlsplit(url), quote(base64.b64decode(text[6:]), safe=":")
    return f"{parts.scheme}://{credentials}@{parts.netloc.rpartition('@')[2]}"


async def resolved(value: Any) -> Any:
    return await value if isawaitable(value) else value


def complete(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Returns the result of a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise RuntimeError("a synchronous request tried to wait for an event loop")
