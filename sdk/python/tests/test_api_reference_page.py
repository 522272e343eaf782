"""Tests the generated API reference, docs/reference/python.md."""

import subprocess
import sys
from pathlib import Path

GENERATOR = Path(__file__).parents[1] / "tools/generate_reference.py"


def test_reference_page_is_up_to_date() -> None:
    command = [sys.executable, str(GENERATOR), "--check"]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
