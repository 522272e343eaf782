"""Delays a fork while another thread sets up a TLS connection.

OpenSSL takes global locks during a handshake, and when it reads the session tickets that precede
the first response. A child that inherits such a lock hangs when it opens or closes a connection.
A session's first call starts such a thread, and programs often start their workers right after it.
"""

from __future__ import annotations

import os
import threading
import time

# A fork waits for a connection until it is this many seconds old. Its node can be unreachable.
_MAX_WAIT = 2.0

# A fork holds this lock, so that no handshake starts while it waits.
_lock = threading.RLock()
_deadlines: dict[int, float] = {}


def enter(connection: object) -> None:
    """Makes forks wait until `leave` is called for the connection."""
    with _lock:
        _deadlines[id(connection)] = time.monotonic() + _MAX_WAIT


def leave(connection: object) -> None:
    _deadlines.pop(id(connection), None)


def _before_fork() -> None:
    _lock.acquire()
    while time.monotonic() < max(_deadlines.copy().values(), default=0):
        time.sleep(0.001)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork, after_in_parent=_lock.release, after_in_child=_lock.release
    )
