"""LiteLLM's proxy: its client gets a model's tool calls only where all of them may run."""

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
from people import NOTHING, PRICE, Site, until

LITELLM = Path(sys.executable).with_name("litellm")
PAGE = Path(__file__).parents[4] / "docs/integrations/litellm.md"
pytestmark = pytest.mark.skipif(not LITELLM.exists(), reason="needs LiteLLM's proxy")

RULES = 'rules = [{ id = "denied", effect = "deny", tools = ["denied"] }, { id = "asked", effect = "ask", tools = ["asked"] }]'
Message = dict[str, Any]


class Model(BaseHTTPRequestHandler):
    """Calls the tools that the last message names."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
        tools = asked["messages"][-1]["content"].split()
        calls = [
            {"index": place, "id": f"call_{tool}", "type": "function", "function": {"name": tool, "arguments": '{"n": 1}'}}
            for place, tool in enumerate(tools)
        ]
        whole = {"id": "chatcmpl-1", "created": 1, "model": "scripted"}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        message: Message = {"role": "assistant", "content": None, "tool_calls": calls}
        if tools[0] == "function_call":
            message = {"role": "assistant", "content": None, "function_call": calls[1]["function"]}
        if tools[0] == "custom":
            message["tool_calls"] = [{"id": "call", "type": "custom", "custom": {"name": tools[1], "input": "text"}}]
        if asked.get("stream"):
            parts = [{"role": "assistant", "content": None}, *({"tool_calls": [call]} for call in calls)]
            choices = [{"index": 0, "delta": part, "finish_reason": None} for part in parts]
            choices += [{"index": 0, "delta": {}, "finish_reason": "tool_calls"}]
            chunks = [json.dumps({**whole, "object": "chat.completion.chunk", "choices": [choice]}) for choice in choices]
            kind, body = "text/event-stream", "".join(f"data: {chunk}\n\n" for chunk in [*chunks, "[DONE]"])
        else:
            choice = {"index": 0, "message": message, "finish_reason": "tool_calls"}
            kind, body = (
                "application/json",
                json.dumps({**whole, "object": "chat.completion", "choices": [choice], "usage": usage}),
            )
        self.send_response(200)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: object) -> None: ...


class Proxy:
    """`litellm --config` with the guardrail as its page has it."""

    def __init__(self, site: Site, model: str, folder: Path, buffered: bool = True) -> None:
        (guardrails,) = re.findall(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)
        if not buffered:
            guardrails = guardrails.replace("streaming_buffer_until_moderated: true", "streaming_buffer_until_moderated: false")
        upstream = f'{{model: openai/scripted, api_base: "{model}", api_key: x}}'
        models = f"model_list: [{{model_name: scripted, litellm_params: {upstream}}}]"
        config = folder / "config.yaml"
        config.write_text(f"{models}\n{guardrails.replace('https://HOST:8443', site.url)}")
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        self.url = f"http://127.0.0.1:{port}"
        # Nothing but loopback: no prices, no telemetry.
        alone = {
            "HALTGATE_API_KEY": site.api_key,
            "SSL_CERT_FILE": site.ca,
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
            "HOME": str(folder),
        }
        alone["LITELLM_MASTER_KEY"] = self.key = f"sk-{secrets.token_hex(16)}"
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
            [*command, "--port", str(port), "--telemetry", "False"], env={"PATH": os.environ["PATH"], **alone}
        )
        try:
            until(self._lives, within=1200)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def _lives(self) -> bool:
        assert self.process.poll() is None, "the proxy ended"
        try:
            urllib.request.urlopen(f"{self.url}/health/liveliness").close()
        except OSError:
            return False
        return True

    def ask(self, tools: str, run: str, stream: bool = False, before: list[Message] | None = None) -> tuple[int, str]:
        """The status and all that the client got."""
        messages = [*(before or []), {"role": "user", "content": tools}]
        body = json.dumps({"model": "scripted", "messages": messages, "stream": stream}).encode()
        headers = {"content-type": "application/json", "authorization": f"Bearer {self.key}", "x-litellm-trace-id": run}
        request = urllib.request.Request(f"{self.url}/v1/chat/completions", body, headers)
        try:
            with urllib.request.urlopen(request, timeout=120) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()


@pytest.fixture(scope="module")
def model(site: Site) -> Iterator[str]:
    site.guard(RULES)
    server = ThreadingHTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()


@pytest.fixture(scope="module")
def proxy(site: Site, model: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Proxy]:
    proxy = Proxy(site, model, tmp_path_factory.mktemp("litellm"))
    yield proxy
    proxy.stop()


both = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])


@both
def test_all_or_none(site: Site, proxy: Proxy, stream: bool) -> None:
    for tools, passes in ("read write", True), ("read denied", False), ("read asked", False), ("denied read", False):
        spent, _ = site.money()
        status, said = proxy.ask(tools, f"run {tools} {stream}", stream)
        assert (status == 200) == passes, said
        assert ("call_read" in said) == passes
        assert site.money() == (spent + 2 * PRICE * passes, NOTHING)


@both
def test_a_second_turn_costs_what_is_new(site: Site, proxy: Proxy, stream: bool) -> None:
    call = {"id": "call_read", "type": "function", "function": {"name": "read", "arguments": '{"n": 1}'}}
    history: list[Message] = [
        {"role": "user", "content": "read"},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_read", "content": "text"},
    ]
    spent, _ = site.money()
    assert proxy.ask("read", f"turns {stream}", stream)[0] == 200
    assert proxy.ask("write", f"turns {stream}", stream, before=history)[0] == 200
    assert site.money() == (spent + 2 * PRICE, NOTHING)


def test_a_stream_that_is_not_held_back_leaks(site: Site, model: str, tmp_path: Path) -> None:
    """Why the page sets `streaming_buffer_until_moderated`."""
    proxy = Proxy(site, model, tmp_path, buffered=False)
    _, said = proxy.ask("denied", "leak", stream=True)
    proxy.stop()
    assert "call_denied" in said


@pytest.mark.parametrize("form", ["function_call", "custom"])
def test_what_the_proxy_asks_nobody_about(proxy: Proxy, form: str) -> None:
    """The page says so. Where this fails, the proxy has learned it."""
    status, said = proxy.ask(f"{form} denied", "forms")
    assert status == 200 and json.loads(said)["choices"][0]["message"][form if form == "function_call" else "tool_calls"]


def test_no_node_no_calls(model: str, tmp_path: Path) -> None:
    with Site() as site:
        proxy = Proxy(site, model, tmp_path)
        assert proxy.ask("read", "run")[0] == 200
    for stream in False, True:
        status, said = proxy.ask("read", "run", stream)
        assert status >= 400 and "call_read" not in said
    proxy.stop()
