"""The blocking I/O behind a client: the connection pool, the outbox and process lifecycle hooks.

Sessions depend on `Transport` and not on the public client classes. The asyncio client also uses a
`Transport`, for the work that runs on background threads.

The outbox is the queue of outcome reports that are sent in the background. `Steps` is a generator
that describes one operation without performing I/O. It yields either an `Attempt`, which is a
request to send, or a number of seconds to sleep.
"""

from __future__ import annotations

import atexit
import os
import random
import sys
import threading
import time
import weakref
from typing import Any, TypeVar

from haltgate._client_logic import Attempt, Cluster, Steps, fail_closed
from haltgate._http import Connection, Credentials, Endpoint, Request, Response, StrPath
from haltgate._outbox import Outbox

T = TypeVar("T")

# The total time, in seconds, for which an exiting process waits for unsent reports.
_EXIT_FLUSH_TIMEOUT = 2.0


class Transport:
    """Executes `Steps` over pooled blocking connections. It is thread-safe and fork-safe."""

    def __init__(self, cluster: Cluster, credentials: Credentials, journal: StrPath | None) -> None:
        self._cluster = cluster
        self._credentials = credentials
        self._journal = journal
        self._reset_process_state()
        if journal:
            # Creating the outbox sends the reports that earlier processes left in the journal.
            _ = self._outbox
        _transports.add(self)

    def close(self, timeout: float = 2.0) -> None:
        """Waits for queued reports to be sent, and closes idle connections.

        The client remains usable, and keeps trying to send any remaining reports. When the process
        exits normally, it closes all clients automatically and waits up to two seconds in total.

        Args:
            timeout: The maximum time to wait, in seconds.
        """
        if self._lazy_outbox:
            self._lazy_outbox.flush(timeout)
        for endpoint in list(self._idle):
            self._close_idle(endpoint)

    def _reset_process_state(self) -> None:
        """Creates the connection pool, locks and outbox, which a forked child must not share."""
        self._cluster.reset_process_state()
        self._idle: dict[Endpoint, list[Connection]] = {}
        self._lazy_outbox: Outbox | None = None
        # The lock is reentrant because a signal handler may report an outcome.
        self._outbox_lock = threading.RLock()

    @property
    def _outbox(self) -> Outbox:
        with self._outbox_lock:
            if self._lazy_outbox is None:
                self._lazy_outbox = Outbox(self._send, self._journal)
                # A multiprocessing child exits without running atexit handlers.
                multiprocessing: Any = sys.modules.get("multiprocessing")
                if multiprocessing and multiprocessing.parent_process():
                    multiprocessing.util.Finalize(None, _flush_at_exit, exitpriority=0)
            return self._lazy_outbox

    def _send(self, request: Request) -> None:
        self._run(self._cluster.send(request, lambda body: None))

    def _run(self, steps: Steps[T]) -> T:
        """Executes `steps` to completion with blocking I/O, and returns their result."""
        with fail_closed(steps):
            try:
                step = next(steps)
                while True:
                    if not isinstance(step, Attempt):
                        time.sleep(step)
                        step = next(steps)
                        continue
                    try:
                        response = self._exchange(step)
                    except Exception as error:  # noqa: BLE001 (the generator handles it)
                        step = steps.throw(error)
                    else:
                        step = steps.send(response)
            except StopIteration as stop:
                value: T = stop.value
                return value

    def _exchange(self, attempt: Attempt) -> Response:
        """Performs one attempt on a pooled connection. Test doubles override this method."""
        idle = self._idle.setdefault(attempt.endpoint, [])
        try:
            connection = idle.pop()
        except IndexError:
            connection = Connection(attempt.endpoint, self._credentials, attempt.time_to_connect())
        try:
            response = connection.exchange(attempt.request, attempt.time_to_respond())
        except BaseException:
            # The other idle connections to this endpoint are probably broken too.
            connection.close()
            self._close_idle(attempt.endpoint)
            raise
        if connection.http.try_reuse():
            idle.append(connection)
        else:
            connection.close()
        return response

    def _close_idle(self, endpoint: Endpoint) -> None:
        for connection in self._idle.pop(endpoint, []):
            connection.close()

    def _connect(self) -> Connection:
        """Opens a dedicated connection to a random node, for an event stream."""
        endpoint = random.choice(self._cluster.endpoints)
        return Connection(endpoint, self._credentials, self._cluster.timeout)


# The references are weak, but a transport with unsent reports is kept alive by its worker threads.
_transports: weakref.WeakSet[Transport] = weakref.WeakSet()


def _reset_after_fork() -> None:
    for transport in _transports:
        transport._reset_process_state()


@atexit.register
def _flush_at_exit() -> None:
    deadline = time.monotonic() + _EXIT_FLUSH_TIMEOUT
    for transport in list(_transports):
        transport.close(deadline - time.monotonic())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
