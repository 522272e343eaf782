"""Background delivery of call outcomes and session end requests.

Reporting must not delay the agent, so reports are queued in an `Outbox` and retried by worker
threads. An optional `Journal` stores unsent reports on disk, so that they survive a crash.

A report tells the cluster whether an allowed tool call succeeded and what it cost. In this module,
the term also covers a request to end a session.
"""

from __future__ import annotations

import json
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic, sleep
from typing import BinaryIO

from haltgate._http import Request, StrPath
from haltgate.verdict import Unavailable

log = logging.getLogger("haltgate")

# A report is retried for this many seconds. By then the call's budget reservation has expired, and
# the call has been charged the reserved amount.
_RETRY_TIMEOUT = 600.0
# Each report waits for a Raft commit, and concurrent reports can share one log entry.
_MAX_WORKERS = 8


class Outbox:
    """A queue of reports. Worker threads start on demand and exit when the queue is empty."""

    def __init__(self, send: Callable[[Request], object], journal: StrPath | None) -> None:
        self._send = send
        # The queue holds requests with their deadlines. It needs no limit, because every report
        # follows an ALLOW, and no calls are allowed during an outage.
        self._queue: deque[tuple[Request, float]] = deque()
        self._workers = 0
        self._condition = threading.Condition()
        self._journal = Journal(Path(journal)) if journal else None
        if self._journal:
            for request in self._journal.recover():
                self.put(request)

    def write_ahead(self, request: Request) -> None:
        """Journals a request without queuing it.

        If this process exits, the next process that opens the journal sends the request. Queuing
        another request for the same URL path replaces it.
        """
        if self._journal:
            self._journal.record(request.path, request.body.decode())

    def put(self, request: Request) -> None:
        """Queues a request for delivery."""
        self.write_ahead(request)
        with self._condition:
            self._queue.append((request, monotonic() + _RETRY_TIMEOUT))
            if self._workers < _MAX_WORKERS:
                try:
                    threading.Thread(target=self._work, name="haltgate-outbox", daemon=True).start()
                    self._workers += 1
                except RuntimeError as error:
                    # The tool has already run, so its caller must still receive the result.
                    log.warning(
                        "cannot start a thread to send %s; it stays queued: %s", request.path, error
                    )

    def flush(self, timeout: float) -> None:
        """Waits up to `timeout` seconds for the queue to drain. Delivery continues afterward."""
        with self._condition:
            if not self._condition.wait_for(lambda: not self._workers, timeout):
                log.warning("%d report(s) have not been sent yet", len(self._queue) + self._workers)

    def _work(self) -> None:
        """Sends reports until the queue is empty. Each worker thread runs this method."""
        while True:
            with self._condition:
                if not self._queue:
                    self._workers -= 1
                    self._condition.notify_all()
                    return
                request, deadline = self._queue.popleft()
            try:
                self._send(request)
            except Unavailable as error:
                if error.reason == "daemon_unavailable" and monotonic() < deadline:
                    # Requeue at the back, so that one failing report does not block the others.
                    sleep(0.5)
                    with self._condition:
                        self._queue.append((request, deadline))
                    continue
                log.warning("dropping the report %s: %s", request.path, error)
            if self._journal:
                self._journal.record(request.path, None)


class Journal:
    """An append-only file of one process's unsent reports.

    Each line is a JSON array `[path, body]`, where `path` is the request's URL path and identifies
    the report. The last line for a path wins, and a `null` body means that the report no longer
    needs to be sent. The process locks its file for as long as it runs, so an unlocked file in the
    directory belongs to a process that has exited.
    """

    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory = directory
        # The URL paths of the unsent reports. The file is emptied whenever there are none.
        self._unsent: set[str] = set()
        self._write_lock = threading.RLock()
        name = os.urandom(8).hex()
        temporary = directory / f"{name}.new"
        self._file = open(temporary, "ab", buffering=0)  # noqa: SIM115 (open until exit)
        _lock(self._file)
        # Other processes recover only *.jsonl files, so the file must be locked before the rename.
        self._path = temporary.rename(directory / f"{name}.jsonl")

    def record(self, path: str, body: str | None) -> None:
        """Stores the request for `path`, or removes it if `body` is `None`."""
        with self._write_lock:
            (self._unsent.discard if body is None else self._unsent.add)(path)
            try:
                if self._unsent:
                    # The newline comes first in case a full disk truncated the previous line.
                    self._file.write(b"\n" + json.dumps([path, body]).encode())
                else:
                    self._file.truncate(0)
            except OSError as error:
                log.warning("cannot write the journal, so a crash would lose reports: %s", error)

    def recover(self) -> Iterator[Request]:
        """Yields the unsent reports of processes that have exited, and deletes their files."""
        for path in self._directory.glob("*.jsonl"):
            if path == self._path:
                continue
            try:
                with open(path, "rb") as file:
                    _lock(file)
                    bodies: dict[str, str | None] = {}
                    for line in file:
                        try:
                            bodies.update([json.loads(line)])
                        except ValueError:
                            pass  # The line is empty or truncated.
                    for request_path, body in bodies.items():
                        if body is not None:
                            yield Request("POST", request_path, body=body.encode())
                    path.unlink()
            except (BlockingIOError, FileNotFoundError):
                pass  # The owner is still running, or another process recovered the file first.


def _lock(file: BinaryIO) -> None:
    """Locks a file until it is closed, or raises `BlockingIOError` if it is already locked."""
    # Windows has no fcntl. Importing it here keeps everything but the journal usable there.
    import fcntl

    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
