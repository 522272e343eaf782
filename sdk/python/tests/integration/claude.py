"""The real Claude Code, alone with a model that says what a test wants."""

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


class Claude:
    """Each prompt is answered with one call of Bash, `touch FILE`, and its result with "done"."""

    def __init__(self, binary: Path, folder: Path) -> None:
        self.binary, self.folder = binary, folder
        self.results: list[str] = []
        """What the model read in the place of each result."""
        self._ids = itertools.count(1)
        self._command = ""
        (folder / ".claude").mkdir()
        claude = self

        class Model(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
                said = claude._say(asked)
                self.send_response(200)
                self.send_header("content-type", "text/event-stream")
                self.send_header("content-length", str(len(said)))
                self.end_headers()
                self.wfile.write(said)

            def log_message(self, *_: object) -> None: ...

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Model)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def run(self, settings: Mapping[str, Any], environment: Mapping[str, str], file: str, *words: str) -> tuple[bool, Event]:
        """Whether the tool ran, and what Claude Code says of it. `file` may have characters that no file can have."""
        self._command = f"touch {file}"
        (self.folder / ".claude/settings.json").write_text(json.dumps(settings))
        ran = self.folder / file.partition(" ")[0]
        ran.unlink(missing_ok=True)
        alone = {
            "HOME": str(self.folder),
            "PATH": "/usr/bin:/bin",
            "ANTHROPIC_BASE_URL": f"http://127.0.0.1:{self._server.server_port}",
            "ANTHROPIC_API_KEY": "sk-scripted",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            **environment,
        }
        command = ["nice", "-n", "15", str(self.binary), "-p", "--output-format", "json", *(words or ["go"])]
        done = subprocess.run(command, env=alone, cwd=self.folder, stdout=subprocess.PIPE, timeout=120)
        return ran.exists(), json.loads(done.stdout)

    def _say(self, asked: Event) -> bytes:
        turns = asked["messages"]
        last = max((place for place, turn in enumerate(turns) if turn["role"] == "assistant"), default=-1)
        parts = [part for turn in turns[last + 1 :] if isinstance(turn["content"], list) for part in turn["content"]]
        start: Event
        results = [str(part["content"]) for part in parts if part["type"] == "tool_result"]
        self.results += results
        if results or not asked.get("tools"):
            kind = "end_turn"
            start = {"type": "text", "text": ""}
            delta = {"type": "text_delta", "text": "done"}
        else:
            kind = "tool_use"
            start = {"type": "tool_use", "id": f"toolu_{next(self._ids)}", "name": "Bash", "input": {}}
            delta = {"type": "input_json_delta", "partial_json": json.dumps({"command": self._command, "description": "t"})}
        usage = {"input_tokens": 1, "output_tokens": 1}
        # Claude Code takes two messages of one id for one.
        message = {
            "id": f"msg_{next(self._ids)}",
            "type": "message",
            "role": "assistant",
            "model": asked["model"],
            "content": [],
        }
        events: list[Event] = [
            {"type": "message_start", "message": {**message, "usage": usage, "stop_reason": None, "stop_sequence": None}},
            {"type": "content_block_start", "index": 0, "content_block": start},
            {"type": "content_block_delta", "index": 0, "delta": delta},
            {"type": "content_block_stop", "index": 0},
            {"type": "message_delta", "delta": {"stop_reason": kind, "stop_sequence": None}, "usage": usage},
            {"type": "message_stop"},
        ]
        return b"".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n".encode() for event in events)
