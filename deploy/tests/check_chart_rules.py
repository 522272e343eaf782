#!/usr/bin/env python3
"""Checks that the rules of a Helm release read only that release's metrics and link to runbooks.

Usage: helm template --show-only templates/monitoring.yaml ... | check_chart_rules.py CLUSTER URL

CLUSTER is the expected value of the `cluster` label, and URL is the expected runbook directory.
"""

import sys

import yaml

from monitoring_helpers import ROOT, RULES, lacks_cluster_matcher

cluster, runbook_url = sys.argv[1:]
specs = {resource["kind"]: resource["spec"] for resource in yaml.safe_load_all(sys.stdin)}
rendered, original = (
    [rule for group in spec["groups"] for rule in group["rules"]] for spec in (specs["PrometheusRule"], yaml.safe_load(RULES.read_text()))
)

problems = []
[endpoint] = specs["ServiceMonitor"]["endpoints"]
if {"targetLabel": "cluster", "replacement": cluster} not in endpoint["relabelings"]:
    problems.append(f"the ServiceMonitor does not set the label cluster to {cluster}")
if len(rendered) != len(original):
    problems.append(f"the chart has {len(rendered)} rules, but {RULES.name} has {len(original)}")
for rule in rendered:
    name = rule.get("alert") or rule["record"]
    problems.extend(f"{name}: {metric} is not restricted to the release" for metric in lacks_cluster_matcher(rule["expr"], cluster))
    if "alert" in rule:
        directory, _, page = rule["annotations"]["runbook_url"].rpartition("/")
        if directory != runbook_url or not (ROOT / "docs/runbooks" / page).is_file():
            problems.append(f"{name}: {directory}/{page} is not a runbook in {runbook_url}")

sys.exit("\n".join(problems) or 0)
