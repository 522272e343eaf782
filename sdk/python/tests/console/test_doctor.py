"""Faults that are planted on real nodes, beside those of chaos/tests/proc/people.rs."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from browsers import FAKETIME, Cluster, until


def finds(cluster: Cluster, words: str, who: str = "admin") -> None:
    said = until(lambda: words in (said := cluster.doctor(who)).stdout and said)
    print(said.stdout)
    assert said.returncode == 1


def is_silent(cluster: Cluster) -> bool:
    said = cluster.doctor()
    return (said.returncode, said.stdout, said.stderr) == (0, "", "")


def test_the_doctor_finds_what_was_planted_until_it_is_mended(tmp_path: Path) -> None:
    with Cluster(f'[[channel]]\nname = "pager"\nto.command = ["test", "-e", "{tmp_path}/mended"]') as cluster:
        until(lambda: is_silent(cluster))
        finds(cluster, "pki inspect", who="agent")

        cluster.held("pay")
        finds(cluster, "channel pager has not taken")
        (tmp_path / "mended").touch()

        settings = cluster.folder / ".claude/settings.json"
        settings.parent.mkdir()
        hook = {"type": "command", "command": "haltgate hook claude-code", "onFailure": "block"}
        settings.write_text(json.dumps({"hooks": {"PreToolUse": [{"hooks": [hook]}]}}))
        (cluster.folder / "agent.py").write_text("from haltgate.claude_agent import guard")
        finds(cluster, "asked for twice")
        settings.unlink()

        nearly = str(int(shutil.disk_usage(cluster.folder).free * 0.8) >> 20)
        for words, environment in [("its clock", FAKETIME | {"FAKETIME": "+3s"}), ("its disk", {"HALTGATE_NODE_FREE_DISK_MIB": nearly})]:
            cluster.kill(2)
            cluster.start(2, **environment)
            finds(cluster, words)
        cluster.kill(2)
        cluster.start(2)
        until(lambda: is_silent(cluster))


def test_the_doctor_finds_an_upgrade_that_was_not_finished() -> None:
    later = Path(os.environ.get("CARGO_TARGET_DIR", ""), "next/debug/haltgate")
    if not later.exists():
        pytest.skip("`make build-next` makes the next release")
    with Cluster() as cluster:
        cluster.kill(2)
        cluster.nodes[2] = subprocess.Popen([later if word == cluster.binary else word for word in cluster.nodes[2].args])
        finds(cluster, "finish the upgrade")
