"""A session and its calls, as far as the blocking and the awaited ones are the same."""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import threading
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from random import uniform
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from haltgate._core import (
    Money,
    Steps,
    Wait,
    checked_id,
    copied,
    dollars,
    new_id,
    seconds,
    unavailable,
    written,
)
from haltgate._http import Http, Lost, Request
from haltgate._outbox import log
from haltgate._trace import Span
from haltgate.verdict import Denied, Held, Unavailable, Verdict

if TYPE_CHECKING:
    from haltgate.client import Haltgate

_REMEMBERED = 10_000
# The stream has a comment every 15 s.
_SILENCE = 40.0
# The sessions that this process ended last, by whichever of its clients: the cluster may not have heard of it yet.
_ended: deque[str] = deque(maxlen=_REMEMBERED)


class BaseSession:
    """One run of an agent. Its first call opens it, or `with`; a thread keeps it alive and follows what stops it."""

    def __init__(self, hub: Haltgate, run: Mapping[str, Any]) -> None:
        self.id = ""
        """Empty until it is open."""
        self._hub = hub
        self._listeners: list[Callable[[str], object]] = []
        self._follower = Follower(self, "")
        # By its key the same session is found again, however often it is opened.
        self._register = Request("POST", "/v1/sessions", body=written({**run, "session_key": run["session_key"] or new_id()}))
        self._is_named = bool(run["session_key"])
        self._opening = threading.Lock()
        self._opener = 0
        # What ran under ids of the caller's own, the newest of them, and to which no answer was heard.
        self._ran: dict[str, object] = {}
        self._unheard: set[str] = set()
        # What people have not decided about.
        self._held: set[str] = set()
        # Reports with labels, by session and call, until they are known to have been taken.
        self._labelling: dict[tuple[str, str], Request] = {}

    def __del__(self) -> None:
        self._follower.is_over = True

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id or 'not open'}>"

    @property
    def halted(self) -> str | None:
        """Why whatever runs should stop; None while it may go on. The next call is denied all the same."""
        return self._follower.halted

    def _listen(self, tell: Callable[[str], object]) -> None:
        self._listeners.append(tell)
        self._follower.tell(tell)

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
        """How the allowed call `id` ended. Sent in the background; without a cost the call is charged at its estimate.

        Of `result` only a hash is sent: by it a call that brings something new is told from a loop.
        `labels` say what was in it. No further call of this session is asked for until the cluster has taken them:
        never, where no guard names one of them.
        """
        self._report(self.id, id, outcome(ok, error, cost, tokens_in, tokens_out, tokens_cached, model, result, labels))

    def _report(self, session: str, id: str, outcome: Mapping[str, Any]) -> None:
        request = ended(session, id, outcome)
        if outcome.get("labels"):
            self._labelling[session, id] = request
        self._hub._outbox.put(request)

    def end(self) -> None:
        """Ends the session, once its reports are sent. A forked process leaves that to its parent."""
        is_ours = self._is_open and self._opener == os.getpid()
        # First, since the cluster tells of this end, too.
        self._follower.is_over = True
        if is_ours:
            _ended.append(self.id)
            self._hub._outbox.put(ending(self.id))

    def _leave(self) -> None:
        """A question to people is open as long as its session: whoever names the run again goes on."""
        if self._held and self._is_named:
            self._follower.is_over = True
        else:
            self.end()

    def _was_unheard(self, id: str) -> None:
        """What the lost answer allowed, if it did, is for whoever asks here again."""
        if len(self._unheard) >= _REMEMBERED:
            # Those are refused.
            self._unheard.clear()
        self._unheard.add(id)

    def _runs_now(self, allowed: Verdict) -> bool:
        """Whether this is the first run of a call; also where two threads ask, or a process did that is gone."""
        id, first = allowed.request_id, object()
        # A node that asks its leader twice looks the same: then a call that did not run is refused.
        if allowed.replayed and id not in self._unheard:
            return False
        if self._ran.setdefault(id, first) is not first:
            return False
        if len(self._ran) > _REMEMBERED:
            self._ran.pop(next(iter(self._ran)), None)
        return True

    @property
    def _is_open(self) -> bool:
        # A fork has no threads but the one that forked: it opens the session again.
        return self._follower.is_alive() and not self._follower.is_over

    def _open(self) -> Steps[None]:
        """Opens it once, however many ask."""
        until = monotonic() + self._hub._cluster.timeout
        while not self._is_open:
            if self._opening.acquire(blocking=False):
                try:
                    if not self._is_open:
                        self.id = yield from self._registered()
                        self._opener = self._opener or os.getpid()
                        self._follower = Follower(self, path(self.id))
                        self._follower.start()
                finally:
                    self._opening.release()
            elif monotonic() > until:
                raise unavailable("daemon_unavailable", "the session could not be opened")
            else:
                yield 0.005

    def _registered(self) -> Steps[str]:
        """A run that is named again just after its end is a new one, not the old one about to end under its calls."""
        ask = self._hub._cluster.ask
        id = yield from ask(self._register, _named)
        if not self._is_named or id not in _ended:
            return id
        yield from ask(ending(id), lambda answer: None)
        return (yield from ask(self._register, _named))

    def _ask(self, id: str | None, wait: Wait | None, estimate: Money | None, **members: Any) -> Steps[Verdict]:
        # What is wrong with these is told at once, not as an outage.
        members["estimate"] = None if estimate is None else dollars(estimate)
        return self._decide(checked_id(id or new_id()), written(members), seconds(wait))

    def _decide(self, id: str, body: bytes, wait: float) -> Steps[Verdict]:
        yield from self._open()
        # A call that overtook them would be judged as clean. The same report counts once.
        for earlier, report in self._labelling.copy().items():
            try:
                yield from self._hub._cluster.ask(report, lambda _: None)
            except Unavailable as why:
                if why.reason != "SESSION_NOT_FOUND":
                    raise
            self._labelling.pop(earlier, None)
        follower, call = self._follower, Request("POST", f"{path(self.id)}/calls", id, body)
        verdict = yield from self._hub._cluster.decide(call, wait)
        if verdict.verdict == "HITL":
            self._held.add(id)
        else:
            self._held.discard(id)
        if verdict.reason != "session_stale":
            return verdict
        # This machine slept. Opened again, the session goes on.
        follower.is_over = True
        yield from self._open()
        return (yield from self._hub._cluster.decide(call, wait))


