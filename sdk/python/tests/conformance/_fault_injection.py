"""Fault injection that makes a chosen line of an adapter raise an exception.

The adapter's modules are recompiled with a hook before each statement. `sys.monitoring` would avoid
that, but it requires Python 3.12, and Debian 12 ships Python 3.11.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

Line = tuple[str, int]
"""A module name and a line number."""

# The state of the active `trace_lines` block: the lines executed so far, and the line that raises.
_active_traces: list[tuple[set[Line], Line | None]] = []


def instrument(module: ModuleType) -> None:
    """Re-executes `module` with a hook before each statement in its functions.

    Modules that imported names from it still have the old definitions until they are reloaded.
    """
    tree = ast.parse(inspect.getsource(module))
    for node in list(ast.walk(tree)):
        if isinstance(node, (ast.Module, ast.ClassDef)):
            continue
        for name in "body", "orelse", "finalbody":
            if isinstance(block := getattr(node, name, None), list):
                block[:] = [new for original in block for new in (_hook_call(original), original)]
    vars(module)["_on_line"] = _on_line
    exec(compile(tree, inspect.getfile(module), "exec"), vars(module))  # noqa: S102


@contextmanager
def trace_lines(fault: Line | None) -> Iterator[set[Line]]:
    """Yields the set of instrumented lines that execute, and makes the line `fault` raise."""
    executed: set[Line] = set()
    _active_traces.append((executed, fault))
    try:
        yield executed
    finally:
        _active_traces.clear()


def _hook_call(statement: ast.stmt) -> ast.stmt:
    call = ast.parse(f"_on_line((__name__, {statement.lineno}))").body[0]
    return ast.increment_lineno(call, statement.lineno - 1)


def _on_line(line: Line) -> None:
    for executed, fault in _active_traces:
        executed.add(line)
        if line == fault:
            raise RuntimeError("fault injected by the conformance suite")
