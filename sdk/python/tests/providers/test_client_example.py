"""Runs the example that wraps a model client."""

import pytest
from test_examples import check_example

pytestmark = pytest.mark.suite("python", environment="providers")


def test_wrapped_client_example_stops_four_mistakes() -> None:
    check_example("wrapped_client")
