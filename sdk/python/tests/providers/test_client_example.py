"""Runs the example that wraps a model client."""

from test_examples import check_example


def test_wrapped_client_example_stops_four_mistakes() -> None:
    check_example("wrapped_client")
