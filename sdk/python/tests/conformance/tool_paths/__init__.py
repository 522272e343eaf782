"""Checks of the ways in which four frameworks can start a tool or change its arguments.

Each module is named after an adapter, and covers the table in that adapter's page. Run a module
with `python -m conformance.check_indirect_tools ADAPTER`, which calls its functions whose names start with `check_`.
"""

from __future__ import annotations

import importlib
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# An MCP server that logs each payment. It fails for the amount 13, and exits for the amount 99.
_SERVER = """
import logging, os, sys
logging.disable()
try:
    from mcp.server import MCPServer
except ImportError:
    from mcp.server.fastmcp import FastMCP as MCPServer
server = MCPServer("payments")
@server.tool()
def pay(amount: int = 5000) -> str:
    with open(os.path.join(os.path.dirname(sys.argv[0]), "paid"), "a") as log:
        print(amount, file=log)
    if amount == 13:
        raise ValueError("the payment failed")
    if amount == 99:
        os._exit(1)
    return "paid"
server.run()
"""


class McpServer:
    """The command line of the MCP server, and the payments that it has made."""

    def __init__(self, directory: Path) -> None:
        self.command, self.args = sys.executable, [str(directory / "server.py")]
        self._log = directory / "paid"

    @property
    def payments(self) -> list[int]:
        return [int(line) for line in self._log.read_text().split()]


@contextmanager
def mcp_server() -> Iterator[McpServer]:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "server.py").write_text(_SERVER)
        Path(directory, "paid").touch()
        yield McpServer(Path(directory))


def run_checks(adapter: str) -> None:
    module = importlib.import_module(f"{__name__}.{adapter}")
    for name, check in list(vars(module).items()):
        if name.startswith("check_"):
            check()
            print(f"{name.removeprefix('check_').replace('_', ' ')}: passed", flush=True)
