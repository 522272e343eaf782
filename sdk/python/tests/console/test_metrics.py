"""What people and their clients do shows in a node's metrics."""

from __future__ import annotations

from urllib.request import urlopen

from browsers import Cluster, Opens, until
from test_decide import press


def said(cluster: Cluster, series: str) -> list[float]:
    """By each node that has it."""
    pages = (urlopen(f"http://{row['http']}/metrics").read().decode() for row in cluster.cli("members"))
    return [float(line.split()[-1]) for page in pages for line in page.splitlines() if line.startswith(f"haltgate_{series} ")]


def test_browsers_hooks_and_drills_are_counted(signed_in: Opens) -> None:
    with Cluster() as own:
        own.link("admin")
        page = signed_in("approver", at=own)
        until(lambda: said(own, "console_sessions") == [1, 1, 1], 30)
        press(page, "Sign out")
        until(lambda: said(own, "console_sessions") == [0, 0, 0], 30)

        event = {"hook_event_name": "PreToolUse", "session_id": "run", "tool_name": "Bash", "tool_input": {}, "tool_use_id": "1"}
        page.request.post(f"{own.url}/v1/hooks/claude-code?wait=0s", data=event, headers={"x-api-key": own.api_key})
        assert said(own, 'mapper_answers_total{answer="HITL",mapper="claude-code"}') == [1]

        assert not any(age >= 0 for age in said(own, "drill_age_seconds"))
        own.cli("kill", "drill")
        assert any(age < 60 for age in said(own, "drill_age_seconds"))
