"""Runs a program in a pseudoterminal."""

from __future__ import annotations

import fcntl
import os
import re
import select
import struct
import subprocess
import termios
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

TIMEOUT = 180
"""The time after which a test gives up, in seconds."""

_LAYOUT = re.compile(rb"\x1b\[[0-?]*[ -/]*[@-~]|\s")


class Terminal:
    """A running program, with its screen and keyboard."""

    def __init__(self, command: Sequence[str | Path], env: Mapping[str, str], cwd: Path) -> None:
        self._controller, self._device = os.openpty()
        self._unread = b""
        fcntl.ioctl(self._device, termios.TIOCSWINSZ, struct.pack("4H", 50, 400, 0, 0))
        self.process = subprocess.Popen(
            command,
            env=env,
            cwd=cwd,
            stdin=self._device,
            stdout=self._device,
            stderr=self._device,
            start_new_session=True,
        )

    def read_until(self, text: str) -> str:
        """Returns the output before `text`, without whitespace and escape sequences.

        Whitespace is ignored because some programs move the cursor instead of printing it.
        """
        expected, deadline = _LAYOUT.sub(b"", text.encode()), time.monotonic() + TIMEOUT
        while expected not in self._unread:
            remaining = deadline - time.monotonic()
            assert remaining > 0, f"{text!r} is not in {self._unread!r}"
            if select.select([self._controller], [], [], remaining)[0]:
                self._unread = _LAYOUT.sub(b"", self._unread + os.read(self._controller, 65536))
        before, _, self._unread = self._unread.partition(expected)
        return before.decode(errors="replace")

    def press(self, keys: str) -> None:
        os.write(self._controller, keys.encode())

    def echoes(self) -> bool:
        return bool(termios.tcgetattr(self._device)[3] & termios.ECHO)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._controller)
        os.close(self._device)
