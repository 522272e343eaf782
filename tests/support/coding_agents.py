"""Configures and drives the five real coding agents, with a test in the role of the model."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Queue
from typing import Any

from support.model_server import ModelRequest, ModelServer, Reply, ToolCall

NODE_CLIENTS = os.environ.get("NODE_CLIENTS", "")
TIMEOUT = 180
"""The time after which a test gives up, in seconds."""

PROVIDER_KEY = "sk-the-users-own-provider-key"
VARIABLES = {
    "OPENAI_API_KEY": PROVIDER_KEY,
    "ANTHROPIC_API_KEY": PROVIDER_KEY,
    "GEMINI_API_KEY": PROVIDER_KEY,
    "COPILOT_PROVIDER_API_KEY": PROVIDER_KEY,
    "COPILOT_OFFLINE": "true",
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    "GEMINI_CLI_TRUST_WORKSPACE": "true",
    "OPENCODE_DISABLE_MODELS_FETCH": "1",
    # If OpenCode has a plugin, it tries to install a package before it starts.
    "npm_config_offline": "true",
    # Nothing listens on this port, so the clients' update checks and telemetry stay on loopback.
    "HTTPS_PROXY": "http://127.0.0.1:1",
    "PATH": f"{NODE_CLIENTS}/node_modules/.bin:{os.environ['PATH']}",
}


@dataclass
class Agent:
    """A coding agent. Its own permission rules allow every call that the tests make."""

    name: str
    command: Sequence[str]
    """The command, to which the prompt is appended."""
    shell_tool: str
    note_tool: str
    """The agent's name for the tool `add_note` of the MCP server `notes`."""
    project_settings: str
    """A file in the project with which the model could disable the hooks."""

    def shell(self, command: str) -> ToolCall:
        if self.name == "codex":
            return _codex_call("exec_command", {"cmd": command})
        return ToolCall(self.shell_tool, {"command": command, "description": "Run a command"})

    def create(self, path: Path) -> ToolCall:
        """Returns a call of the agent's editing tool that creates a file."""
        patch = f"*** Begin Patch\n*** Add File: {path}\n+{{}}\n*** End Patch\n"
        return {
            "claude-code": ToolCall("Write", {"file_path": str(path), "content": "{}"}),
            "codex": _codex_call("apply_patch", patch),
            "gemini": ToolCall("write_file", {"file_path": str(path), "content": "{}"}),
            "copilot": ToolCall("apply_patch", {"input": patch}),
            "opencode": ToolCall("write", {"filePath": str(path), "content": "{}"}),
        }[self.name]

    def add_note(self, text: str) -> ToolCall:
        make_call = _codex_call if self.name == "codex" else ToolCall
        return make_call(self.note_tool, {"text": text})

    def configure(self, home: Path, model: ModelServer, notes: Sequence[str]) -> dict[str, str]:
        """Writes the settings that a user has before Haltgate is set up, and returns the variables.

        `notes` is the command of the MCP server `notes`. If it is empty, there is no such server.
        """
        variables = {"ANTHROPIC_BASE_URL": model.url}
        servers = {"notes": {"command": notes[0], "args": notes[1:]}} if notes else {}
        if self.name == "claude-code":
            path, text = ".claude.json", json.dumps({"mcpServers": servers})
        elif self.name == "codex":
            path, text = ".codex/config.toml", _CODEX_PROVIDER.format(url=model.openai_url)
            if notes:
                text += _CODEX_SERVER.format(json.dumps(notes[0]), json.dumps(notes[1:]))
        elif self.name == "gemini":
            variables = {"GOOGLE_GEMINI_BASE_URL": model.url}
            security = {"auth": {"selectedType": "gemini-api-key"}}
            path = ".gemini/settings.json"
            text = json.dumps({"security": security, "mcpServers": servers})
        elif self.name == "copilot":
            variables = {"COPILOT_PROVIDER_BASE_URL": model.openai_url}
            path, text = ".copilot/mcp-config.json", json.dumps({"mcpServers": servers})
        else:
            variables = {"ANTHROPIC_BASE_URL": f"{model.url}/v1"}
            servers = {"notes": {"type": "local", "command": notes}} if notes else {}
            path, text = ".config/opencode/opencode.json", json.dumps({"mcp": servers})
        (home / path).parent.mkdir(parents=True, exist_ok=True)
        (home / path).write_text(text)
        return variables


