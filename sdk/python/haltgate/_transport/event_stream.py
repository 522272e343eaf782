"""The event stream that keeps a client's sessions alive and delivers their halts.

A proxy that buffers responses holds the events back without reporting an error. A node sends an
event as soon as a stream opens, so the silence reveals such a proxy, and the client polls instead.
It also polls after each failure to open a stream, because its other connections may still work.
If both a stream and a poll fail, it waits until it can connect, so that a node can recover.
"""

from __future__ import annotations

import json
import random
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from itertools import count, islice
from time import monotonic, sleep
from typing import Any

from haltgate._threads import DaemonThread
from haltgate._transport.client_logic import Cluster, Steps, encode_json
from haltgate._transport.http import Connection, Endpoint, HttpProtocol, Request, RetryableError
from haltgate._transport.watcher import Watcher
from haltgate.verdict import Unavailable

# All times are in seconds.
_POLL_INTERVAL = 0.4
# The time to connect, and then to receive `ready`. It grows after failures, like the delay.
_OPEN_TIMEOUT = 2.0
_MAX_RECONNECT_DELAY = 4.0
# A node sends a keep-alive comment every 15 seconds.
_IDLE_TIMEOUT = 20.0
# An unused stream stays open for the next session.
_LINGER = 5.0
# The sessions in one request, which a node must answer within one attempt.
_BATCH = 1000
_ENDED = "session_terminated"

# For each stopped session, the reasons of its `halt` and `abort` events.
_Stops = dict[str, dict[str, str]]


