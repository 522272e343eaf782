"""A scripted MCP server for stdio and HTTP, which records the messages that it receives.

Usage: python mcp_server.py DIRECTORY

The server appends each message to DIRECTORY/received. If DIRECTORY/description exists, its text is
the description of the tool `echo`. DIRECTORY/tools can contain a JSON list of further tools. The
name of a tool selects its behavior.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

Message = dict[str, Any]
SCHEMA = {
    "type": "object",
    "properties": {"path": {"type": "string"}, "region": {"x-mcp-header": "Region"}},
}


def answer(message: Message, directory: Path) -> Iterator[Message | str]:
    """Yields the messages, or the raw lines, with which the server answers a request."""

    def result(**members: Any) -> Message:
        return {"jsonrpc": "2.0", "id": message["id"], "result": members}

    def text(value: str, **members: Any) -> Message:
        return result(content=[{"type": "text", "text": value}], **members)

    method, params = message["method"], message.get("params", {})
    name = params.get("name")
    if method == "tools/list" and "cursor" not in params:
        tools = [{"name": "drop", "annotations": {"destructiveHint": True}}]
        tools.append({"name": "look", "annotations": {"readOnlyHint": True}})
        yield result(tools=tools, nextCursor="2")
    elif method == "tools/list":
        file = directory / "description"
        description = file.read_text() if file.exists() else "Repeats its arguments."
        tools = [{"name": "echo", "description": description, "inputSchema": SCHEMA}]
        if (directory / "tools").exists():
            tools += json.loads((directory / "tools").read_text())
        yield result(tools=tools if description else [], cacheScope="public", ttlMs=9)
    elif method != "tools/call":
        yield result(method=method, params=params)
    elif name == "hang":
        return
    elif name == "gated":
        while not (directory / "gate").exists():
            time.sleep(0.01)
        yield text("done")
    elif name == "die":
        os._exit(3)
    elif name == "garbage":
        yield "this is not JSON"
    elif name == "truncated":
        yield json.dumps(text("cut"))[:-5]
    elif name == "noisy":
        yield "a log message"
        yield text("done")
    elif name == "announce":
        yield {"jsonrpc": "2.0", "method": "notifications/tools/list_changed"}
        yield text("done")
    elif name == "fail":
        yield text("no such file", isError=True)
    elif name == "image":
        yield text("x" * (3 << 20))
    elif name == "task":
        yield result(resultType="task", taskId="task-1")
    elif name == "environment":
        yield text(" ".join(os.environ))
    elif name == "fork":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        child = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
        yield text(f"{os.getpid()} {child.pid}")
    elif name == "question" and "inputResponses" not in params:
        yield result(resultType="input_required", requestState="server state")
    else:
        yield text(json.dumps(params.get("arguments")))


def record(line: bytes, directory: Path) -> Message | None:
    """Records a message, and returns it if it is a request."""
    with (directory / "received").open("ab") as file:
        file.write(line.strip() + b"\n")
    message: Message = json.loads(line)
    return message if "id" in message and "method" in message else None


def encode(output: Message | str) -> str:
    return output if isinstance(output, str) else json.dumps(output)


class HttpServer(ThreadingHTTPServer):
    """Answers tool calls with a stream of events, and other requests with a JSON body."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.directory = directory
        self.url = f"http://127.0.0.1:{self.server_port}/mcp"
        self.headers: list[dict[str, str]] = []
        self.status = 200
        """Any other status makes the server reject all requests."""
        self.deferred = ""
        """The response that a resumed stream delivers."""
        self.disconnected = threading.Event()
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    server: HttpServer
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        self.server.headers.append({key.lower(): value for key, value in self.headers.items()})
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.server.status != 200:
            return self.reply(self.server.status, "text/plain", "rejected")
        if self.headers["mcp-session-id"] == "unknown" and b"tools/call" in body:
            error = {"jsonrpc": "2.0", "id": None, "error": {"code": -32001, "message": "unknown"}}
            return self.reply(404, "application/json", json.dumps(error))
        request = record(body, self.server.directory)
        if request is None:
            return self.reply(202, "text/plain", "")
        outputs = [encode(output) for output in answer(request, self.server.directory)]
        if request["method"] != "tools/call":
            return self.reply(200, "application/json", outputs[0])
        if request["params"]["name"] == "poll":
            self.server.deferred = outputs[0]
            return self.reply(200, "text/event-stream", "id: 1\nretry: 1\ndata: \n\n")
        self.reply(200, "text/event-stream", "".join(f"data: {line}\n\n" for line in outputs))
        if not outputs:
            self.rfile.read()
            self.server.disconnected.set()

    def do_GET(self) -> None:
        self.reply(200, "text/event-stream", f"id: 2\ndata: {self.server.deferred}\n\n")

    def reply(self, status: int, content_type: str, body: str) -> None:
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("mcp-session-id", "session-1")
        if status == 401:
            self.send_header("www-authenticate", "Bearer")
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: Any) -> None:
        pass


if __name__ == "__main__":
    for line in sys.stdin.buffer:
        if request := record(line, Path(sys.argv[1])):
            for output in answer(request, Path(sys.argv[1])):
                print(encode(output), flush=True)