class Follower(threading.Thread):
    """Keeps a session alive, as an open stream does, and notes what stops it."""

    def __init__(self, session: BaseSession, path: str) -> None:
        super().__init__(name="haltgate-session", daemon=True)
        self.halted: str | None = None
        self.is_over = False
        self._hub, self._path = session._hub, path
        # A session that nobody has ends, also where its listeners have it.
        self._session = weakref.ref(session)
        self._told: dict[int, object] = {}

    def tell(self, listener: Callable[[str], object]) -> None:
        """Tells of what stops the session now: once, also where a thread listens while another one hears of it."""
        # Without a lock, which a fork could leave locked.
        if reason := self.halted:
            me = object()
            if self._told.setdefault(id(listener), me) is me:
                listener(reason)

    def _note(self, halted: str | None) -> None:
        if halted and not self.halted:
            self._told = {}
            self.halted = halted
            session = self._session()
            for listener in list(session._listeners) if session else []:
                self.tell(listener)
        self.halted = halted

    def run(self) -> None:
        pause = 0.5
        while not self.is_over:
            try:
                with self._hub._connect() as connection:
                    connection.send(Request("GET", f"{self._path}/events"), _SILENCE)
                    halted = aborted = None
                    has_ended = False
                    while not has_ended:
                        has_ended = connection.receive(_SILENCE)
                        if self.is_over:
                            return
                        for event, reason in _events(connection.http):
                            if event == "halt":
                                halted = reason or event
                            elif event == "abort":
                                aborted = reason or event
                            elif event == "pause":
                                # People are asked about its next call. What runs may go on.
                                halted = None
                            elif event == "resume":
                                halted = aborted = None
                            self._note(aborted or halted)
                        pause = 0.5
            except Exception:
                # Whatever it was, the next stream tells what stands.
                pause = min(30.0, pause * uniform(1, 3))
            sleep(pause)


def _events(http: Http) -> Iterator[tuple[str, str | None]]:
    """The events that have arrived whole, with their reasons."""
    if http.status and (http.status, http.content_type) != (200, "text/event-stream"):
        raise Lost(f"no events: HTTP status {http.status}")
    while (end := http.body.find(b"\n\n")) >= 0:
        lines = http.body[:end].decode().splitlines()
        del http.body[: end + 2]
        fields = dict(line.split(": ", 1) for line in lines if not line.startswith(":"))
        if fields:
            yield fields["event"], json.loads(fields["data"]).get("reason")


