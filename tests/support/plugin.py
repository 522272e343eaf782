"""The pytest plugin that selects a suite (see `suites`) and turns undeclared skips into failures.

A skip is declared if its reason starts with "not applicable: ". That is for a case that makes no
sense, or that the platform cannot run. A missing tool or package must fail the test. A failure
that `xfail` expects is still a failure.
"""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path
from typing import TypeVar

import pytest

from support.suites import Suite, suites_of

Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", help="run this suite; the default without paths is `python`")
    parser.addoption(
        "--environment",
        default=Suite().environment,
        help="run the tests of the suite that need this virtual environment",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Avoids importing the files of other suites, including their conftest.py."""
    selected = _selected_suite(config)
    if selected is None:
        return None
    files = collection_path.rglob("*.py") if collection_path.is_dir() else [collection_path]
    is_needed = any(file.match("test_*.py") and selected in suites_of(file) for file in files)
    return None if is_needed else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected = _selected_suite(config)
    kept: list[pytest.Item] = []
    deselected: list[pytest.Item] = []
    for item in items:
        marker = item.get_closest_marker("suite")
        suite = Suite(*marker.args, **marker.kwargs) if marker else Suite()
        if suite not in suites_of(item.path):
            raise pytest.UsageError(
                f"no suite runs {item.nodeid}; write `pytest.mark.suite(...)` in the same file"
            )
        (kept if selected in (None, suite) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = sorted(kept, key=lambda item: not item.get_closest_marker("starts_first"))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _fail_undeclared_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _fail_undeclared_skip((yield))


def _selected_suite(config: pytest.Config) -> Suite | None:
    """Returns `None` if the command line selects tests only by their paths."""
    name = config.getoption("suite")
    if not name and config.getoption("file_or_dir"):
        return None
    return Suite(name or Suite().name, config.getoption("environment"))


def _fail_undeclared_skip(report: Report) -> Report:
    if report.skipped and hasattr(report, "wasxfail"):
        # pytest ignores the failure of a report that has this attribute.
        del report.wasxfail
        report.outcome = "failed"
    elif report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith("not applicable: "):
            report.outcome = "failed"
            report.longrepr = f"undeclared skip: {reason}; see tests/support/plugin.py"
    return report
