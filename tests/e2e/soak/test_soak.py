"""Runs a deployment for 45 minutes, in which 45 days pass, and then checks its records.

SOAK_MINUTES shortens the run. The agents then work faster, and the checks that need a full run are
skipped.
"""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from support.paths import BINARY
from support.polling import until

from e2e.soak.agents import Agent, ModelAgent
from e2e.soak.deployment import Deployment

pytestmark = pytest.mark.suite("soak")

FULL_MINUTES = 45
MINUTES = int(os.environ.get("SOAK_MINUTES") or FULL_MINUTES)
DAYS = max(4, MINUTES)
TOLERANCES = {"KiB": (1024, 0.05), "descriptors": (5, 0.0), "tables": (5, 0.2)}
"""The growth that counts as level, as an amount plus a fraction.

The descriptors of RocksDB's tables are counted separately, because their number varies enough to
hide a leak of other descriptors.
"""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """The deployment after its last day."""
    with ExitStack() as stack:
        directory = tmp_path_factory.mktemp("soak")
        print(f"The nodes' data and logs are in {directory}.")
        deployment = Deployment(stack, directory, pause=0.12 * min(1, MINUTES / FULL_MINUTES))
        started = time.monotonic()
        for day in range(1, DAYS + 1):
            deployment.run_day(day, ends_at=started + 60 * MINUTES * day / DAYS)
            calls = sum(agent.completed for agent in deployment.agents)
            resources = ", ".join(
                f"{process} {samples[-1]} {unit}"
                for (process, unit), samples in deployment.samples.items()
            )
            print(f"day {day}: {calls} calls so far, {resources}", flush=True)
        yield deployment


@pytest.fixture(scope="module")
def export(deployment: Deployment) -> Path:
    path = deployment.directory / "audit.jsonl"
    deployment.cli("audit", "export", f"--to={path}")
    return path


def entries(export: Path, kind: str) -> Iterator[Any]:
    with export.open() as lines:
        for line in map(json.loads, lines):
            if "entry" in line and line["entry"]["kind"] == kind:
                yield line["entry"]


def settled_spend(deployment: Deployment, agent: Agent) -> Decimal:
    scope = f"org/acme/agent/{agent.name}"
    until(lambda: not deployment.balance(scope)[1])
    spent, _ = deployment.balance(scope)
    print(f"{agent.name}: {agent.cost()} USD billed, {spent} USD recorded")
    return spent


def test_recorded_spend_covers_the_cost_of_tools(deployment: Deployment) -> None:
    for agent in deployment.tool_agents:
        # An interrupted call can be charged its whole hold, but few calls are interrupted.
        spent = settled_spend(deployment, agent)
        assert 0 < agent.cost() <= spent <= agent.cost() * Decimal("1.15"), agent.name


def test_only_interrupted_model_calls_differ_from_the_bill(
    deployment: Deployment, export: Path
) -> None:
    """A call whose usage never arrives is charged an estimate, which can be below its cost."""
    settlements = [entry for entry in entries(export, "settlement") if entry["reason"] == "settled"]
    expiries = list(entries(export, "hold_expired"))
    for agent in deployment.agents:
        if not isinstance(agent, ModelAgent):
            continue
        calls = [entry for entry in settlements if entry["agent_id"] == agent.name]
        estimated = [call for call in calls if call["decoded_facts"].get("usage_estimated")]
        charged = total_usd(calls, "charged_nanos")
        expired = [entry for entry in expiries if entry["agent_id"] == agent.name]
        spent = settled_spend(deployment, agent)
        assert spent == charged + total_usd(expired, "charged_nanos"), agent.name
        assert spent <= agent.cost() * Decimal("1.15"), agent.name

        billed_requests = agent.provider.bill.requests
        assert len(calls) >= billed_requests, agent.name
        assert 0 < len(estimated) < 0.05 * billed_requests, agent.name
        for call in estimated:
            assert 0 < call["detail"]["charged_nanos"] <= call["detail"]["held_nanos"], call
        exact = charged - total_usd(estimated, "charged_nanos")
        assert exact <= agent.cost() <= exact + total_usd(estimated, "held_nanos"), agent.name


def total_usd(settlements: list[Any], field: str) -> Decimal:
    return Decimal(sum(entry["detail"][field] for entry in settlements)) / 10**9


def test_most_calls_outside_halts_succeed(deployment: Deployment) -> None:
    for agent in deployment.agents:
        print(f"{agent.name}: {agent.completed} calls completed, {agent.failed} failed")
        # Failures include scripted faults, and calls while a halt is being engaged or released.
        assert agent.failed < agent.completed / 3, agent.last_error


def test_audit_log_verifies_and_replays(deployment: Deployment, export: Path) -> None:
    keys = deployment.directory / "keys.json"
    keys.write_text(json.dumps(deployment.signing_keys))
    subprocess.run([BINARY, "audit", "verify", export, "--keys", keys, "--replay"], check=True)


def test_every_tool_that_ran_has_a_recorded_allow(deployment: Deployment, export: Path) -> None:
    verdicts = entries(export, "verdict")
    allowed = {entry["request_id"] for entry in verdicts if entry["verdict"] == "ALLOW"}
    for agent in deployment.tool_agents:
        assert not set(agent.executed) - allowed


def test_old_entries_were_pruned(export: Path) -> None:
    was_pruned = any(entries(export, "audit_pruned"))
    if not was_pruned and MINUTES < FULL_MINUTES:
        pytest.skip("not applicable: a short run may not exceed the 32,768 entries that nodes keep")
    assert was_pruned


def test_backup_taken_under_load_is_intact(deployment: Deployment) -> None:
    restore = [BINARY, "cluster", "restore", str(deployment.directory / "backup")]
    subprocess.run([*restore, "--check", "--digest", deployment.backup["digest"]], check=True)


@pytest.mark.skipif(MINUTES < FULL_MINUTES, reason="not applicable: the caches are still filling")
def test_resources_have_leveled_off(deployment: Deployment) -> None:
    assert not [
        (process, unit, samples)
        for (process, unit), samples in deployment.samples.items()
        if not has_leveled_off(samples, unit)
    ]


def test_steady_growth_does_not_count_as_level() -> None:
    days = range(FULL_MINUTES)
    assert not has_leveled_off([100 + day for day in days], "descriptors")
    assert not has_leveled_off([60_000 + 700 * day for day in days], "KiB")
    assert not has_leveled_off([2 * day for day in days], "tables")
    assert has_leveled_off([60_000 + 5_000 * (day % 7) for day in days], "KiB")


def has_leveled_off(samples: list[int], unit: str) -> bool:
    """Compares the last quarter of the samples with the quarter before it.

    Compactions make the values rise and fall, but a leak raises both the lowest and the highest.
    """
    quarter = len(samples) // 4
    before, after = samples[-2 * quarter : -quarter], samples[-quarter:]
    growth = min(min(after) - min(before), max(after) - max(before))
    amount, fraction = TOLERANCES[unit]
    return growth <= amount + fraction * max(before)
