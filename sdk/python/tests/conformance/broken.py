"""The law finds what it is there for: `broken.py langchain --dir NODE` breaks the adapter in four ways, and each has its row fail."""

from __future__ import annotations

import contextlib
import io
import sys
from types import ModuleType
from typing import Any
from unittest.mock import patch

from haltgate import Denied, Unavailable, _adapter
from haltgate.testing.conformance import __main__ as law


class Unasked:
    """A call that nobody allowed."""

    def __init__(self, params: Any, afterwards: Any = lambda: None) -> None:
        self.params, self._span, self._afterwards = dict(params), self, afterwards

    current = contextlib.nullcontext

    def done(self, **_: Any) -> None: ...

    def _leave(self, error: Any) -> None:
        self._afterwards()


def never_asks(ask: Any, params: Any) -> Any:
    return Unasked(params)


def swallows_unavailable(ask: Any, params: Any) -> Any:
    return Unasked(params) if isinstance(call := ask(), Unavailable) else call


def reports_twice(ask: Any, params: Any) -> Any:
    if not isinstance(call := ask(), Denied):
        leave = call._leave
        call._leave = lambda error: (leave(error), leave(error))
    return call


def asks_afterwards(ask: Any, params: Any) -> Any:
    return Unasked(params, ask)


ROWS = [
    (never_asks, "L1", "ran without an ALLOW"),
    (swallows_unavailable, "L6", "nobody there: it ran"),
    (reports_twice, "L8", "reported [2] times"),
    (asks_afterwards, "L2", "it ran"),
]


def said(flaw: Any, row: str) -> str:
    """What the law says of an adapter with this flaw."""
    begin = _adapter.Guard.begin

    def blocking(guard: Any, tool: str, params: Any) -> Any:
        return flaw(lambda: begin(guard, tool, params), params)

    async def awaited(guard: Any, tool: str, params: Any) -> Any:
        return blocking(guard, tool, params)

    def unwatched(module: ModuleType) -> None:
        """Compiled anew, it would be whole again."""

    with (
        patch.multiple(_adapter.Guard, begin=blocking, begin_awaited=awaited),
        patch.object(law, "watch", unwatched),
        patch.object(sys, "argv", [*sys.argv, "--only", row]),
        contextlib.redirect_stdout(io.StringIO()) as out,
    ):
        assert law.main() == 1, out.getvalue()
    return out.getvalue()


for flaw, row, why in ROWS:
    told = said(flaw, row)
    assert f"{row:3} FAILED" in told and why in told, told
    print(f"{flaw.__name__.replace('_', ' ')}: {row} fails")
