#!/usr/bin/env python3
"""Checks that the alerts, their tests, the runbooks and the dashboards are consistent.

Every metric, label and label value that they use must be documented, every alert must have a test
and a runbook, and no query may mix the data of two clusters. The script prints all problems that it
finds.
"""

import json
import re
import sys

import promql_parser as promql
import yaml

from monitoring_helpers import ROOT, RULES, dashboard_queries, lacks_cluster_matcher

sys.path.insert(0, str(ROOT / "deploy/grafana"))
import generate_dashboards as dashboards  # noqa: E402

METRICS = (ROOT / "docs/reference/metrics.md").read_text()
PROXY_METRICS = "".join((ROOT / page).read_text() for page in ("docs/reference/proxy.md", "docs/reference/mcp.md"))
RUNBOOK_URL_PREFIX = "{{ $externalURL }}/user/runbooks/"
RUNBOOKS = ROOT / "docs/runbooks"
RUNBOOK_SECTIONS = ["Symptoms", "Impact", "Diagnosis", "Remedy", "Verification"]
# The labels that Prometheus adds to every series of a target.
TARGET_LABELS = {"job", "instance", "cluster"}

problems: list[str] = []


def code_spans(cell: str) -> set[str]:
    """Returns the names in backticks in a Markdown table cell."""
    return set(re.findall(r"`([^`]+)`", cell))


def documented_metrics() -> tuple[dict[str, set[str]], dict[tuple[str, str], set[str]]]:
    """Returns the labels of each series, and the values of each (series, label) that lists them."""
    series, values = {"up": set(), "ALERTS": {"alertname", "alertstate"}}, {}
    # The page has two kinds of table. Rows with four cells give a metric's name, type, labels and
    # description. Rows with three cells give a list of metrics, a label and the label's values.
    for row in re.findall(r"^\| (`.+) \|$", METRICS, re.M):
        cells = row.split(" | ")
        if len(cells) == 4:
            [name], labels = code_spans(cells[0]), code_spans(cells[2])
            series[name] = labels
            if cells[1] == "histogram":
                series |= {f"{name}_bucket": labels | {"le"}, f"{name}_count": labels, f"{name}_sum": labels}
        elif len(cells) == 3 and cells[2].startswith("`"):
            [label] = code_spans(cells[1])
            values |= {(name, label): code_spans(cells[2]) for name in code_spans(cells[0])}
    # The tables of the proxies have no types. Their histograms are the metrics of durations.
    for names, cell in re.findall(r"^\| (`haltgate_[^|]+)\|([^|]*)\|", PROXY_METRICS, re.M):
        for name in code_spans(names):
            series[name] = labels = code_spans(cell)
            if name.endswith("_seconds"):
                series |= {f"{name}_bucket": labels | {"le"}, f"{name}_count": labels, f"{name}_sum": labels}
    return series, values


SERIES, VALUES = documented_metrics()


def check_expression(context: str, expression: str, text: str = "") -> None:
    """Checks the metrics, labels and values in an expression, and the labels that `text` uses."""
    available_labels = set(TARGET_LABELS)
    # Alerts refer to a label as `$labels.name`, and legends as `{{name}}`.
    used_labels = re.findall(r"(?:\$labels\.|\{\{)(\w+)", text)

    def visit(node: promql.Expr) -> None:
        """Collects the labels that one syntax node uses, and checks the node if it is a selector."""
        modifier = getattr(node, "modifier", None)
        if isinstance(node, promql.AggregateExpr) and modifier:
            used_labels.extend(modifier.labels)
        if isinstance(node, promql.BinaryExpr) and modifier and modifier.matching:
            used_labels.extend(modifier.matching.labels)
        if not isinstance(node, promql.VectorSelector):
            return
        if node.name not in SERIES:
            problems.append(f"{context}: {node.name} is not a documented metric")
            return
        available_labels.update(SERIES[node.name])
        for matcher in node.matchers.matchers:
            if matcher.name not in SERIES[node.name] | TARGET_LABELS:
                problems.append(f"{context}: {node.name} has no label {matcher.name}")
            values = VALUES.get((node.name, matcher.name))
            for value in matcher.value.split("|") if values else ():
                if value not in values:
                    problems.append(f"{context}: {value} is not a documented value of the label {matcher.name}")

    promql.walk(promql.parse(expression), visit)
    problems.extend(f"{context}: no metric in the expression has the label {label}" for label in set(used_labels) - available_labels)


def check_rule_keeps_cluster(context: str, expression: str) -> None:
    """Checks that every aggregation and every vector match in a rule uses the `cluster` label."""

    def visit(node: promql.Expr) -> None:
        if isinstance(node, promql.AggregateExpr):
            grouping = node.modifier
            keeps = grouping and (grouping.type == promql.AggModifierType.By) == ("cluster" in grouping.labels)
        elif isinstance(node, promql.BinaryExpr) and node.modifier and (matching := node.modifier.matching):
            keeps = (matching.type == promql.LabelModifierType.Include) == ("cluster" in matching.labels)
            # `absent` has a result only if there is no cluster at all.
            keeps = keeps or "absent(" in str(node.rhs)
        else:
            return
        if not keeps:
            problems.append(f"{context}: `{node}` mixes clusters; group or match by the label cluster")

    promql.walk(promql.parse(expression), visit)


