#!/usr/bin/env python3
"""Each threshold of each alert is doubled and halved, a 0 becomes 1: that alert's own test has to fail."""
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import yaml

FOLDER = Path(__file__).resolve().parents[1] / "prometheus"
RULES = [rule for group in yaml.safe_load((FOLDER / "alerts.yaml").read_text())["groups"] for rule in group["rules"]]
# Quoted, or `0x20` would be a number.
FILES = [yaml.safe_load(re.sub(r"values: (\w+)}", r'values: "\1"}', file.read_text())) for file in FOLDER.glob("tests/*.yaml")]
TESTS = {test["name"]: {"evaluation_interval": file["evaluation_interval"], "tests": [test]} for file in FILES for test in file["tests"]}


def passes(alert: dict) -> bool:
    recorded = [rule for rule in RULES if "record" in rule and rule["record"] in alert["expr"]]
    with tempfile.TemporaryDirectory() as place:
        Path(place, "rules").write_text(json.dumps({"groups": [{"name": "changed", "rules": [*recorded, alert]}]}))
        Path(place, "test").write_text(json.dumps(TESTS[alert["alert"]] | {"rule_files": ["rules"]}))
        return not subprocess.run(["promtool", "test", "rules", "test"], cwd=place, capture_output=True).returncode


wrong, count = [], 0
for alert in (rule for rule in RULES if "alert" in rule):
    name, text = alert["alert"], alert["expr"]
    if not passes(alert):
        wrong.append(f"{name}: its test fails as it is")
    for found in re.finditer(r"[<>] (?:1 - )?(-?[\d.]+)", text):
        number = float(found[1])
        for other in [number * 2, number / 2] if number else [1]:
            count += 1
            if passes(alert | {"expr": f"{text[:found.start(1)]}{other}{text[found.end(1):]}"}):
                wrong.append(f"{name}: no test tells `{found[0]}` from {other}")

print("\n".join(wrong) or f"each of {count} changed thresholds fails a test")
sys.exit(bool(wrong))
