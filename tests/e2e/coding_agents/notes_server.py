"""An MCP server on stdio with one tool, `add_note`, which appends a line to a file.

Usage: notes_server.py FILE
"""

from __future__ import annotations

import json
import sys
from typing import Any

TOOL = {
    "name": "add_note",
    "description": "Add a note.",
    "inputSchema": {"type": "object", "properties": {"text": {"type": "string"}}},
}


def answer(method: str, params: dict[str, Any]) -> dict[str, Any]:
    if method == "initialize":
        info = {"serverInfo": {"name": "notes", "version": "1"}, "capabilities": {"tools": {}}}
        return {"result": {"protocolVersion": params["protocolVersion"], **info}}
    if method == "tools/list":
        return {"result": {"tools": [TOOL]}}
    if method == "tools/call":
        with open(sys.argv[1], "a") as notes:
            print(params["arguments"]["text"], file=notes)
        return {"result": {"content": [{"type": "text", "text": "The note was added."}]}}
    return {"error": {"code": -32601, "message": "Method not found"}}


if __name__ == "__main__":
    for message in map(json.loads, sys.stdin):
        if "id" in message:
            response = answer(message["method"], message.get("params", {}))
            print(json.dumps({"jsonrpc": "2.0", "id": message["id"], **response}), flush=True)
