"""The locations of the repository and of the binary under test."""

import os
import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ.get("HALTGATE_BIN") or shutil.which("haltgate") or "haltgate"
"""The `haltgate` executable. If it is missing, each test that starts it fails."""
