"""Waits for a condition, so that tests need not sleep for a fixed time."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def until(
    condition: Callable[[], T],
    timeout: float = 60,
    *,
    description: str = "the condition",
    interval: float | None = None,
) -> T:
    """Polls `condition` until it returns a true value, and returns that value.

    Times are in seconds. By default, the interval grows with the time waited, so that a short wait
    ends promptly and a long one uses little CPU.
    """
    started = time.monotonic()
    while not (value := condition()):
        elapsed = time.monotonic() - started
        assert elapsed < timeout, f"timed out after {timeout:.0f} s of waiting: {description}"
        time.sleep(interval or min(0.005 + elapsed / 10, 0.1))
    return value
