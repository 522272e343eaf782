"""The halt state of one session, which its client's event stream updates."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable
from typing import Protocol

from haltgate._abort import Aborts
from haltgate._transport.requests import session_path

Listener = Callable[[str], object]


class _HasListeners(Protocol):
    _halt_listeners: list[Listener]
    _aborts: Aborts


class Watcher:
    """Tracks whether one session is halted, and calls the session's listeners when it is."""

    def __init__(self, id: str, session: _HasListeners) -> None:
        self.halted: str | None = None
        self.stopped = False
        self.id = id
        self._pid = os.getpid()
        # The reference is weak so that an abandoned session is garbage collected, even if its own
        # listeners refer to it.
        self._session = weakref.ref(session)
        self._aborts = session._aborts
        # The listeners that have been called for the current halt, keyed by their `id()`.
        self._notified: dict[int, object] = {}

    def is_alive(self) -> bool:
        # The event stream does not survive a fork, so a child opens the session again.
        return bool(self.id) and not self.stopped and self._pid == os.getpid()

    def abort_call(self, call: str, reason: str) -> None:
        self._aborts.add((session_path(self.id), call), reason)

    def notify(self, listener: Listener) -> None:
        """Calls `listener` if the session is halted, at most once for each halt."""
        # A listener can be added while another thread is processing a halt. The atomic setdefault
        # resolves that race without a lock, which a fork could leave locked.
        if reason := self.halted:
            token = object()
            if self._notified.setdefault(id(listener), token) is token:
                listener(reason)

    def set_halted(self, halted: str | None) -> None:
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
