"""Tests `haltgate audit report` on the export of a real node."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DisposableNode

from e2e.cli.test_cli_conveniences import User

FRAMEWORKS = ["soc2", "iso27001", "gdpr", "eu-ai-act"]
AGENT = "org/acme/agent/zelda"


@pytest.fixture(scope="module")
def user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[User]:
    """Provides a user whose home directory contains an export and its keys."""
    with DisposableNode.dev() as node:
        user = User(node, tmp_path_factory.mktemp("reports"))
        user.put_guard('rules = [{ id = "not-for-zelda", tools = ["zelda_pay"] }]')
        user.call(AGENT, "zelda-1", "search")
        user.call(AGENT, "zelda-1", "zelda_pay", status=1)
        user.run("kill", "drill")
        user.run("kill", "engage", AGENT, "--reason=<script>zelda</script>")
        user.run("audit", "export", f"--to={user.home}/audit.jsonl")
        (user.home / "keys.json").write_text(json.dumps(user.json("audit", "key", "list")))
        yield user


def command(user: User, framework: str) -> list[str]:
    return [
        "audit",
        "report",
        framework,
        f"{user.home}/audit.jsonl",
        f"--keys={user.home}/keys.json",
    ]


def evidence(report: Any) -> dict[str, Any]:
    return {line["id"]: line for line in report["evidence"]}


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_control_without_evidence_is_a_gap(user: User, framework: str) -> None:
    report = user.json(*command(user, framework))
    lines = evidence(report)
    for control in report["controls"]:
        cited = [number for name in control["evidence"] for number in lines[name]["sequences"]]
        assert (control["id"] in report["gaps"]) == (not cited)
    assert 0 < len(report["gaps"]) < len(report["controls"])


def test_citations_match_the_export_and_separate_drills(user: User) -> None:
    records = [json.loads(line) for line in (user.home / "audit.jsonl").read_text().splitlines()]
    entries = [record["entry"] for record in records if "entry" in record]
    reasons = {int(entry["sequence"]): entry["reason"] for entry in entries}
    lines = evidence(user.json(*command(user, "eu-ai-act")))
    for name, expected in {
        "verdicts": ["within_thresholds", "policy:not-for-zelda"],
        "policy-denials": ["policy:not-for-zelda"],
        "stops": ["<script>zelda</script>"],
        "drills": ["drill"],
    }.items():
        assert [reasons[number] for number in lines[name]["sequences"]] == expected


def test_expiry_of_an_api_key_is_shown_in_utc(user: User) -> None:
    [sample, *_] = evidence(user.json(*command(user, "soc2")))["credentials-issued"]["samples"]
    assert re.search(r" until \d{4}-\d\d-\d\dT[\d:]{8}Z$", sample["summary"])


@pytest.mark.parametrize("period", ["--to=2020-01-01", "--from=2200-01-01"])
def test_entries_outside_the_period_are_not_evidence(user: User, period: str) -> None:
    report = user.json(*command(user, "soc2"), period)
    assert len(report["gaps"]) == len(report["controls"])
    assert "no information" in report["warnings"][0]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_names_are_escaped_or_redacted(user: User, framework: str) -> None:
    page = user.run(*command(user, framework)).stdout
    assert "&lt;script&gt;zelda" in page
    assert "<script" not in page
    for options in [], ["--output=json"]:
        redacted = user.run(*command(user, framework), "--redact", *options).stdout
        assert "identity-" in redacted
        assert not [name for name in ("zelda", "acme", "root") if name in redacted]


def test_export_that_does_not_verify_produces_no_report(user: User, tmp_path: Path) -> None:
    text = (user.home / "audit.jsonl").read_text()
    lines = text.splitlines(keepends=True)
    export, out, keys = tmp_path / "export", tmp_path / "out.html", command(user, "soc2")[-1]
    for content, trust, status in [
        (text.replace("<script>", "<strong>"), [keys], 1),
        (text.replace("<script>", "<strong>"), ["--self-signed-ok"], 1),
        ("".join(lines[:5] + lines[6:]), [keys], 1),
        ("".join(lines[:-2]), [keys], 1),
        ("", [keys], 1),
        (text, [], 5),
    ]:
        export.write_text(content)
        for target in [], [f"--out={out}"]:
            result = user.run(
                "audit", "report", "soc2", str(export), *trust, *target, status=status
            )
            assert (result.stdout, out.exists()) == ("", False)
    user.run("audit", "report", "soc2", str(export), "--self-signed-ok", f"--out={out}")
    assert "could be forged" in out.read_text()
