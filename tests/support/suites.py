"""Reads from the source of a test file which suites it belongs to.

`@pytest.mark.suite("NAME")` assigns a test to a suite of tests/suites.toml, and
`pytest --suite NAME` selects it. Tests without this marker belong to the suite `python`.

Frameworks conflict with each other, so `scripts/test/python` has several virtual environments. A
test that needs one adds `environment="NAME"` to its marker, and `--environment NAME` selects it.

The arguments of the marker must be literals. They are read without importing the file, because the
packages of other suites are not installed.

`python -m support.suites SUITE` prints the environments that a suite needs.
"""

import ast
import sys
from configparser import ConfigParser
from functools import cache
from pathlib import Path
from typing import NamedTuple

from support.paths import ROOT


class Suite(NamedTuple):
    """The arguments of a `suite` marker."""

    name: str = "python"
    environment: str = "core"


@cache
def suites_of(file: Path) -> set[Suite]:
    """Returns the suites that can have tests in the file."""
    source = file.read_text()
    if "mark.suite" not in source:
        return {Suite()}
    module = ast.parse(source)
    is_module_marked = any(
        isinstance(statement, ast.Assign)
        and ast.unparse(statement.targets[0]) == "pytestmark"
        and any(_is_marker(mark) for mark in getattr(statement.value, "elts", [statement.value]))
        for statement in module.body
    )
    marked = {
        Suite(
            *map(ast.literal_eval, node.args),
            **{str(keyword.arg): ast.literal_eval(keyword.value) for keyword in node.keywords},
        )
        for node in ast.walk(module)
        if isinstance(node, ast.Call) and _is_marker(node)
    }
    return marked if is_module_marked else marked | {Suite()}


def collected_files() -> list[Path]:
    """Returns the files in which pytest looks for tests."""
    config = ConfigParser()
    config.read(ROOT / "pytest.ini")
    directories = config["pytest"]["testpaths"].split()
    return [file for directory in directories for file in (ROOT / directory).rglob("test_*.py")]


def all_suites() -> list[Suite]:
    return sorted({suite for file in collected_files() for suite in suites_of(file)})


def _is_marker(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.suite"


if __name__ == "__main__":
    print(*(suite.environment for suite in all_suites() if suite.name == sys.argv[1]))
