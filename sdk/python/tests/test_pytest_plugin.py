"""Tests the pytest fixtures with the example in the README."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytest_plugins = ["pytester"]
README = Path(__file__).parents[1] / "README.md"


@pytest.fixture
def example(pytester: pytest.Pytester) -> pytest.Pytester:
    (code,) = re.findall(
        r"^```python\n([^`]*\(haltgate_scripted:[^`]*)^```", README.read_text(), re.MULTILINE
    )
    pytester.makepyfile(code)
    return pytester


def test_readme_example_passes(example: pytest.Pytester) -> None:
    example.runpytest_subprocess().assert_outcomes(passed=2)


def test_only_real_node_tests_are_skipped_without_a_binary(
    example: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HALTGATE_BIN", raising=False)
    monkeypatch.setenv("PATH", str(example.path))
    run = example.runpytest_subprocess("-rs")
    run.assert_outcomes(passed=1, skipped=1)
    run.stdout.fnmatch_lines("*haltgate executable not found; install it or set HALTGATE_BIN*")
