#!/usr/bin/env python3
"""Alerts, their tests, runbooks and dashboards agree with docs/reference/metrics.md and with each other. Prints all that does not."""
import re
import sys
from pathlib import Path

import promql_parser as promql
import yaml

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "deploy/grafana"))
sys.dont_write_bytecode = True
import dashboards  # noqa: E402

METRICS = (ROOT / "docs/reference/metrics.md").read_text()
RUNBOOKS = ROOT / "docs/runbooks"
# What Prometheus adds to each series of a target.
TARGET = {"job", "instance", "cluster"}

wrong: list[str] = []


def quoted(cell: str) -> set[str]:
    return set(re.findall(r"`([^`]+)`", cell))


def documented() -> tuple[dict[str, set[str]], dict[str, set[str]]]:
    """Gives the labels of each series, and the values of each label whose values are all written out."""
    series, values = {"up": set()}, {}
    for row in re.findall(r"^\| (`.+) \|$", METRICS, re.M):
        cells = row.split(" | ")
        if len(cells) == 4:
            [name], labels = quoted(cells[0]), quoted(cells[2])
            series[name] = labels
            if cells[1] == "histogram":
                series |= {f"{name}_bucket": labels | {"le"}, f"{name}_count": labels, f"{name}_sum": labels}
        elif len(cells) == 2 and quoted(cells[0]) <= {"port", "reason", "limit", "outcome", "kind", "decision", "mode", "adapter", "verdict", "database"}:
            values |= {label: quoted(cells[1]) for label in quoted(cells[0])}
    return series, values


SERIES, VALUES = documented()


def check(where: str, expression: str, text: str = "") -> None:
    """Every metric, label and value of an expression is documented; so is every label that a text shows."""
    known = set(TARGET)
    grouped = re.findall(r"\$labels\.(\w+)", text)

    def visit(node: promql.Expr) -> None:
        modifier = getattr(node, "modifier", None)
        if isinstance(node, promql.AggregateExpr) and modifier:
            grouped.extend(modifier.labels)
        if isinstance(node, promql.BinaryExpr) and modifier and modifier.matching:
            grouped.extend(modifier.matching.labels)
        if not isinstance(node, promql.VectorSelector):
            return
        if node.name not in SERIES:
            wrong.append(f"{where}: docs/reference/metrics.md has no {node.name}")
            return
        known.update(SERIES[node.name])
        for matcher in node.matchers.matchers:
            if matcher.name not in SERIES[node.name] | TARGET:
                wrong.append(f"{where}: {node.name} has no label {matcher.name}")
            for value in matcher.value.split("|") if matcher.name in VALUES else ():
                if value not in VALUES[matcher.name]:
                    wrong.append(f"{where}: {matcher.name} is never {value}")

    promql.walk(promql.parse(expression), visit)
    wrong.extend(f"{where}: no metric in it has a label {label}" for label in set(grouped) - known)


rules = [rule for group in yaml.safe_load((ROOT / "deploy/prometheus/alerts.yaml").read_text())["groups"] for rule in group["rules"]]
alerts = {rule["alert"]: rule for rule in rules if "alert" in rule}
SERIES |= {rule["record"]: {"cluster"} for rule in rules if "record" in rule}
tests = [
    test for file in (ROOT / "deploy/prometheus/tests").glob("*.yaml") for test in yaml.safe_load(file.read_text())["tests"]
]

for rule in rules:
    check(rule.get("alert") or rule["record"], rule["expr"], rule.get("annotations", {}).get("summary", ""))

for test in tests:
    for series in test["input_series"]:
        check(f"test {test['name']}", series["series"])

for name, alert in alerts.items():
    if alert["labels"].get("severity") not in ("page", "ticket"):
        wrong.append(f"{name}: severity is page or ticket")
    page = ROOT / alert["annotations"]["runbook_url"]
    if page.parent != RUNBOOKS or not page.is_file() or f"`{name}`" not in page.read_text():
        wrong.append(f"{name}: no runbook, or one that does not name it: {alert['annotations']['runbook_url']}")
    asked = [(test, ask) for test in tests for ask in test["promql_expr_test"] if f'"{name}"' in ask["expr"]]
    if not any(ask["exp_samples"] for _, ask in asked):
        wrong.append(f"{name}: no test in which it fires")
    if not any(not ask["exp_samples"] or 'cluster="good"' in str(test) for test, ask in asked):
        wrong.append(f"{name}: no test in which it stays quiet")

scenes = (ROOT / "deploy/tests/live.py").read_text()
followed = "".join(test.read_text() for test in (ROOT / "chaos/tests/proc").glob("*.rs"))
for page in RUNBOOKS.glob("*.md"):
    text = page.read_text()
    if f'\n    "{page.stem}": (' not in scenes and f'"docs/runbooks/{page.name}"' not in followed:
        wrong.append(f"{page.name}: no test runs its commands: give it a state in deploy/tests/live.py")
    wrong.extend(f"{page.name}: no alert {name}" for name in set(re.findall(r"`(Haltgate\w+)`", text)) - set(alerts))
    parts = re.findall(r"^\*\*(\w+)", text, re.M)
    if parts != ["Symptom", "Impact", "Check", "Act", "Verify"]:
        wrong.append(f"{page.name}: symptom, impact, check, act, verify, in this order; not {parts}")

for path, written in dashboards.files().items():
    if not path.exists() or path.read_text() != written:
        wrong.append(f"{path.name}: run deploy/grafana/dashboards.py")
for name, panels in dashboards.DASHBOARDS.items():
    for title, _, lines in panels:
        for expression in lines.values():
            check(f"dashboard {name}, {title}", dashboards.of_cluster(expression))

print("\n".join(wrong) or f"{len(alerts)} alerts, {len(tests)} tests, {len(list(RUNBOOKS.glob('*.md')))} runbooks agree")
sys.exit(bool(wrong))
