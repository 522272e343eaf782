"""Confirms that the conformance suite detects faulty adapters.

`python -m conformance.check_injected_bugs ADAPTER --dir NODE` injects several bugs, one at a time,
and expects the corresponding check to fail.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import sys
from collections.abc import Iterator
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch

from conformance import __main__ as suite
from haltgate import Denied, Unavailable
from haltgate._adapters import authorizer as authorizer_module
from haltgate._adapters.arguments import Arguments


class UnauthorizedExecution:
    """A stand-in for an execution that was never authorized."""

    is_replaced = False
    edit_notice = ""
    _call = SimpleNamespace(_abortable=contextlib.nullcontext)

    def __init__(self, arguments: Arguments, on_exit: Any = lambda: None) -> None:
        self.arguments, self._on_exit = arguments, on_exit
        self.values = self.params = arguments.values

    def matches(self, values: Any) -> bool:
        return True

    def with_edit_notice(self, result: Any) -> Any:
        return result

    def done(self, **_: Any) -> None: ...

    def finish(self, error: Any = None) -> None:
        self._on_exit()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        yield
        self.finish()


# Each of the following functions is a faulty replacement for `Authorizer.begin`. Its `authorize`
# argument runs the real method, optionally with another tool name or other arguments.
def never_authorizes(authorize: Any, arguments: Arguments) -> Any:
    return UnauthorizedExecution(arguments)


def swallows_unavailable(authorize: Any, arguments: Arguments) -> Any:
    execution = authorize()
    return UnauthorizedExecution(arguments) if isinstance(execution, Unavailable) else execution


def reports_twice(authorize: Any, arguments: Arguments) -> Any:
    if not isinstance(execution := authorize(), Denied):
        call = execution._call
        report = call._exit
        call._exit = lambda error: (report(error), call._session.report(call.id))
    return execution


def authorizes_after_running(authorize: Any, arguments: Arguments) -> Any:
    return UnauthorizedExecution(arguments, authorize)


def evaluates_raw_arguments(authorize: Any, arguments: Arguments) -> Any:
    execution = authorize(arguments=arguments.raw)
    return execution if isinstance(execution, Denied) else UnauthorizedExecution(arguments)


def ignores_namespaces(authorize: Any, arguments: Arguments) -> Any:
    return authorize(tool="gated")


def reports_only_successes(authorize: Any, arguments: Arguments) -> Any:
    if not isinstance(execution := authorize(), Denied):
        report = execution._call._exit
        execution._call._exit = lambda error: (execution._call.done(), report(None))
    return execution


# Each entry has a bug, the check that must detect it, and a part of the expected failure message.
BUGS = [
    (never_authorizes, "allow", "ran without an ALLOW"),
    (swallows_unavailable, "outage", "connection refused: the tool ran"),
    (reports_twice, "reports", "reported [2] times"),
    (authorizes_after_running, "deny", "the tool ran"),
    (evaluates_raw_arguments, "defaults", "('refund', 5000)"),
    (ignores_namespaces, "similar-names", ""),
    (reports_only_successes, "failure-result", "ok=[True]"),
]


def suite_output(bug: Any, check: str) -> str:
    """Runs one check against an adapter with `bug`, and returns the suite's output."""
    begin = authorizer_module.Authorizer.begin

    def faulty_begin(authorizer: Any, tool: str, arguments: Any, *origin: Any) -> Any:
        def authorize(tool: str = tool, arguments: Any = arguments) -> Any:
            return begin(authorizer, tool, arguments, *origin)

        return bug(
            authorize, arguments if isinstance(arguments, Arguments) else Arguments(arguments)
        )

    async def faulty_begin_async(*args: Any) -> Any:
        return faulty_begin(*args)

    def skip_instrumentation(module: ModuleType) -> None:
        """Replaces `instrument`, because recompiling the adapter would remove the bug."""

    with (
        patch.multiple(
            authorizer_module.Authorizer, begin=faulty_begin, begin_async=faulty_begin_async
        ),
        patch.object(suite, "instrument", skip_instrumentation),
        patch.object(sys, "argv", [*sys.argv, "--only", check]),
        contextlib.redirect_stdout(io.StringIO()) as out,
    ):
        status = suite.main()
    assert status == 1 or out.getvalue().splitlines()[-1].startswith("skipped"), out.getvalue()
    return out.getvalue()


driver = importlib.import_module(f"conformance.{sys.argv[1].replace('-', '_')}")
for bug, check, message in BUGS:
    # In some frameworks, a namespace is already a part of the tool's name.
    if bug is ignores_namespaces and "namespace" in driver.UNSUPPORTED:
        continue
    output = suite_output(bug, check)
    if f"skipped {check}" in output:
        continue
    assert f"FAILED  {check}" in output and message in output, output
    print(f"{bug.__name__.replace('_', ' ')}: detected by the {check} check")
