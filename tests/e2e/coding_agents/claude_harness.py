"""Runs the real Claude Code executable in isolation, against a scripted model."""

from __future__ import annotations

import itertools
import json
import subprocess
import threading
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

Event = dict[str, Any]


class ClaudeCode:
    """Claude Code with a model that answers each prompt with one Bash call, `touch FILE`."""

    def __init__(self, binary: Path, directory: Path) -> None:
        self.binary, self.directory = binary, directory
        self.results: list[str] = []
        """The tool results that the model received."""
        self._ids = itertools.count(1)
        self._command = ""
        (directory / ".claude").mkdir()
        claude = self

        class Model(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                request = json.loads(self.rfile.read(int(self.headers["content-length"])))
                body = claude._model_response(request)
                self.send_response(200)
                self.send_header("content-type", "text/event-stream")
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None: ...

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Model)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def run(
        self, settings: Mapping[str, Any], environment: Mapping[str, str], file: str, *args: str
    ) -> tuple[bool, Event]:
        """Runs Claude Code once, and returns whether the tool ran and Claude Code's JSON output.

        The tool runs `touch {file}`. Only the first word of `file` is used as the marker file, so
        a test can append arbitrary text after a space.
        """
        self._command = f"touch {file}"
        (self.directory / ".claude/settings.json").write_text(json.dumps(settings))
        marker = self.directory / file.partition(" ")[0]
        marker.unlink(missing_ok=True)
        isolated_env = {
            "HOME": str(self.directory),
            "PATH": "/usr/bin:/bin",
            "ANTHROPIC_BASE_URL": f"http://127.0.0.1:{self._server.server_port}",
            "ANTHROPIC_API_KEY": "sk-scripted",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            **environment,
        }
        command = [
            "nice",
            "-n",
            "15",
            str(self.binary),
            "-p",
            "--output-format",
            "json",
            *(args or ["go"]),
        ]
        process = subprocess.run(
            command,
            env=isolated_env,
            cwd=self.directory,
            stdout=subprocess.PIPE,
            timeout=120,
            check=False,
        )
        return marker.exists(), json.loads(process.stdout)

    def _model_response(self, request: Event) -> bytes:
        """Returns a streamed Messages API response: the Bash call, or "done" after its result."""
        # Look for tool results only after the model's last turn, because a run may be resumed.
        turns = request["messages"]
        last = max(
            (index for index, turn in enumerate(turns) if turn["role"] == "assistant"), default=-1
        )
        parts = [
            part
            for turn in turns[last + 1 :]
            if isinstance(turn["content"], list)
            for part in turn["content"]
        ]
        start: Event
        results = [str(part["content"]) for part in parts if part["type"] == "tool_result"]
        self.results += results
        if results or not request.get("tools"):
            stop_reason = "end_turn"
            start = {"type": "text", "text": ""}
            delta = {"type": "text_delta", "text": "done"}
        else:
            stop_reason = "tool_use"
            start = {
                "type": "tool_use",
                "id": f"toolu_{next(self._ids)}",
                "name": "Bash",
                "input": {},
            }
            delta = {
                "type": "input_json_delta",
                "partial_json": json.dumps({"command": self._command, "description": "t"}),
            }
        usage = {"input_tokens": 1, "output_tokens": 1}
        # Claude Code merges messages that have the same ID.
        message = {
            "id": f"msg_{next(self._ids)}",
            "type": "message",
            "role": "assistant",
            "model": request["model"],
            "content": [],
        }
        events: list[Event] = [
            {
                "type": "message_start",
                "message": {**message, "usage": usage, "stop_reason": None, "stop_sequence": None},
            },
            {"type": "content_block_start", "index": 0, "content_block": start},
            {"type": "content_block_delta", "index": 0, "delta": delta},
            {"type": "content_block_stop", "index": 0},
            {
                "type": "message_delta",
                "delta": {"stop_reason": stop_reason, "stop_sequence": None},
                "usage": usage,
            },
            {"type": "message_stop"},
        ]
        return b"".join(
            f"event: {event['type']}\ndata: {json.dumps(event)}\n\n".encode() for event in events
        )
