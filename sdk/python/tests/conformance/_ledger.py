"""Reads a session's model calls from the audit log, because a proxy reports them itself."""

from __future__ import annotations

import time
from decimal import Decimal
from typing import Any


def charges(session: Any, cluster: Any = None) -> list[dict[str, Any]]:
    """Waits until no model call holds money, and returns the facts of those that were charged.

    `cluster` is not needed for a session on a private node.
    """
    approver = getattr(session, "_approver", None)
    node, deadline = approver.node if approver else cluster, time.monotonic() + 60
    while True:
        entries = node.command("audit", "search", f"--session={session.id}")
        calls = [entry for entry in entries if entry["model_call"]]
        allowed = {each["call_number"]: each for each in calls if each["verdict"] == "ALLOW"}
        settled = {each["call_number"]: each for each in calls if each["kind"] == "settlement"}
        if allowed.keys() <= settled.keys():
            return [
                {
                    **allowed.get(number, each)["decoded_facts"],
                    **each["decoded_facts"],
                    "cost": Decimal(each["cost_nanos"]) / 10**9,
                }
                for number, each in settled.items()
                if each["cost_nanos"]
            ]
        assert time.monotonic() < deadline, "a model call was not reported"
        time.sleep(0.1)


def spent(session: Any, cluster: Any = None) -> Decimal:
    return sum((charge["cost"] for charge in charges(session, cluster)), Decimal(0))
