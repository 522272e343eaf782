"""The thread class for the SDK's background work."""

from __future__ import annotations

import sys
import threading


class DaemonThread(threading.Thread):
    """A thread that never keeps the process from exiting."""

    def start(self) -> None:
        """Starts the thread, or raises `RuntimeError` if the process cannot start one.

        This waits for the new thread, on which the garbage collector may run. The caller must
        therefore not hold a lock that a finalizer needs.
        """
        # Before Python 3.12, `Thread.start` waits forever during interpreter shutdown.
        if sys.is_finalizing():
            raise RuntimeError("the interpreter is shutting down")
        self.daemon = True
        super().start()
