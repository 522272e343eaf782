"""Confirms that the conformance suite detects faulty adapters.

`check_injected_bugs.py ADAPTER --dir NODE` injects four bugs, one at a time, and expects the
corresponding check to fail.
"""

from __future__ import annotations

import contextlib
import io
import sys
from types import ModuleType
from typing import Any
from unittest.mock import patch

from haltgate import Denied, Unavailable, _adapter
from haltgate.testing.conformance import __main__ as suite


class UnauthorizedCall:
    """A stand-in for a call that was never authorized."""

    def __init__(self, params: Any, on_exit: Any = lambda: None) -> None:
        # The object also serves as its own tracing span, whose `current` method does nothing.
        self.params, self._span, self._on_exit = dict(params), self, on_exit

    current = contextlib.nullcontext

    def done(self, **_: Any) -> None: ...

    def _exit(self, error: Any) -> None:
        self._on_exit()


# Each of the next four functions is a faulty replacement for `Authorizer.begin`. Its `authorize`
# argument runs the real method.
def never_authorizes(authorize: Any, params: Any) -> Any:
    return UnauthorizedCall(params)


def swallows_unavailable(authorize: Any, params: Any) -> Any:
    return UnauthorizedCall(params) if isinstance(call := authorize(), Unavailable) else call


def reports_twice(authorize: Any, params: Any) -> Any:
    if not isinstance(call := authorize(), Denied):
        report = call._exit
        call._exit = lambda error: (report(error), report(error))
    return call


def authorizes_after_running(authorize: Any, params: Any) -> Any:
    return UnauthorizedCall(params, authorize)


# Each entry has a bug, the check that must detect it, and a part of the expected failure message.
BUGS = [
    (never_authorizes, "allow", "ran without an ALLOW"),
    (swallows_unavailable, "outage", "connection refused: the tool ran"),
    (reports_twice, "reports", "reported [2] times"),
    (authorizes_after_running, "deny", "the tool ran"),
]


def suite_output(bug: Any, check: str) -> str:
    """Runs one check against an adapter with `bug`, and returns the suite's output."""
    begin = _adapter.Authorizer.begin

    def faulty_begin(authorizer: Any, tool: str, params: Any) -> Any:
        return bug(lambda: begin(authorizer, tool, params), params)

    async def faulty_begin_async(authorizer: Any, tool: str, params: Any) -> Any:
        return faulty_begin(authorizer, tool, params)

    def skip_instrumentation(module: ModuleType) -> None:
        """Replaces `instrument`, because recompiling the adapter would remove the bug."""

    with (
        patch.multiple(_adapter.Authorizer, begin=faulty_begin, begin_async=faulty_begin_async),
        patch.object(suite, "instrument", skip_instrumentation),
        patch.object(sys, "argv", [*sys.argv, "--only", check]),
        contextlib.redirect_stdout(io.StringIO()) as out,
    ):
        assert suite.main() == 1, out.getvalue()
    return out.getvalue()


for bug, check, message in BUGS:
    output = suite_output(bug, check)
    assert f"FAILED  {check}" in output and message in output, output
    print(f"{bug.__name__.replace('_', ' ')}: detected by the {check} check")
