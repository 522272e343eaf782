"""The background thread that keeps a session alive and learns when its running tools must stop.

A node announces halts on the session's stream of server-sent events. A proxy that buffers responses
holds those events back without reporting an error. A node always sends an event as soon as a stream
opens, however, so the watcher can recognize such a proxy by the silence. It polls the session's
state whenever it has no stream that is known to work.
"""

from __future__ import annotations

import json
import random
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Any, Protocol

from haltgate._abort import Aborts
from haltgate._transport.blocking import Transport
from haltgate._transport.http import Connection, HttpProtocol, Request, RetryableError
from haltgate.verdict import Unavailable

# All times are in seconds.
_POLL_INTERVAL = 0.4
# Polls count against the agent's rate limit, so a client with many sessions polls less often.
_MAX_POLLS_PER_SECOND = 500
# The delay before the next poll after one has failed.
_FAILED_POLL_DELAY = 2.0
# A stream whose first event takes longer than this would also deliver a halt too late.
_FIRST_EVENT_TIMEOUT = 0.8
# A node sends a keep-alive comment every 15 seconds, so a stream that is idle for longer is broken.
_IDLE_TIMEOUT = 17.0
# A session becomes stale after 90 seconds without a heartbeat or an open stream.
_HEARTBEAT_INTERVAL = 15.0
_MAX_RECONNECT_DELAY = 30.0

Listener = Callable[[str], object]


class _HasListeners(Protocol):
    _halt_listeners: list[Listener]
    _aborts: Aborts


