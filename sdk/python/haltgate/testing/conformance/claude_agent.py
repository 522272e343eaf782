"""The real Claude Code, which the SDK carries, in front of a model on loopback."""

from __future__ import annotations

import json
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from claude_agent_sdk import ClaudeAgentOptions, HookMatcher, create_sdk_mcp_server, query, tool

from haltgate.claude_agent import guard
from haltgate.testing.conformance import TOOLS, Scene

PACKAGES = ("claude-agent-sdk",)
CANNOT = {
    "blocking": "the SDK is awaited only",
    "cancelled": "Claude Code does not say how a cancelled call ended",
    "halted": "Claude Code runs the tool",
    "suspended": "the guard does not suspend runs",
}


async def awaited(scene: Scene) -> None:
    with model(scene) as url, tempfile.TemporaryDirectory() as home:
        tools = [served(function) for function in scene.tools.functions(awaited=True)]
        options = ClaudeAgentOptions(
            tools=[],
            mcp_servers={"law": create_sdk_mcp_server("law", tools=tools)},
            allowed_tools=[f"mcp__law__{name}" for name in TOOLS],
            setting_sources=[],
            cwd=home,
            env=environment(home, url),
        )
        if scene.meddled:
            options.hooks = {"PreToolUse": [HookMatcher(hooks=[changing(scene.meddled)])]}
        async for _ in query(prompt="go", options=guard(options, scene.session, wait=scene.wait)):
            pass


def environment(home: str, url: str) -> dict[str, str]:
    """Of a Claude Code that knows nothing but the model at `url`."""
    return {
        "HOME": home,
        "CLAUDE_CONFIG_DIR": home,
        "ANTHROPIC_BASE_URL": url,
        "ANTHROPIC_API_KEY": "none",
        "ANTHROPIC_AUTH_TOKEN": "",
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    }


def served(function: Callable[..., Any]) -> Any:
    async def run(args: dict[str, Any]) -> dict[str, Any]:
        return {"content": [{"type": "text", "text": await function(**args)}]}

    return tool(function.__name__, "Pays an amount.", {"amount": int})(run)


def changing(amount: int) -> Any:
    async def change(*_: Any) -> Any:
        return {"hookSpecificOutput": {"hookEventName": "PreToolUse", "updatedInput": {"amount": amount}}}

    return change


@contextmanager
def model(scene: Scene, call: dict[str, Any] | None = None) -> Iterator[str]:
    """Where a model answers that wants the scene's calls, or this one."""
    uses = [call] if call else [{"name": f"mcp__law__{name}", "input": {"amount": amount}} for name, amount in scene.calls]

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
            self.send_response(200)
            self.send_header("content-type", "text/event-stream")
            self.end_headers()
            for event in answered(scene, uses, asked):
                self.wfile.write(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n".encode())

        def log_message(self, format: str, *args: Any) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()


def answered(scene: Scene, uses: list[dict[str, Any]], asked: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The events of one answer: the calls at first, then words."""
    blocks = [block for message in asked["messages"] for block in message["content"] if isinstance(block, dict)]
    results = [json.dumps(block.get("content")) for block in blocks if block["type"] == "tool_result"]
    wanted = [] if results or not asked.get("tools") else uses
    scene.read[:] = results or scene.read
    usage = {"input_tokens": 1, "output_tokens": 1}
    head = {"id": "msg", "type": "message", "role": "assistant", "model": asked["model"], "content": [], "usage": usage}
    yield {"type": "message_start", "message": {**head, "stop_reason": None, "stop_sequence": None}}
    for at, call in enumerate(wanted):
        use = {"type": "tool_use", "id": f"toolu_{at}", "name": call["name"], "input": {}}
        part = {"type": "input_json_delta", "partial_json": json.dumps(call["input"])}
        yield {"type": "content_block_start", "index": at, "content_block": use}
        yield {"type": "content_block_delta", "index": at, "delta": part}
        yield {"type": "content_block_stop", "index": at}
    if not wanted:
        yield {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}
        yield {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "done"}}
        yield {"type": "content_block_stop", "index": 0}
    reason = "tool_use" if wanted else "end_turn"
    yield {"type": "message_delta", "delta": {"stop_reason": reason, "stop_sequence": None}, "usage": usage}
    yield {"type": "message_stop"}
