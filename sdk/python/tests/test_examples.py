"""Runs the examples that need no framework, and the programs of the migration guide."""

from __future__ import annotations

import asyncio
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from support.paths import ROOT

import haltgate

GUIDE = (ROOT / "docs/how-to/migrate.md").read_text()
PROGRAMS = dict(
    re.findall(r"^## ([^\n]+)\n\n```python\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)
)
# The number of lines, including blank ones, of each library's own introductory example.
ORIGINAL_LINES = {"SHACKLE": 7, "Agent Circuit Breaker": 44, "AgentBrake": 10}


def check_example(name: str) -> None:
    """Runs an example, and checks that it performs the first task and stops the other four."""
    command = [sys.executable, f"{ROOT}/examples/run.py", f"{ROOT}/examples/python/{name}.py"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stderr
    assert "haltgate:" not in result.stderr
    for pattern in (ROOT / "examples/expected-output.txt").read_text().splitlines():
        assert re.search(pattern, result.stdout, re.MULTILINE), result.stdout


def test_plain_tools_example_stops_four_mistakes() -> None:
    check_example("plain_tools")


@pytest.fixture
def local_mode(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv("HALTGATE_URL", raising=False)
    monkeypatch.delenv("HALTGATE_API_KEY", raising=False)
    yield
    haltgate.shutdown()


@pytest.mark.usefixtures("local_mode")
@pytest.mark.parametrize("library", ORIGINAL_LINES)
def test_migrated_program_is_short_and_stops_four_mistakes(library: str) -> None:
    program = PROGRAMS[library]
    assert len(program.splitlines()) <= ORIGINAL_LINES[library]
    executed = []

    def tool(**args: Any) -> Any:
        executed.append(args)
        return asyncio.sleep(0) if "await" in program else None

    names: dict[str, Any] = {"tools": dict.fromkeys(["search", "shell", "delete_database"], tool)}
    exec(program, names)  # noqa: S102

    def attempt(name: str, calls: list[dict[str, Any]]) -> tuple[int, str]:
        """Returns the number of calls that ran, and the reason for the denial of the next one."""
        executed.clear()
        with haltgate.run(), pytest.raises(haltgate.Denied) as denial:
            for args in calls:
                if inspect.iscoroutine(result := names["call_tool"](name, args)):
                    asyncio.run(result)
        return len(executed), denial.value.reason

    repeats, paid = {"SHACKLE": (3, 5), "Agent Circuit Breaker": (4, 10), "AgentBrake": (4, 50)}[
        library
    ]
    assert attempt("search", [{"query": "news"}] * 10) == (repeats, "max_repeat_exceeded")
    assert attempt("delete_database", [{}]) == (0, "escalation:tool_not_allowed")
    assert attempt("shell", [{"command": "rm -rf /"}]) == (0, "policy:shell.delete_root")
    # The budget of `init` is a total, of which the first run has spent a part.
    total = "budget_overrun"
    assert attempt("search", [{"page": n} for n in range(100)]) == (paid - repeats, total)


def test_inspection_functions_of_the_migration_guide_deny_deleting_the_root() -> None:
    assert haltgate.check("rm -rf /").verdict == "DENY"
    assert haltgate.evaluate([("shell", {"command": "rm -rf /"})]).verdict == "DENY"
