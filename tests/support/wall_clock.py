"""Moves the wall clock of other processes with a preloaded library. Monotonic time is unaffected."""

import struct
import subprocess
import tempfile
import time
from functools import cache
from pathlib import Path

from support.paths import ROOT

DAY = 24 * 3600
_BUILD_DIRECTORY = tempfile.TemporaryDirectory()


def clock_ahead(seconds: int) -> dict[str, str]:
    """Returns environment variables that advance a process's wall clock by `seconds`."""
    return {"LD_PRELOAD": _library(), "CHAOS_AHEAD_S": str(seconds)}


class SharedClock:
    """The wall clock of all processes that have `variables` in their environment.

    It starts at the next 01:00 UTC, so that no day ends unless the test calls `advance`.
    """

    def __init__(self, directory: Path) -> None:
        self._control_file, self._ahead = directory / "clock", 0
        self._control_file.write_bytes(bytes(4096))
        self.variables = {"LD_PRELOAD": _library(), "CHAOS_CONTROL_FILE": str(self._control_file)}
        self.advance((3600 - int(time.time())) % DAY)

    def advance(self, seconds: int) -> None:
        self._ahead += seconds
        # The processes have mapped the file, so it must not be truncated.
        with self._control_file.open("r+b") as file:
            file.write(struct.pack("q", self._ahead * 1000))


@cache
def _library() -> str:
    source = ROOT / "chaos/src/simulated_hosts/preload.c"
    library = f"{_BUILD_DIRECTORY.name}/preload.so"
    subprocess.run(["gcc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
    return library
