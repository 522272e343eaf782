"""Tests that the LiteLLM proxy returns a model's tool calls only if all of them are allowed.

Under `RULES`, the tool `denied` is denied, `asked` needs approval, and other tools are allowed.
`dev_node.balance()` returns the spent and the reserved budget, and each allowed call costs
`DEFAULT_HOLD`.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cluster import DEFAULT_HOLD, ZERO, DevNode, until

LITELLM = Path(sys.executable).with_name("litellm")
PAGE = Path(__file__).parents[4] / "docs/integrations/litellm.md"
pytestmark = pytest.mark.skipif(not LITELLM.exists(), reason="needs LiteLLM's proxy")

RULES = """
shared_session = true
rules = [{ id = "denied", effect = "deny", tools = ["denied"] }, { id = "asked", effect = "ask", tools = ["asked"] }]
"""
Message = dict[str, Any]


class Model(BaseHTTPRequestHandler):
    """A scripted model that calls the tools named in the last message."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        tools = request["messages"][-1]["content"].split()
        calls = [
            {
                "index": index,
                "id": f"call_{tool}",
                "type": "function",
                "function": {"name": tool, "arguments": '{"n": 1}'},
            }
            for index, tool in enumerate(tools)
        ]
        common = {"id": "chatcmpl-1", "created": 1, "model": "scripted"}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        message: Message = {"role": "assistant", "content": None, "tool_calls": calls}
        # The first word may instead select another call format. The second word is then the tool.
        if tools[0] == "function_call":
            message = {"role": "assistant", "content": None, "function_call": calls[1]["function"]}
        if tools[0] == "custom":
            message["tool_calls"] = [
                {"id": "call", "type": "custom", "custom": {"name": tools[1], "input": "text"}}
            ]
        if request.get("stream"):
            parts = [
                {"role": "assistant", "content": None},
                *({"tool_calls": [call]} for call in calls),
            ]
            choices = [{"index": 0, "delta": part, "finish_reason": None} for part in parts]
            choices += [{"index": 0, "delta": {}, "finish_reason": "tool_calls"}]
            chunks = [
                json.dumps({**common, "object": "chat.completion.chunk", "choices": [choice]})
                for choice in choices
            ]
            content_type, body = (
                "text/event-stream",
                "".join(f"data: {chunk}\n\n" for chunk in [*chunks, "[DONE]"]),
            )
        else:
            choice = {"index": 0, "message": message, "finish_reason": "tool_calls"}
            content_type, body = (
                "application/json",
                json.dumps(
                    {**common, "object": "chat.completion", "choices": [choice], "usage": usage}
                ),
            )
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: object) -> None: ...


class Proxy:
    """A LiteLLM proxy that uses the guardrail configuration from the documentation page."""

    def __init__(
        self, dev_node: DevNode, model: str, directory: Path, buffered: bool = True
    ) -> None:
        (guardrails,) = re.findall(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)
        if not buffered:
            guardrails = guardrails.replace(
                "streaming_buffer_until_moderated: true", "streaming_buffer_until_moderated: false"
            )
        upstream = f'{{model: openai/scripted, api_base: "{model}", api_key: x}}'
        models = f"model_list: [{{model_name: scripted, litellm_params: {upstream}}}]"
        config = directory / "config.yaml"
        config.write_text(f"{models}\n{guardrails.replace('https://HOST:8443', dev_node.url)}")
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        self.url = f"http://127.0.0.1:{port}"
        # The proxy must not download prices or send telemetry.
        isolated_env = {
            "HALTGATE_API_KEY": dev_node.api_key,
            "SSL_CERT_FILE": dev_node.ca,
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
            "HOME": str(directory),
        }
        isolated_env["LITELLM_MASTER_KEY"] = self.key = f"sk-{secrets.token_hex(16)}"
        command = [
            "setpriv",
            "--pdeathsig",
            "KILL",
            "nice",
            "-n",
            "15",
            str(LITELLM),
            "--config",
            str(config),
            "--host",
            "127.0.0.1",
        ]
        self.process = subprocess.Popen(
            [*command, "--port", str(port), "--telemetry", "False"],
            env={"PATH": os.environ["PATH"], **isolated_env},
        )
        try:
            until(self._is_live, timeout=1200)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def _is_live(self) -> bool:
        assert self.process.poll() is None, "the proxy exited during startup"
        try:
            urllib.request.urlopen(f"{self.url}/health/liveliness").close()
        except OSError:
            return False
        return True

    def complete(
        self, tools: str, run: str, stream: bool = False, before: list[Message] | None = None
    ) -> tuple[int, str]:
        """Requests a completion that calls `tools`, and returns the status and body."""
        messages = [*(before or []), {"role": "user", "content": tools}]
        body = json.dumps({"model": "scripted", "messages": messages, "stream": stream}).encode()
        headers = {
            "content-type": "application/json",
            "authorization": f"Bearer {self.key}",
            "x-litellm-trace-id": run,
        }
        request = urllib.request.Request(f"{self.url}/v1/chat/completions", body, headers)
        try:
            with urllib.request.urlopen(request, timeout=120) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()


