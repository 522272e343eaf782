"""Checks that this build reads the backups and audit exports of earlier releases.

`scripts/generate/data-fixture` creates the archives. Their data directories are tested by
`crates/store/tests/store/format_compat.rs`.
"""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from support.local_cluster import LocalCluster
from support.paths import BINARY, ROOT
from support.wall_clock import DAY, clock_ahead

FIXTURES = ROOT / "crates/store/tests/data_fixtures"


@pytest.fixture(params=sorted(os.listdir(FIXTURES)))
def files(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Unpacks an archive, and moves to a time when all of its certificates and keys have expired."""
    subprocess.run(["tar", "-xzf", FIXTURES / request.param, "-C", tmp_path], check=True)
    for name, value in clock_ahead(11 * 365 * DAY).items():
        monkeypatch.setenv(name, value)
    return tmp_path


def haltgate(*args: str | Path) -> Any:
    return json.loads(subprocess.check_output([BINARY, *args, "--output=json"]))


def test_audit_export_verifies_and_replays(files: Path) -> None:
    anchors = f"--keys={files}/keys.json", f"--checkpoint={files}/checkpoint.txt"
    haltgate("audit", "verify", files / "audit.jsonl", *anchors, "--replay")


def test_archived_segments_verify_and_replay(files: Path) -> None:
    haltgate(
        "audit", "verify", f"--archive={files}/backup", f"--keys={files}/keys.json", "--replay"
    )


def test_restored_backup_keeps_spend_guards_and_stops(
    files: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    cluster = LocalCluster(files / "restored", nodes=1)
    request.addfinalizer(cluster.kill_all)
    digest = json.loads((files / "backup.json").read_text())["digest"]
    options = f"--digest={digest}", f"--config={cluster.nodes[1]['config']}", "--reason=test"
    haltgate("cluster", "restore", files / "backup", *options)
    cluster.start(1)
    for name, value in cluster.credentials("admin").items():
        monkeypatch.setenv(name, value)
    assert haltgate("budget", "show", "org/acme/budget/total", "--timeout=60s")["spent"] == "1.00"
    assert "refund" in str(haltgate("guard", "show", "org/acme"))
    assert "runaway spend" in str(haltgate("kill", "list"))
    assert "org/acme/operator/olga" in str(haltgate("access", "identity", "list"))
