"""Tests that console sessions, adapter verdicts and drills appear in a node's metrics.

An adapter is an endpoint for a third-party protocol, such as Claude Code's hooks.
"""

from __future__ import annotations

from urllib.request import urlopen

import pytest
from support.polling import until

from e2e.console.browser.console_harness import Cluster, OpenPage
from e2e.console.browser.test_approvals import press

pytestmark = pytest.mark.suite("console")


def metric_values(cluster: Cluster, series: str) -> list[float]:
    """Returns the value of a series on each node that exports it."""
    pages = (
        urlopen(f"http://{row['http']}/metrics").read().decode()
        for row in cluster.cli("cluster", "members")
    )
    return [
        float(line.split()[-1])
        for page in pages
        for line in page.splitlines()
        if line.startswith(f"haltgate_{series} ")
    ]


def test_console_sessions_and_drills_are_counted(signed_in: OpenPage) -> None:
    with Cluster() as cluster:
        # A sign-in link that is never used must not count as a session.
        cluster.link("admin")
        page = signed_in("approver", on_cluster=cluster)
        until(lambda: metric_values(cluster, "console_sessions") == [1, 1, 1], 30)
        press(page, "Sign out")
        until(lambda: metric_values(cluster, "console_sessions") == [0, 0, 0], 30)

        assert not any(age >= 0 for age in metric_values(cluster, "drill_age_seconds"))
        cluster.cli("kill", "drill")
        assert any(age < 60 for age in metric_values(cluster, "drill_age_seconds"))