@pytest.fixture(scope="module")
def model(dev_node: DevNode) -> Iterator[str]:
    dev_node.put_guard(RULES)
    server = ThreadingHTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()


@pytest.fixture(scope="module")
def proxy(
    dev_node: DevNode, model: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Proxy]:
    proxy = Proxy(dev_node, model, tmp_path_factory.mktemp("litellm"))
    yield proxy
    proxy.stop()


with_and_without_streaming = pytest.mark.parametrize(
    "stream", [False, True], ids=["unstreamed", "streamed"]
)


@with_and_without_streaming
def test_response_is_returned_only_if_every_call_is_allowed(
    dev_node: DevNode, proxy: Proxy, stream: bool
) -> None:
    for tools, passes in (
        ("read write", True),
        ("read denied", False),
        ("read asked", False),
        ("denied read", False),
    ):
        spent, _ = dev_node.balance()
        status, body = proxy.complete(tools, f"run {tools} {stream}", stream)
        assert (status == 200) == passes, body
        assert ("call_read" in body) == passes
        # Both calls are charged if the response passes, and neither is charged otherwise.
        assert dev_node.balance() == (spent + 2 * DEFAULT_HOLD * passes, ZERO)


@with_and_without_streaming
def test_calls_in_the_history_are_not_charged_again(
    dev_node: DevNode, proxy: Proxy, stream: bool
) -> None:
    call = {
        "id": "call_read",
        "type": "function",
        "function": {"name": "read", "arguments": '{"n": 1}'},
    }
    history: list[Message] = [
        {"role": "user", "content": "read"},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_read", "content": "text"},
    ]
    spent, _ = dev_node.balance()
    assert proxy.complete("read", f"turns {stream}", stream)[0] == 200
    assert proxy.complete("write", f"turns {stream}", stream, before=history)[0] == 200
    assert dev_node.balance() == (spent + 2 * DEFAULT_HOLD, ZERO)


def test_unbuffered_stream_leaks_denied_calls(
    dev_node: DevNode, model: str, tmp_path: Path
) -> None:
    """Shows why the documented configuration sets `streaming_buffer_until_moderated`."""
    proxy = Proxy(dev_node, model, tmp_path, buffered=False)
    _, body = proxy.complete("denied", "leak", stream=True)
    proxy.stop()
    assert "call_denied" in body


@pytest.mark.parametrize("form", ["function_call", "custom"])
def test_legacy_and_custom_calls_bypass_the_guardrail(proxy: Proxy, form: str) -> None:
    """Confirms a documented gap. If this test fails, LiteLLM may have closed it."""
    status, body = proxy.complete(f"{form} denied", "forms")
    assert (
        status == 200
        and json.loads(body)["choices"][0]["message"][
            form if form == "function_call" else "tool_calls"
        ]
    )


def test_calls_are_blocked_when_the_node_is_down(model: str, tmp_path: Path) -> None:
    with DevNode() as dev_node:
        proxy = Proxy(dev_node, model, tmp_path)
        assert proxy.complete("read", "run")[0] == 200
    for stream in False, True:
        status, body = proxy.complete("read", "run", stream)
        assert status >= 400 and "call_read" not in body
    proxy.stop()