def warns_of_missing_data(panel: dict) -> bool:
    defaults = panel["fieldConfig"]["defaults"]
    mappings = [mapping["options"] for mapping in defaults.get("mappings", [])]
    return defaults.get("noValue") == "No data" and mappings == [{"match": "null+nan", "result": {"text": "No data", "color": "orange"}}]


rules = [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]
alerts = {rule["alert"]: rule for rule in rules if "alert" in rule}
# The name of a recorded series starts with the label that it keeps, as in `LABEL:METRIC:OPERATION`.
SERIES |= {rule["record"]: {"cluster", *rule["record"].split(":")[:-2]} for rule in rules if "record" in rule}
tests = [test for file in (ROOT / "deploy/prometheus/tests").glob("*.yaml") for test in yaml.safe_load(file.read_text())["tests"]]

# Check that the rules and their tests use only documented metrics.
for rule in rules:
    check_expression(rule.get("alert") or rule["record"], rule["expr"], rule.get("annotations", {}).get("summary", ""))
    check_rule_keeps_cluster(rule.get("alert") or rule["record"], rule["expr"])

for test in tests:
    for series in test["input_series"]:
        check_expression(f"test {test['name']}", series["series"])

# Check that each alert has a severity, a runbook and tests.
for name, alert in alerts.items():
    if alert["labels"].get("severity") not in ("page", "ticket"):
        problems.append(f"{name}: the severity must be page or ticket")
    url = alert["annotations"]["runbook_url"]
    page = RUNBOOKS / url.removeprefix(RUNBOOK_URL_PREFIX)
    if not url.startswith(RUNBOOK_URL_PREFIX):
        problems.append(f"{name}: the runbook URL must start with {RUNBOOK_URL_PREFIX}")
    elif not page.is_file() or f"`{name}`" not in page.read_text():
        problems.append(f"{name}: {page.name} is missing or does not mention the alert")
    cases = [(test, case) for test in tests for case in test["promql_expr_test"] if f'"{name}"' in case["expr"]]
    if not any(case["exp_samples"] for _, case in cases):
        problems.append(f"{name}: add a test in which the alert fires")
    # A test may instead include a healthy cluster, named "good", for which the alert must not fire.
    if not any(not case["exp_samples"] or 'cluster="good"' in str(test) for test, case in cases):
        problems.append(f"{name}: add a test in which the alert does not fire")

# Check that each runbook is run by a test, names only existing alerts and has the standard
# sections.
scenarios = (ROOT / "deploy/tests/run_alert_scenario.py").read_text()
process_tests = "".join(test.read_text() for test in (ROOT / "chaos/tests/process_tests").glob("*.rs"))
process_tests += (ROOT / "deploy/tests/kubernetes/test_restore.py").read_text()
for page in RUNBOOKS.glob("*.md"):
    text = page.read_text()
    if f'\n    "{page.stem}": (' not in scenarios and f'"docs/runbooks/{page.name}"' not in process_tests:
        problems.append(f"{page.name}: no test runs its commands; add a scenario to deploy/tests/run_alert_scenario.py")
    problems.extend(f"{page.name}: the alert {name} does not exist" for name in set(re.findall(r"`(Haltgate\w+)`", text)) - set(alerts))
    if "kubectl " not in text and "-kubernetes.md" not in text:
        problems.append(f"{page.name}: add the section 'On Kubernetes' with the kubectl form of the commands")
    sections = re.findall(r"^## (?!On Kubernetes$)(.+)", text, re.M)
    if sections != RUNBOOK_SECTIONS:
        problems.append(f"{page.name}: expected the sections {RUNBOOK_SECTIONS}, but found {sections}")

# Check that the dashboards are up to date, describe their panels, use only documented metrics and
# show only the selected cluster.
for path, generated in dashboards.files().items():
    if not path.exists() or path.read_text() != generated:
        problems.append(f"{path.name} is out of date; run `make dashboards`")
    for panel in json.loads(generated)["panels"]:
        if panel["type"] != "row" and not panel["description"].endswith("."):
            problems.append(f"{path.name}, {panel['title']}: describe the panel in a full sentence")
        if panel["type"] != "row" and not warns_of_missing_data(panel):
            problems.append(f"{path.name}, {panel['title']}: a missing value must appear as 'No data' in orange")
for query in dashboard_queries(cluster="selected", range_seconds=3600):
    context = f"dashboard {query.dashboard}, {query.panel}"
    check_expression(context, query.expression, query.legend)
    problems.extend(f"{context}: {name} is not restricted to one cluster" for name in lacks_cluster_matcher(query.expression, "selected"))

print("\n".join(problems) or f"{len(alerts)} alerts, {len(tests)} tests and {len(list(RUNBOOKS.glob('*.md')))} runbooks are consistent")
sys.exit(bool(problems))
