"""Tests that a three-node cluster and local mode give the recorded verdicts for the same calls.

`tests/data/parity/README.md` describes the calls. As a program, this file records their verdicts.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from support.cluster import ThreeNodeCluster
from support.paths import ROOT

import haltgate
from haltgate import Haltgate, Session, Verdict

DATA = ROOT / "tests/data/parity"
Call = dict[str, Any]
CALLS: list[Call] = [json.loads(line) for line in (DATA / "calls.jsonl").read_bytes().splitlines()]


def test_three_node_cluster_gives_the_recorded_verdicts() -> None:
    assert replay_on_cluster() == CALLS


def test_local_mode_gives_the_recorded_verdicts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HALTGATE_URL", raising=False)
    monkeypatch.delenv("HALTGATE_API_KEY", raising=False)
    # On the cluster, the guard's budget applies to each session, and there is no total.
    monkeypatch.setattr(haltgate.Run, "_enclosing_ids", lambda _: [])
    # The callback does not receive the session's key, and no two pending calls are equal.
    approved = [(c["tool"], c["params"]) for c in CALLS if c.get("decision") == "approve"]
    with ExitStack() as stack:
        haltgate.init(
            guard_file=DATA / "guard.toml",
            approvals=lambda request: (request.tool, request.params) in approved,
            # The cluster has only the guard, which asks about some calls that these rules deny.
            default_rules=False,
            meter_models=False,
        )
        stack.callback(haltgate.shutdown)
        sessions = {key: stack.enter_context(haltgate.run(key=key)) for key in session_keys()}
        assert [replay(sessions[call["session"]], call) for call in CALLS] == CALLS


def replay_on_cluster() -> list[Call]:
    """Replays the calls with the guard as the organization's, and uses every node."""
    cluster = ThreeNodeCluster()
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.set_budget("org/acme", "1000")
        cluster.put_guard((DATA / "guard.toml").read_text())
        clients = [
            stack.enter_context(
                Haltgate(f"https://{address}", api_key=cluster.api_key, ca=cluster.ca, timeout=60)
            )
            for address in cluster.https
        ]
        sessions = {key: clients[i % 3].session(key) for i, key in enumerate(session_keys())}

        def decide(decision: str, approval: str) -> None:
            cluster.cli("approvals", decision, approval, user="approver")

        return [replay(sessions[call["session"]], call, decide) for call in CALLS]


def replay(session: Session, call: Call, decide: Callable[[str, str], None] | None = None) -> Call:
    """Makes a call, and returns its record with the verdicts that it received."""

    def ask(wait: float) -> Verdict:
        return session.ask(
            call["tool"], call["params"], id=call["id"], estimate=call["estimate"], wait=wait
        )

    record = {name: value for name, value in call.items() if not name.startswith("expected")}
    verdict = ask(wait=0)
    record["expected"] = {"verdict": verdict.verdict, "reason": verdict.reason}
    decision = record.pop("decision", "reject")
    if verdict.verdict == "HITL":
        assert verdict.approval
        if decide:
            decide(decision, verdict.approval.id)
        verdict = ask(wait=60)
        record["decision"] = decision
        record["expected_after_decision"] = {"verdict": verdict.verdict, "reason": verdict.reason}
    if verdict.allowed:
        session.report(call["id"], **call["outcome"])
        session._transport._outbox.flush(60)
    return record


def session_keys() -> list[str]:
    return list(dict.fromkeys(call["session"] for call in CALLS))


if __name__ == "__main__":
    lines = [json.dumps(call, ensure_ascii=False) + "\n" for call in replay_on_cluster()]
    (DATA / "calls.jsonl").write_text("".join(lines), encoding="utf-8")