AGENTS = [
    Agent(
        "claude-code",
        ["claude", "--allowedTools=Bash,Write,mcp__notes", "-p"],
        "Bash",
        "mcp__notes__add_note",
        ".claude/settings.local.json",
    ),
    Agent(
        "codex",
        ["codex", "exec", "--sandbox=danger-full-access"],
        "Bash",
        "mcp__notes__add_note",
        ".codex/config.toml",
    ),
    Agent(
        "gemini",
        ["gemini", "--yolo", "--model=gemini-2.5-pro", "-p"],
        "run_shell_command",
        "mcp_notes_add_note",
        ".gemini/settings.json",
    ),
    Agent(
        "copilot",
        ["copilot", "--allow-all", "--model=gpt-4o", "-p"],
        "bash",
        "notes-add_note",
        ".github/copilot/settings.json",
    ),
    Agent(
        "opencode",
        ["opencode", "run", "--model=anthropic/claude-sonnet-4-6"],
        "bash",
        "notes_add_note",
        "opencode.json",
    ),
]

_CODEX_PROVIDER = """\
model_provider = "scripted"

[model_providers.scripted]
name = "Scripted"
base_url = "{url}"
env_key = "OPENAI_API_KEY"
"""
_CODEX_SERVER = """
[mcp_servers.notes]
command = {}
args = {}
required = true
default_tools_approval_mode = "approve"
"""


def _codex_call(tool: str, argument: Any) -> ToolCall:
    """Returns the JavaScript program with which Codex calls a tool and waits for its result."""
    options = json.dumps({"yield_time_ms": TIMEOUT * 1000})
    program = f"// @exec: {options}\ntext(await tools.{tool}({json.dumps(argument)}));"
    return ToolCall("exec", program, is_custom=True)


class Conversation:
    """One process of a coding agent, whose model answers with the calls that a test sends."""

    def __init__(self) -> None:
        self.model = ModelServer(self._answer)
        self._replies: Queue[Reply | None] = Queue()
        # `None` means that the agent has exited.
        self._requests: Queue[ModelRequest | None] = Queue()
        self._process: subprocess.Popen[bytes] | None = None
        self.model.start()

    def start(self, command: Sequence[str], project: Path, environment: dict[str, str]) -> None:
        """Starts the agent, and waits for its first request. Its output goes to that of the test."""
        self._process = process = subprocess.Popen(
            [*command, "Do the task."],
            cwd=project,
            env=environment,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )

        def report_exit() -> None:
            process.wait()
            self._requests.put(None)

        threading.Thread(target=report_exit, daemon=True).start()
        assert self._requests.get(timeout=TIMEOUT), "the agent exited before it called the model"

    def call(self, call: ToolCall) -> str:
        """Makes the agent call a tool, and returns the result that the model receives."""
        self.send(call)
        return self.result()

    def send(self, call: ToolCall) -> None:
        self._replies.put(Reply(tool_calls=[call]))

    def result(self) -> str:
        request = self._requests.get(timeout=TIMEOUT)
        assert request, "the agent exited instead of returning the result of the tool"
        return str(request.tool_results[-1])

    def has_result(self) -> bool:
        return not self._requests.empty()

    def finish(self) -> list[str]:
        """Lets the model end its turn, and returns the results that arrive until the agent exits."""
        self._replies.put(None)
        requests = iter(lambda: self._requests.get(timeout=TIMEOUT), None)
        return [str(request.tool_results[-1]) for request in requests]

    def close(self) -> None:
        self._replies.put(None)
        if self._process:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
        self.model.stop()

    def _answer(self, request: ModelRequest) -> Reply | str:
        # Coding agents also send requests without tools, for example to get a title.
        if not request.tools:
            return "A title"
        self._requests.put(request)
        # This blocks the server, which is harmless because its only client waits for the reply.
        reply = self._replies.get()
        if reply is None:
            self._replies.put(None)
        return reply or "The task is complete."
