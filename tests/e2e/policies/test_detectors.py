"""Tests detectors on three real nodes (docs/how-to/use-the-kill-switch.md)."""

from __future__ import annotations

import subprocess
import sys
from typing import Any
from uuid import uuid4

import pytest
from support.cluster import ThreeNodeCluster
from support.paths import ROOT
from support.polling import until

EXAMPLE = ROOT / "examples/detectors/spend_rate.py"
AGENT = "org/acme/agent/bot-1"


@pytest.fixture
def token(cluster: ThreeNodeCluster) -> Any:
    return cluster.cli("access", "api-key", "issue", "org/acme/detector/spend-rate")["key"]


def spend(cluster: ThreeNodeCluster, cost: str, node: int = 0, api_key: str = "") -> Any:
    """Makes one call that costs `cost`, and returns the reason for its verdict."""
    call = {"session_key": uuid4().hex, "tool": "search", "params": {}, "estimate": cost}
    verdict = cluster.post(node, "/v1/calls", call, api_key)
    if verdict["verdict"] == "ALLOW":
        path = f"/v1/sessions/{verdict['session']}/calls/{verdict['request_id']}/outcome"
        cluster.post(node, path, {"ok": True, "cost": cost}, api_key)
    return verdict["reason"]


def test_no_node_allows_a_call_after_a_high_severity_report(
    cluster: ThreeNodeCluster, token: str
) -> None:
    report = {"scope": AGENT, "severity": "SEVERITY_HIGH", "reason": "test"}
    for receiver in range(3):
        assert spend(cluster, "0", receiver) == "within_thresholds"
        cluster.post(receiver, "/v1/admin/detectors/report", report, token)
        assert [spend(cluster, "0", node) for node in range(3)] == ["run_halted:agent"] * 3
        cluster.cli("kill", "release", AGENT, "--reason=test")


def test_example_detector_stops_only_the_runaway_agent(
    cluster: ThreeNodeCluster, token: str
) -> None:
    cluster.set_budget("org/acme", "unlimited")
    cluster.cli("kill", "detector", "set", "spend-rate", "org/acme", "--every=1h")
    other_key = cluster.cli("access", "api-key", "issue", "org/acme/agent/bot-2")["key"]
    spend(cluster, "0.25", api_key=other_key)
    environment = {
        "HALTGATE_URL": cluster.url,
        "HALTGATE_CA": cluster.ca,
        "HALTGATE_DETECTOR_TOKEN": token,
    }
    with subprocess.Popen([sys.executable, EXAMPLE], env=environment) as detector:
        try:
            until(lambda: cluster.cli("kill", "detector", "list")[0]["checked_in_at_ns"])
            until(lambda: spend(cluster, "0.25") == "run_halted:agent")
        finally:
            detector.kill()
    assert cluster.cli("kill", "detector", "integrity", AGENT)["integrity"] == "VIOLATED"
    assert spend(cluster, "0.25", api_key=other_key) == "within_thresholds"
