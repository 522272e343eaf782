"""Tests what the cluster's operator and an organization's users can do to each other's objects."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.cluster import DisposableNode

from e2e.cli.test_cli_conveniences import User

TENANT = "--context=operator"
AGENT = "org/acme/agent/bot-1"


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    with DisposableNode.dev() as node:
        yield User(node, tmp_path)


def test_guard_belongs_to_the_party_that_wrote_it(user: User) -> None:
    user.put_guard('allowed_tools = ["search", "pay"]')
    file = user.home / "own.toml"
    file.write_text('allowed_tools = ["search", "wipe"]')
    assert user.json(TENANT, "guard", "show", "org/acme")["scope"] == "org/acme"
    for command in ["delete", "org/acme"], ["set", "org/acme", str(file), "--owner=cluster"]:
        assert "belongs to the cluster" in user.run(TENANT, "guard", *command, status=1).stderr

    assert user.json(TENANT, "guard", "set", "org/acme", str(file))["scope"] == "org/acme/own"
    assert user.json(TENANT, "guard", "show", "org/acme")["scope"] == "org/acme/own"
    for tool, status in ("search", 0), ("pay", 1), ("wipe", 1):
        user.call(AGENT, tool, tool, status=status)

    user.run("guard", "delete", "org/acme")
    user.run("guard", "delete", "org/acme", status=1)
    user.run("guard", "delete", "org/acme/own", "--owner=cluster", status=2)
    user.run("guard", "delete", "org/acme", "--owner=organization")
    user.call(AGENT, "later", "pay")


def test_report_for_an_organization_shows_no_other_tenant(user: User) -> None:
    user.add_context("auditor", "auditor", user.node.info["grpc"])
    user.call(AGENT, "run", "search")
    user.run("kill", "engage", "org/globex", "--reason=test", status=6)
    user.call("org/globex/agent/bot-1", "run", "search", status=1)
    keys, export = user.home / "keys.json", user.home / "audit.jsonl"
    trusted = user.json("--context=auditor", "audit", "key", "list")
    keys.write_text(json.dumps(trusted))
    user.run("audit", "export", f"--to={export}")
    report = ["audit", "report", "eu-ai-act", f"--keys={keys}"]
    assert "globex" in user.run(*report, str(export)).stdout

    handed_over = user.json(*report, str(export), "--org=acme")
    live = user.json("--context=auditor", *report)
    assert "globex" not in json.dumps([handed_over, live])
    assert AGENT in json.dumps(live["evidence"])
    assert live["evidence"] == handed_over["evidence"]
    assert handed_over["verification"]["replayed_verdicts"] == 1
    assert live["verification"]["method"] == "entry_signatures"
    assert "neither was the completeness" in user.run("--context=auditor", *report).stdout

    user.run("--context=auditor", *report, "--org=globex", status=2)
    user.run("--context=auditor", *report[:-1], status=5)
    keys.write_text(json.dumps([key | {"retired_sequence": 1000} for key in trusted]))
    assert "retired" in user.run("--context=auditor", *report, status=1).stderr