class Watcher:
    """Tracks whether one session is halted, and calls the session's listeners when it is."""

    def __init__(self, transport: Transport, path: str, session: _HasListeners) -> None:
        self.halted: str | None = None
        self.stopped = False
        self._transport, self._path = transport, path
        self._thread: threading.Thread | None = None
        # The reference is weak so that an abandoned session is garbage collected, even if its own
        # listeners refer to it.
        self._session = weakref.ref(session)
        self._aborts = session._aborts
        # The listeners that have been called for the current halt, keyed by their `id()`.
        self._notified: dict[int, object] = {}
        self._next_poll = 0.0
        self._next_heartbeat = time.monotonic() + _HEARTBEAT_INTERVAL

    def start(self) -> None:
        self._thread = threading.Thread(target=self._run, name="haltgate-session", daemon=True)
        self._thread.start()

    def is_alive(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def notify(self, listener: Listener) -> None:
        """Calls `listener` if the session is halted, at most once for each halt."""
        # A listener can be added while this thread is processing a halt. The atomic setdefault
        # resolves that race without a lock, which a fork could leave locked.
        if reason := self.halted:
            token = object()
            if self._notified.setdefault(id(listener), token) is token:
                listener(reason)

    def _set_halted(self, halted: str | None) -> None:
        """Stores the reason to stop, or `None`, and calls the listeners if a halt has begun."""
        if self.stopped:
            # Ending the session looks like an abort, which is not a reason to call the listeners.
            return
        if halted and not self.halted:
            self._notified = {}
            self.halted = halted
            session = self._session()
            for listener in list(session._halt_listeners) if session else []:
                self.notify(listener)
        self.halted = halted

    def _run(self) -> None:
        delay = 0.5
        while not self.stopped:
            # Every failure is handled by reconnecting. No state is lost, because a new stream
            # starts with the current state.
            with suppress(Exception), closing(self._transport._connect()) as connection:
                connection.send(Request("GET", f"{self._path}/events"), _IDLE_TIMEOUT)
                self._wait_for_first_event(connection)
                self._transport._polling.discard(self)
                delay = 0.5
                self._read_events(connection)
            self._transport._polling.add(self)
            delay = min(_MAX_RECONNECT_DELAY, delay * random.uniform(1, 3))
            reconnect_at = time.monotonic() + delay
            while not self.stopped:
                self._poll_if_due()
                if time.monotonic() >= reconnect_at:
                    break
                time.sleep(max(0, min(self._next_poll, reconnect_at) - time.monotonic()))
        self._transport._polling.discard(self)

    def _wait_for_first_event(self, connection: Connection) -> None:
        """Polls until the stream delivers an event, and raises if that takes too long."""
        deadline = time.monotonic() + _FIRST_EVENT_TIMEOUT
        while not _has_event(connection.http):
            try:
                if connection.receive(_POLL_INTERVAL) and not _has_event(connection.http):
                    raise RetryableError("the event stream ended")
            except TimeoutError:
                if self.stopped or time.monotonic() >= deadline:
                    raise
                self._poll_if_due()

    def _read_events(self, connection: Connection) -> None:
        """Applies events until the stream ends or the watcher is stopped."""
        # A halt comes from the kill switch, and a later pause replaces it. An abort stops only this
        # session. It takes precedence, and a pause does not clear it.
        halted = aborted = None
        has_ended = False
        while not self.stopped:
            for event, data in _take_events(connection.http):
                reason = data.get("reason")
                if event == "abort_call":
                    self._aborts.add((self._path, data["call"]), reason or event)
                elif event == "halt":
                    halted = reason or event
                elif event == "abort":
                    aborted = reason or event
                elif event == "pause":
                    # New calls need approval, but running tools may continue.
                    halted = None
                elif event == "resume":
                    halted = aborted = None
                self._set_halted(aborted or halted)
            if has_ended:
                return
            has_ended = connection.receive(_IDLE_TIMEOUT)

    def _poll_if_due(self) -> None:
        start = time.monotonic()
        if start < self._next_poll or self.stopped:
            return
        interval = len(self._transport._polling) / _MAX_POLLS_PER_SECOND
        self._next_poll = start + max(_POLL_INTERVAL, interval)
        try:
            self._set_halted(self._poll())
        except Unavailable as error:
            if error.reason == "SESSION_NOT_FOUND":
                self._set_halted("session_terminated")
            self._next_poll += _FAILED_POLL_DELAY * random.random()

    def _poll(self) -> str | None:
        """Returns the same reason to stop that the event stream would give, or `None`."""
        state = self._request("GET", self._path)
        for call_id, reason in state.get("aborted_calls", {}).items():
            self._aborts.add((self._path, call_id), reason)
        if state.get("status") == "TERMINATED":
            return "session_terminated"
        scope, halted = state.get("halted_by"), None
        # `halted_by` is also set by a pause, which only the heartbeat distinguishes from a halt.
        if scope or time.monotonic() >= self._next_heartbeat:
            is_halted = self._request("POST", f"{self._path}/heartbeat").get("halted")
            self._next_heartbeat = time.monotonic() + _HEARTBEAT_INTERVAL
            halted = _halt_reason(str(scope)) if scope and is_halted else None
        return "circuit_open" if state.get("circuit") else halted

    def _request(self, method: str, path: str) -> dict[str, Any]:
        return self._transport._run(self._transport._cluster.send(Request(method, path), dict))


def _halt_reason(scope: str) -> str:
    """Returns the reason code for a halt of a scope such as `org/acme/agent/bot-1`."""
    match scope.split("/"):
        case ["global"]:
            return "run_halted:global"
        case ["org", _]:
            return "run_halted:organization"
        case ["org", _, "agent" | "team" | "user" as kind, _]:
            return f"run_halted:{kind}"
        case ["org", _, "guard", *guard]:
            return f"run_halted:guard:{'/'.join(guard)}"
    return "run_halted:session"


def _has_event(http: HttpProtocol) -> bool:
    """Returns whether an event has started to arrive, and raises if the response is an error."""
    if http.status and (http.status, http.content_type) != (200, "text/event-stream"):
        raise RetryableError(f"expected an event stream, got HTTP status {http.status}")
    return b"event:" in http.body


def _take_events(http: HttpProtocol) -> Iterator[tuple[str, dict[str, Any]]]:
    """Removes the complete events from the response buffer, and yields their names and data."""
    while (end := http.body.find(b"\n\n")) >= 0:
        # `splitlines` would also split at the Unicode line separators in an operator's note.
        lines = http.body[:end].decode().split("\n")
        del http.body[: end + 2]
        fields = dict(line.split(": ", 1) for line in lines if not line.startswith(":"))
        if fields:
            yield fields["event"], json.loads(fields["data"])
