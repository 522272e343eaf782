"""Tests the import cost of the package."""

from __future__ import annotations

import subprocess
import sys


def test_import_does_not_load_slow_modules() -> None:
    """Checks the imported modules instead of timing the import, which depends on the machine.

    Each of these modules takes about as long to import as the whole package.
    """
    command = [sys.executable, "-c", "import sys, haltgate; print(*sys.modules)"]
    modules = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    assert "haltgate.client" in modules
    assert not {
        "asyncio",
        "http.client",
        "multiprocessing",
        "opentelemetry",
        "urllib.request",
    }.intersection(modules)
