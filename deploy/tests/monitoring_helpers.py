"""Helpers that the tests of the alerts and dashboards share."""

import json
import socket
import sys
import time
from pathlib import Path
from typing import NamedTuple

import promql_parser as promql

# These tests run without pytest, which would add the directory.
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from support.local_cluster import LocalCluster as LocalCluster
from support.paths import ROOT
from support.polling import until

RULES = ROOT / "charts/haltgate/files/alerts.yaml"


class Query(NamedTuple):
    dashboard: str
    panel: str
    legend: str
    expression: str


def dashboard_queries(cluster: str, range_seconds: int) -> list[Query]:
    """Returns the queries in the dashboards' JSON files, with values in place of the variables."""
    variables = {"$cluster": cluster, "$organization": ".*", "$__range": f"{range_seconds}s", "$__rate_interval": "1m"}
    queries = []
    for path in sorted((ROOT / "charts/haltgate/files/dashboards").glob("*.json")):
        for panel in json.loads(path.read_text())["panels"]:
            for target in panel.get("targets", []):
                expression = target["expr"]
                for name, value in variables.items():
                    expression = expression.replace(name, value)
                queries.append(Query(path.stem, panel["title"], target["legendFormat"], expression))
    return queries


def lacks_cluster_matcher(expression: str, cluster: str) -> list[str]:
    """Returns the metric names of the selectors that are not restricted to the cluster."""
    names = []

    def visit(node: promql.Expr) -> None:
        selector = node.vector_selector if isinstance(node, promql.MatrixSelector) else node
        if isinstance(selector, promql.VectorSelector):
            matchers = [(matcher.name, matcher.op, matcher.value) for matcher in selector.matchers.matchers]
            if ("cluster", promql.MatchOp.Equal, cluster) not in matchers:
                names.append(selector.name)

    promql.walk(promql.parse(expression), visit)
    return names


def wait_until(description: str, seconds: float, condition) -> float:
    """Polls the condition until it is true, and returns the elapsed time in seconds."""
    started = time.monotonic()
    until(condition, seconds, description=description, interval=1)
    return time.monotonic() - started


def free_address() -> str:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{free.getsockname()[1]}"
