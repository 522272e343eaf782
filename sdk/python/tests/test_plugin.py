"""The fixtures that pytest gets from this package, as the README shows them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from test_real import BINARY

pytest_plugins = ["pytester"]
README = Path(__file__).parents[1] / "README.md"


@pytest.fixture
def example(pytester: pytest.Pytester) -> pytest.Pytester:
    (code,) = re.findall(r"^```python\n([^`]*\(haltgate_scripted:[^`]*)^```", README.read_text(), re.MULTILINE)
    pytester.makepyfile(code)
    return pytester


@pytest.mark.skipif(not BINARY, reason="needs a haltgate on the PATH, or HALTGATE_BIN")
def test_the_example_runs(example: pytest.Pytester) -> None:
    example.runpytest_subprocess().assert_outcomes(passed=2)


def test_without_a_binary_only_tests_of_a_node_are_skipped(example: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HALTGATE_BIN", raising=False)
    monkeypatch.setenv("PATH", str(example.path))
    run = example.runpytest_subprocess("-rs")
    run.assert_outcomes(passed=1, skipped=1)
    run.stdout.fnmatch_lines("*no haltgate: install it, or name it in HALTGATE_BIN*")
