"""Lists the open files of a running process on Linux."""

import contextlib
from pathlib import Path


def open_files(pid: int) -> list[Path]:
    """Returns the targets of the file descriptors, without any that are closed in the meantime."""
    targets = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.append(descriptor.readlink())
    return targets
