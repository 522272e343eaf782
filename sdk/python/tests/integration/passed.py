"""`passed.py VERSIONS.md CLIENT PACKAGE…`: notes the versions with which a client's tests passed."""

import sys
from importlib.metadata import version
from pathlib import Path

from haltgate.testing.conformance.__main__ import record

table, client, *packages = sys.argv[1:]
record(Path(table), client, ", ".join(f"{package} {version(package)}" for package in packages), "real node")
