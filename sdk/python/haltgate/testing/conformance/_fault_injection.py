"""Has any line of an adapter raise. Its modules are compiled anew for that: `sys.monitoring` needs Python 3.12, and Debian 12 has 3.11."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

Line = tuple[str, int]
_watching: list[tuple[set[Line], Line | None]] = []


def watch(module: ModuleType) -> None:
    """From now on each statement of it says that it comes. Whoever took names from it has to take them again."""
    tree = ast.parse(inspect.getsource(module))
    for node in list(ast.walk(tree))[1:]:
        for name in "body", "orelse", "finalbody":
            if isinstance(block := getattr(node, name, None), list) and not isinstance(node, ast.ClassDef):
                block[:] = [each for statement in block for each in (_said(statement), statement)]
    vars(module)["_law_comes"] = _comes
    exec(compile(tree, inspect.getfile(module), "exec"), vars(module))


@contextmanager
def lines(fault: Line | None) -> Iterator[set[Line]]:
    """Notes which lines run, and has one of them raise."""
    seen: set[Line] = set()
    _watching.append((seen, fault))
    try:
        yield seen
    finally:
        _watching.clear()


def _said(statement: ast.stmt) -> ast.stmt:
    said = ast.parse(f"_law_comes((__name__, {statement.lineno}))").body[0]
    return ast.increment_lineno(said, statement.lineno - 1)


def _comes(line: Line) -> None:
    for seen, fault in _watching:
        seen.add(line)
        if line == fault:
            raise RuntimeError("the law made this line raise")
