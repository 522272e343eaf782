#!/usr/bin/env python3
"""Mutation test for the alert thresholds.

Doubles and halves each threshold (or replaces 0 with 1), and checks that the alert's unit test fails.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml
from monitoring_helpers import RULES as RULES_FILE

DIRECTORY = Path(__file__).resolve().parents[1] / "prometheus"
RULES = [rule for group in yaml.safe_load(RULES_FILE.read_text())["groups"] for rule in group["rules"]]
# Quote the series values. In promtool's notation, `0x20` is a repeated 0, but YAML would parse it
# as a hexadecimal number.
PARSED_TEST_FILES = [
    yaml.safe_load(re.sub(r"values: (\w+)}", r'values: "\1"}', file.read_text())) for file in DIRECTORY.glob("tests/*.yaml")
]
# A promtool test file for each alert, keyed by the alert's name.
TESTS = {
    test["name"]: {"evaluation_interval": file["evaluation_interval"], "tests": [test]}
    for file in PARSED_TEST_FILES
    for test in file["tests"]
}


def unit_test_passes(alert: dict) -> bool:
    recording_rules = [rule for rule in RULES if "record" in rule and rule["record"] in alert["expr"]]
    with tempfile.TemporaryDirectory() as workdir:
        Path(workdir, "rules").write_text(json.dumps({"groups": [{"name": "changed", "rules": [*recording_rules, alert]}]}))
        Path(workdir, "test").write_text(json.dumps(TESTS[alert["alert"]] | {"rule_files": ["rules"]}))
        return subprocess.run(["promtool", "test", "rules", "test"], cwd=workdir, capture_output=True).returncode == 0


problems, count = [], 0
for alert in (rule for rule in RULES if "alert" in rule):
    name, text = alert["alert"], alert["expr"]
    if not unit_test_passes(alert):
        problems.append(f"{name}: the test fails with the unmodified alert")
    # Find the number in comparisons such as `> 30`, `< -0.5` and `> 1 - 0.99`.
    for match in re.finditer(r"[<>] (?:1 - )?(-?[\d.]+)", text):
        number = float(match[1])
        for mutated in [number * 2, number / 2] if number else [1]:
            count += 1
            if unit_test_passes(alert | {"expr": f"{text[: match.start(1)]}{mutated}{text[match.end(1) :]}"}):
                problems.append(f"{name}: the test still passes if the threshold in `{match[0]}` is {mutated}")

print("\n".join(problems) or f"the tests detected all {count} threshold changes")
sys.exit(bool(problems))
