"""An API key or a JWT, which can come from a file that another process replaces."""

from __future__ import annotations

import base64
import json
import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

# A node's clock may be this many seconds ahead of the client's.
_CLOCK_SKEW = 60


class ApiKey:
    def __init__(self, text: str | None, file: str | os.PathLike[str] | None) -> None:
        if text and file:
            raise ValueError("pass either api_key or api_key_file, but not both")
        self._text = _read(Path(file)) if file else _validate(text or "", "api_key")
        # A pipe can be read only once.
        self._file = Path(file).absolute() if file and os.path.isfile(file) else None

    def current(self) -> str:
        """Returns the key to send. While its file is missing or empty, that is the last one."""
        if self._file:
            with suppress(OSError, ValueError):
                self._text = _read(self._file)
        return self._text

    def is_outdated(self, rejected: str) -> bool:
        """Returns whether a rejected key has been replaced, or is due to be."""
        if not self._file:
            return False
        expiry = _expiry(rejected)
        is_due = isinstance(expiry, int | float) and expiry < time.time() + _CLOCK_SKEW
        return is_due or rejected != self.current()


def missing_file(error: FileNotFoundError) -> FileNotFoundError:
    """Adds advice to the error for a missing key or certificate."""
    advice = "a key or certificate is missing; correct its path, or unset old HALTGATE_* variables"
    return FileNotFoundError(error.errno, advice, error.filename)


def _read(file: Path) -> str:
    try:
        return _validate(file.read_text("latin-1").strip(), f"API key in {file}")
    except FileNotFoundError as error:
        raise missing_file(error) from None


def _validate(text: str, name: str) -> str:
    if not re.fullmatch(r"[!-~]+", text):
        raise ValueError(f"invalid {name}: expected printable ASCII characters without spaces")
    return text


def _expiry(token: str) -> Any:
    """Returns the unverified claim `exp` of a JWT, or `None`."""
    try:
        return json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["exp"]
    except (LookupError, TypeError, ValueError):
        return None
