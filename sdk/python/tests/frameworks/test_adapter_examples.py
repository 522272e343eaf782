"""Runs the example of each adapter. Use `-k` to select the one whose framework is installed."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1]))
from test_examples import ROOT, check_example

EXAMPLES = sorted(path.stem for path in ROOT.glob("examples/python/*_agent.py"))


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_stops_four_mistakes(name: str) -> None:
    check_example(name)
