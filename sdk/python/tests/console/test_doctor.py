"""Faults that are planted on real nodes, beside those of chaos/tests/proc/people.rs."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from browsers import Cluster, ahead, until


def finds(cluster: Cluster, words: str, who: str = "admin") -> str:
    """Gives the command that is said to mend it."""
    said = until(lambda: words in (said := cluster.doctor(who)).stdout and said)
    print(said.stdout)
    assert said.returncode == 1
    lines = said.stdout.splitlines()
    assert all("`" in line for line in lines)
    return next(line for line in lines if words in line).split("`")[-2]


def mends(cluster: Cluster, words: str) -> None:
    done = cluster.shell(finds(cluster, words))
    assert not done.returncode, done.stderr
    assert words not in cluster.doctor().stdout


def is_silent(cluster: Cluster) -> bool:
    said = cluster.doctor()
    return (said.returncode, said.stdout, said.stderr) == (0, "", "")


def test_the_doctor_finds_what_was_planted_until_it_is_mended(tmp_path: Path) -> None:
    with Cluster(f'[[channel]]\nname = "pager"\nto.command = ["test", "-e", "{tmp_path}/mended"]') as cluster:
        until(lambda: is_silent(cluster))
        assert "pki issue" in finds(cluster, "cannot be asked as this", who="agent")

        cluster.held("pay")
        assert "restart" in finds(cluster, "channel pager has not taken")
        (tmp_path / "mended").touch()

        cluster.guard('mode = "observe"')
        mends(cluster, "only observes")

        settings = cluster.folder / ".claude/settings.json"
        settings.parent.mkdir()
        hook = {"type": "command", "command": "haltgate hook claude-code"}
        settings.write_text(json.dumps({"hooks": {"PreToolUse": [{"hooks": [hook]}]}}))
        mends(cluster, "lets the tool run")
        (cluster.folder / "ada's agent.py").write_text("from haltgate.claude_agent import guard\nguard(ClaudeAgentOptions())")
        mends(cluster, "asked for twice")

        nearly = str(int(shutil.disk_usage(cluster.folder).free * 0.8) >> 20)
        for words, command, environment in [
            ("its clock", "chronyc", ahead(3)),
            ("its disk", "vacuum", {"HALTGATE_NODE_FREE_DISK_MIB": nearly}),
        ]:
            cluster.kill(2)
            cluster.start(2, **environment)
            assert command in finds(cluster, words)
        cluster.kill(2)
        assert "restart" in finds(cluster, "not one fewer")
        cluster.start(2)
        until(lambda: is_silent(cluster))


def test_the_doctor_finds_an_upgrade_that_was_not_finished() -> None:
    later = Path(os.environ.get("CARGO_TARGET_DIR", ""), "next/debug/haltgate")
    if not later.exists():
        pytest.skip("`make build-next` makes the next release")
    with Cluster() as cluster:
        cluster.kill(2)
        cluster.nodes[2] = subprocess.Popen([later if word == cluster.binary else word for word in cluster.nodes[2].args])
        assert "dpkg" in finds(cluster, "finish the upgrade")


def test_a_day_later_the_doctor_finds_an_idle_agent_and_an_ended_key(monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster() as cluster:
        cluster.held("yesterday")
        brief = cluster.cli("key", "issue", "org/acme/agent/bot-3", "--ttl=1h")["key"]
        cluster.api_key = cluster.cli("key", "issue", "org/acme/agent/bot-2")["key"]
        cluster.kill(0, 1, 2)
        for name, text in ahead(25 * 3600).items():
            monkeypatch.setenv(name, text)
        cluster.start(0, 1, 2)
        cluster.held("today")
        mends(cluster, "bot-1 has asked nothing for a day")
        until(lambda: is_silent(cluster))
        monkeypatch.setenv("HALTGATE_API_KEY", brief)
        assert "key issue" in finds(cluster, "has ended")