class EventStream:
    """One thread reads the stream, and another sends its updates and polls."""

    def __init__(
        self,
        cluster: Cluster,
        connect: Callable[[Endpoint, float], Connection],
        run: Callable[[Steps[Any]], Any],
    ) -> None:
        self._cluster, self._connect, self._run = cluster, connect, run
        self._lock, self._wake = threading.RLock(), threading.Event()
        self._watchers: dict[str, list[Watcher]] = {}
        # The changes that have not been sent to the current stream.
        self._added: set[str] = set()
        self._removed: set[str] = set()
        # The ID of the stream once it is ready. Clearing it makes the reader reconnect.
        self._id: str | None = None
        self._event_count = 0
        self._is_closed = self._has_worked = self._is_buffered = self._needs_poll = False
        self._is_reachable = True
        # Whether the last stream ended with an error. Silence is not an error.
        self._has_stream_failed = False

    def start(self, first: Watcher) -> None:
        self.add(first)
        try:
            for target in self._read_streams, self._maintain:
                DaemonThread(target=target, name="haltgate-events").start()
        except BaseException:
            # The session must not count as open, because nothing would deliver its halts.
            self._is_closed = first.stopped = True
            raise

    def add(self, watcher: Watcher) -> bool:
        """Watches a session, or returns `False` if this object has shut down."""
        with self._lock:
            self._watchers.setdefault(watcher.id, []).append(watcher)
            self._added.add(watcher.id)
            self._removed.discard(watcher.id)
            self._wake.set()
            return not self._is_closed

    def _read_streams(self) -> None:
        index, delay = random.randrange(len(self._cluster.endpoints)), 0.5
        while not self._is_closed:
            endpoint, timeout = self._cluster.endpoints[index], _OPEN_TIMEOUT * max(1, delay)
            event_count, has_failed = self._event_count, True
            # A new stream starts with the current state, so it repairs every failure.
            with suppress(Exception), closing(self._connect(endpoint, timeout)) as connection:
                self._is_reachable = True
                # A proxy that delays the first event would also deliver a halt too late.
                self._read(connection, timeout if self._has_worked else _OPEN_TIMEOUT)
                has_failed = False
            self._has_stream_failed = has_failed
            self._id, self._needs_poll = None, self._event_count == event_count
            self._wake.set()
            index = self._cluster.next_index(index)
            delay = 1 if self._event_count > event_count else min(_MAX_RECONNECT_DELAY, delay * 2)
            sleep(random.uniform(0, delay))

    def _read(self, connection: Connection, timeout: float) -> None:
        with self._lock:
            self._added, self._removed = set(self._watchers), set()
            sessions = _take_batch(self._added)
        connection.send(
            Request("POST", "/v1/events", body=encode_json({"sessions": sessions})), timeout
        )
        deadline = monotonic() + timeout
        stops: _Stops = {}
        id, has_ended = None, False
        while id == self._id and not (has_ended or self._is_closed) and monotonic() < deadline:
            try:
                has_ended = connection.receive(_POLL_INTERVAL)
            except TimeoutError:
                if not (self._has_worked or self._is_buffered):
                    self._is_buffered = True
                    self._wake.set()
                continue
            with self._lock:
                for event, data in _take_events(connection.http):
                    self._event_count += 1
                    self._apply(stops, event, data)
                    if event == "ready":
                        self._publish(stops, sessions)
                        id = self._id = data["stream"]
                        self._has_worked, self._is_buffered = True, False
                        self._wake.set()
            if id:
                deadline = monotonic() + _IDLE_TIMEOUT

    def _apply(self, stops: _Stops, event: str, data: dict[str, Any]) -> None:
        session, reason = data.get("session") or "", data.get("reason") or event
        if event == "abort_call":
            for watcher in self._watchers.get(session, ()):
                watcher.abort_call(data["call"], reason)
        elif event in ("halt", "abort", "pause", "resume"):
            reasons = stops.setdefault(session, {})
            if event == "pause":
                # A pause lets running tools continue. It replaces a halt, but not an abort.
                reasons.pop("halt", None)
            elif event == "resume":
                reasons.clear()
            else:
                reasons[event] = reason
            self._publish(stops, [session])
            if reason == _ENDED:
                self._watchers.pop(session, None)
            if not reasons or session not in self._watchers:
                del stops[session]

    def _publish(self, stops: _Stops, sessions: Iterable[str]) -> None:
        for session in sessions:
            reasons = stops.get(session, {})
            for watcher in self._watchers.get(session, ()):
                watcher.set_halted(reasons.get("abort") or reasons.get("halt"))

    def _maintain(self) -> None:
        sequence, prune_at = count(1), monotonic() + _LINGER
        while not self._is_closed:
            self._wake.wait(_POLL_INTERVAL if self._is_buffered else _LINGER)
            self._wake.clear()
            if monotonic() >= prune_at:
                prune_at = monotonic() + _LINGER
                self._prune()
            id = self._id
            try:
                if id:
                    self._update(id, sequence)
                elif self._is_buffered or (self._needs_poll and self._is_reachable):
                    self._needs_poll = False
                    self._poll()
            except Exception:  # noqa: BLE001 (the reader's next attempt repairs any failure)
                with self._lock:
                    if self._id == id:
                        self._id = None
                        self._is_buffered &= not self._has_stream_failed
                        self._is_reachable = id is not None

    def _prune(self) -> None:
        with self._lock:
            for session, watchers in list(self._watchers.items()):
                watchers[:] = [watcher for watcher in watchers if not watcher.stopped]
                if not watchers:
                    del self._watchers[session]
                    self._added.discard(session)
                    self._removed.add(session)
            self._is_closed |= not self._watchers

    def _update(self, id: str, sequence: Iterator[int]) -> None:
        while True:
            with self._lock:
                if self._id != id or self._is_closed or not (self._added or self._removed):
                    return
                add, remove = _take_batch(self._added), _take_batch(self._removed)
            self._post(id, sequence=next(sequence), add=add, remove=remove)

    def _poll(self) -> None:
        with self._lock:
            remaining, event_count = set(self._watchers), self._event_count
        while sessions := _take_batch(remaining):
            try:
                events = self._post("poll", sessions=sessions)["events"]
            except Unavailable as error:
                if error.reason != "SESSION_NOT_FOUND":
                    raise
                events = [
                    {"event": "abort", "data": {"session": id, "reason": _ENDED}} for id in sessions
                ]
            stops: _Stops = {}
            with self._lock:
                # An event that arrived during the poll may be more recent than its result.
                if event_count != self._event_count:
                    return
                for each in events:
                    self._apply(stops, each["event"], each["data"])
                self._publish(stops, sessions)

    def _post(self, name: str, **fields: object) -> Any:
        request = Request("POST", f"/v1/events/{name}", body=encode_json(fields))
        return self._run(self._cluster.send(request, dict))


def _take_batch(sessions: set[str]) -> list[str]:
    batch = list(islice(sessions, _BATCH))
    sessions.difference_update(batch)
    return batch


def _take_events(http: HttpProtocol) -> Iterator[tuple[str, dict[str, Any]]]:
    """Removes the complete events from the response buffer, and yields their names and data."""
    if http.status and (http.status, http.content_type) != (200, "text/event-stream"):
        raise RetryableError(f"expected an event stream, got HTTP status {http.status}")
    while (end := http.body.find(b"\n\n")) >= 0:
        # `splitlines` would also split at the Unicode line separators in an operator's note.
        lines = http.body[:end].decode().split("\n")
        del http.body[: end + 2]
        fields = dict(line.split(": ", 1) for line in lines if not line.startswith(":"))
        if fields:
            yield fields["event"], json.loads(fields["data"])
