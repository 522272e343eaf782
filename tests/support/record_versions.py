"""Records the package versions with which a client's tests passed.

Usage: `record_versions.py VERSIONS_FILE CLIENT PACKAGE...`
"""

import sys
from importlib.metadata import version
from pathlib import Path

from conformance.__main__ import record_versions

table, client, *packages = sys.argv[1:]
record_versions(
    Path(table),
    client,
    ", ".join(f"{package} {version(package)}" for package in packages),
    "real node",
)