class BaseCall:
    """A call that runs only where it may."""

    def __init__(
        self,
        session: BaseSession,
        tool: str,
        params: Mapping[str, Any],
        id: str | None,
        estimate: Money | None,
        wait: Wait | None,
        tags: Mapping[str, str] | None,
        follow_approval: bool,
        model: str | None,
        estimated_tokens: int | None,
    ) -> None:
        self._is_own = id is None
        self.id = checked_id(id or new_id())
        """Its name in the cluster: the one given, or that of the call which a person put in its place."""
        self.params = copied(params)
        """What was judged: run the tool with these."""
        self.verdict: Verdict | None = None
        self._session = session
        self._asked: dict[str, Any] = {"tool": tool, "tags": tags, "follow_approval": follow_approval or None}
        self._asked.update(model=model, estimated_tokens=estimated_tokens)
        self._estimate = None if estimate is None else dollars(estimate)
        self._wait = seconds(wait)
        self._outcome: dict[str, Any] = {"ok": True}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._asked['tool']}>"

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
        """Notes how it ended, as `report` does; the last note is told when the block is left."""
        self._outcome = outcome(ok, error, cost, tokens_in, tokens_out, tokens_cached, model, result, labels)

    def _enter(self) -> Steps[None]:
        if self.verdict is not None and self.verdict.allowed:
            raise unavailable("INVALID_REQUEST", "this call ran already: ask for another one")
        self._span = Span(self._asked["tool"], self.id)
        with self._span.asking():
            yield from self._allow()

    def _allow(self) -> Steps[None]:
        """Over once the call may run."""
        try:
            verdict = yield from self._session._ask(self.id, self._wait, self._estimate, params=self.params, **self._asked)
        except BaseException as error:
            # It may have been allowed, and its answer lost.
            if not self._is_own:
                self._session._was_unheard(self.id)
            elif self._session.id and isinstance(error, Unavailable):
                # Nobody asks under this id again.
                lost = {"ok": False, "error": "no answer came: it did not run", "cost": "0"}
                self._session._hub._outbox.put(ended(self._session.id, self.id, lost))
            raise
        if successor := verdict.successor:
            # A person put another call in the place of this one. That one is asked for, once, and nothing is asked after it.
            self.id, self.params = successor.request_id or new_id(), successor.params
            verdict = yield from self._session._ask(
                self.id, None, self._estimate, params=self.params, nonce=successor.nonce, **self._asked
            )
        self.verdict = verdict
        self._span.decided(self.id, verdict)
        if not verdict.allowed:
            raise refusal(verdict)
        if not self._is_own and not self._session._runs_now(verdict):
            self.verdict = None
            raise may_have_run(self.id)
        lost = {"ok": False, "error": "the process ended while the tool ran"}
        self._session._hub._outbox.prepare(ended(verdict.session, self.id, lost))

    def _leave(self, error: BaseException | None) -> None:
        if error is not None:
            # KeyboardInterrupt, CancelledError: nothing went wrong, somebody stopped it.
            why = "".join(traceback.format_exception_only(error)) if isinstance(error, Exception) else "cancelled"
            self._outcome |= {"ok": False, "error": plain(why.strip())}
        assert self.verdict is not None
        self._session._report(self.verdict.session, self.id, self._outcome)
        self._span.end(error, self._outcome["ok"])


def told(callback: Callable[[str], object], reason: str) -> None:
    """What fails in it is the program's own, and stops nothing here."""
    try:
        callback(reason)
    except Exception:
        log.exception("a callback of on_halt failed")


def path(session: str) -> str:
    return f"/v1/sessions/{quote(session, safe='')}"


def _named(answer: Any) -> str:
    return str(answer["session"])


def ending(session: str) -> Request:
    return Request("POST", f"{path(session)}/end")


def ended(session: str, call: str, outcome: Mapping[str, Any]) -> Request:
    return Request("POST", f"{path(session)}/calls/{quote(call, safe='')}/outcome", body=written(outcome))


class Signature:
    """The arguments of a function by their names, and back."""

    def __init__(self, function: Callable[..., Any], is_awaited: bool) -> None:
        is_lazy = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        if is_lazy or inspect.iscoroutinefunction(function) != is_awaited:
            # It would run when it is reported already.
            raise TypeError("a session of Haltgate guards plain functions, one of AsyncHaltgate async ones, none guards generators")
        self._signature = inspect.signature(function)

    def params(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    def arguments(self, params: dict[str, Any]) -> inspect.BoundArguments:
        if unknown := params.keys() - self._signature.parameters.keys():
            raise TypeError(f"a person put in arguments that the tool does not have: {', '.join(sorted(unknown))}")
        return inspect.BoundArguments(self._signature, params)


def refusal(verdict: Verdict) -> Denied:
    kind = Held if verdict.verdict == "HITL" else Denied
    return kind(
        f"{verdict.message or verdict.reason} ({verdict.reason})",
        reason=verdict.reason,
        model_message=verdict.model_message,
        verdict=verdict,
    )


def may_have_run(id: str) -> Unavailable:
    """An agent that crashed as its tool ran leaves nothing else behind than that it was allowed."""
    why = f"{id} was allowed before, so its tool may have run. Find out; if it did not, ask under a new id"
    return Unavailable(
        f"{why} (INVALID_REQUEST)",
        reason="INVALID_REQUEST",
        model_message="This call may have run before, and was not run again. Do not repeat it before you know; tell the user.",
    )


def outcome(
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
    return {
        "ok": ok,
        "error": plain(error),
        "cost": None if cost is None else dollars(cost),
        "tokens_in": tokens_in,
        "tokens_out": tokens_out,
        "tokens_cached": tokens_cached or None,
        "labels": [labels] if isinstance(labels, str) else sorted(labels) or None,
        "model": model,
        "result_hash": digest(result),
    }


def plain(text: str) -> str:
    """What the cluster takes: at most 4,096 bytes, all of them UTF-8."""
    return text.encode(errors="replace")[:4096].decode(errors="ignore")


def digest(result: object) -> str | None:
    """None where equal results need not look equal, as objects with addresses in their text."""
    if result is None:
        return None
    try:
        text = result if isinstance(result, bytes) else json.dumps(result, sort_keys=True).encode()
    except Exception:
        return None
    return hashlib.sha256(text).hexdigest()
