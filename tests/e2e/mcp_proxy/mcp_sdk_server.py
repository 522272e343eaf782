"""An MCP server that is built with the official Python SDK, which knows revision 2026-07-28.

Usage: python mcp_sdk_server.py LOG [PORT]

The server appends the name of each tool that runs to LOG. Without PORT, it uses stdio.
"""

import sys

from mcp.server import MCPServer

server = MCPServer("notes")


def record(tool: str) -> None:
    with open(sys.argv[1], "a") as log:
        print(tool, file=log)


@server.tool()
def echo(message: str) -> str:
    record("echo")
    return message


@server.tool()
def forbidden() -> str:
    record("forbidden")
    return "ran"


@server.tool()
def pay(amount: int) -> str:
    record("pay")
    return f"paid {amount}"


@server.resource("note://first")
def note() -> str:
    return "a note"


if len(sys.argv) > 2:
    server.run("streamable-http", port=int(sys.argv[2]))
else:
    server.run()
