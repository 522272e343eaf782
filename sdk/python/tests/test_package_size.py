"""Tests the size and import cost of the package."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

SDK = Path(__file__).parents[1]


def test_wheel_is_smaller_than_328_kib(tmp_path: Path) -> None:
    subprocess.run(["uv", "build", "--quiet", "--wheel", "--out-dir", tmp_path, SDK], check=True)
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.stat().st_size < 328 << 10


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
