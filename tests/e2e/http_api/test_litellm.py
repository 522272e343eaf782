"""Tests that the LiteLLM proxy returns a model's tool calls only if all of them are allowed.

Under `RULES`, the tool `denied` is denied, tools that start with `asked` need approval, and other
tools are allowed. `dev_node.balance()` returns the spent and the reserved budget, and each allowed
call costs `DEFAULT_HOLD`.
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
from support.cluster import DEFAULT_HOLD, ZERO, DevNode
from support.paths import ROOT
from support.polling import until

pytestmark = pytest.mark.suite("frameworks", environment="litellm")

LITELLM = Path(sys.executable).with_name("litellm")
PAGE = ROOT / "docs/integrations/gateways.md"

RULES = """
sessions.shared_session = true
rules = [
  { id = "denied", effect = "deny", tools = ["denied"] },
  { id = "asked", effect = "ask", tools = ["asked*"] },
]
"""
# Every call contains this text, so a response without it has delivered no call.
MARK = "the_argument"
ARGUMENTS = json.dumps({"n": MARK})
CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
Message = dict[str, Any]


class Model(BaseHTTPRequestHandler):
    """A scripted model that calls the tools named in the last message, in three providers' APIs.

    A word that starts with `+` is not a tool, and selects a variant of the response.
    """

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        prompt = request.get("input") or request["messages"]
        while not isinstance(prompt, str):
            prompt = prompt[-1].get("content") or prompt[-1]["text"]
        tools = [word for word in prompt.split() if not word.startswith("+")]
        variant = next((word[1:] for word in prompt.split() if word.startswith("+")), "")
        respond = {"completions": chat, "messages": messages, "responses": responses}
        response, events = respond[self.path.rpartition("/")[2]](tools, variant)
        content_type, body = "application/json", json.dumps(response)
        if request.get("stream"):
            content_type = "text/event-stream"
            body = "".join(
                (f"event: {event['type']}\n" if "type" in event else "")
                + f"data: {json.dumps(event)}\n\n"
                for event in events
            )
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: object) -> None: ...


def chat(tools: list[str], variant: str) -> tuple[Message, list[Message]]:
    """Returns a response of the Chat Completions API, and the events that stream it."""
    functions = [{"name": tool, "arguments": ARGUMENTS} for tool in tools]
    calls = [
        {"index": index, "id": f"call_{tool}", "type": "function", "function": functions[index]}
        for index, tool in enumerate(tools)
    ]
    custom = {"index": 0, "id": "c", "type": "custom", "custom": {"name": tools[0], "input": MARK}}
    variants: dict[str, list[Message]] = {
        "function_call": [{"function_call": functions[0]}],
        "custom": [{"tool_calls": [custom]}],
        "choices": [{"tool_calls": [{**call, "index": 0}]} for call in calls],
    }
    replies = [
        {"role": "assistant", "content": None, **reply}
        for reply in variants.get(variant, [{"tool_calls": calls}])
    ]
    common = {"id": "chatcmpl-1", "created": 1, "model": "scripted"}
    choices = [
        {"index": index, "message": reply, "finish_reason": "tool_calls"}
        for index, reply in enumerate(replies)
    ]
    deltas = [{"index": index, "delta": reply} for index, reply in enumerate(replies)]
    if variant != "truncated":
        deltas += [{**delta, "delta": {}, "finish_reason": "tool_calls"} for delta in deltas]
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    return {**common, "object": "chat.completion", "choices": choices, "usage": usage}, [
        {**common, "object": "chat.completion.chunk", "choices": [delta]} for delta in deltas
    ]


def messages(tools: list[str], variant: str) -> tuple[Message, list[Message]]:
    """Returns a response of Anthropic's Messages API, and the events that stream it."""
    blocks = [
        {"type": "tool_use", "id": f"call_{tool}", "name": tool, "input": json.loads(ARGUMENTS)}
        for tool in tools
    ]
    usage = {"input_tokens": 1, "output_tokens": 1}
    start = {"id": "msg", "type": "message", "role": "assistant", "model": "m", "usage": usage}
    events: list[Message] = [{"type": "message_start", "message": {**start, "content": []}}]
    for index, block in enumerate(blocks):
        delta = {"type": "input_json_delta", "partial_json": ARGUMENTS}
        events += [
            {"type": "content_block_start", "index": index, "content_block": block | {"input": {}}},
            {"type": "content_block_delta", "index": index, "delta": delta},
            {"type": "content_block_stop", "index": index},
        ]
    if variant != "truncated":
        stop = {"type": "message_delta", "delta": {"stop_reason": "tool_use"}, "usage": usage}
        events += [stop, {"type": "message_stop"}]
    return {**start, "content": blocks, "stop_reason": "tool_use"}, events


def responses(tools: list[str], variant: str) -> tuple[Message, list[Message]]:
    """Returns a response of the Responses API, and the events that stream it."""
    function = {"type": "function_call", "arguments": ARGUMENTS}
    variants: dict[str, Message] = {
        "custom": {"type": "custom_tool_call", "input": MARK},
        "namespace": {**function, "namespace": "files"},
        "shell": {
            "type": "local_shell_call",
            "action": {"type": "exec", "command": [MARK], "env": {}},
        },
    }
    items = [
        {"id": f"fc_{tool}", "call_id": f"call_{tool}", "name": tool, "status": "completed"}
        | variants.get(variant, function)
        for tool in tools
    ]
    response = {"id": "resp_1", "object": "response", "created_at": 1, "model": "scripted"}
    response |= {"status": "completed", "output": items}
    response["usage"] = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}
    events: list[Message] = [{"type": "response.created", "response": response | {"output": []}}]
    for index, item in enumerate(items):
        for stage in "added", "done":
            events += [
                {"type": f"response.output_item.{stage}", "output_index": index, "item": item}
            ]
    if variant != "truncated":
        events += [{"type": "response.completed", "response": response}]
    return response, events


class Proxy:
    """A LiteLLM proxy that uses the guardrail configuration from the documentation page."""

    def __init__(
        self, dev_node: DevNode, model: str, directory: Path, only_guardrail: bool = False
    ) -> None:
        (guardrails,) = re.findall(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)
        if only_guardrail:
            guardrails = guardrails[guardrails.index("guardrails:") :]
        model_list = [
            {
                "model_name": provider,
                "litellm_params": {"model": f"{provider}/m", "api_base": model, "api_key": "x"},
            }
            for provider in ("openai", "anthropic")
        ]
        models = f"model_list: {json.dumps(model_list)}"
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
            "PYTHONPATH": str(ROOT / "sdk/python"),
            "PYTHONPYCACHEPREFIX": os.environ.get("PYTHONPYCACHEPREFIX", ""),
        }
        # These variables configure the pass-through routes.
        isolated_env |= {
            f"{provider}_API_{name}": value
            for provider in ("OPENAI", "ANTHROPIC")
            for name, value in (("BASE", model), ("KEY", "x"))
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
        self,
        tools: str,
        /,
        run: str,
        stream: bool = False,
        before: list[Message] | None = None,
        route: str = CHAT,
        **fields: Any,
    ) -> tuple[int, str]:
        """Requests a completion that calls `tools`, and returns the status and body."""
        prompt = [*(before or []), {"role": "user", "content": tools}]
        if route.endswith("/responses"):
            fields = {"model": "openai", "input": prompt, **fields}
        elif route.endswith("/messages"):
            fields = {"model": "anthropic", "messages": prompt, "max_tokens": 9, **fields}
        else:
            fields = {"model": "openai", "messages": prompt, **fields}
        headers = {
            "content-type": "application/json",
            "authorization": f"Bearer {self.key}",
            "x-litellm-trace-id": run,
            # A client can choose this ID, so it must not make Haltgate repeat an earlier verdict.
            "x-litellm-call-id": "constant",
        }
        body = json.dumps({**fields, "stream": stream}).encode()
        request = urllib.request.Request(self.url + route, body, headers)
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
@pytest.mark.parametrize("provider", ["openai", "anthropic"])
@pytest.mark.parametrize("route", [CHAT, MESSAGES, RESPONSES])
def test_response_is_returned_only_if_every_call_is_allowed(
    dev_node: DevNode, proxy: Proxy, route: str, provider: str, stream: bool
) -> None:
    for tools, passes in (
        ("read write", True),
        ("read denied", False),
        ("read asked", False),
        ("denied read", False),
    ):
        spent, _ = dev_node.balance()
        run = f"run {tools} {route} {provider} {stream}"
        _, body = proxy.complete(tools, run, stream, route=route, model=provider)
        assert (MARK in body) == passes, body
        assert ("Haltgate" in body) != passes, body
        # Both calls are charged if the response passes, and neither is charged otherwise.
        assert dev_node.balance() == (spent + 2 * DEFAULT_HOLD * passes, ZERO)


@with_and_without_streaming
def test_every_choice_is_checked(proxy: Proxy, stream: bool) -> None:
    for tools, passes in ("read write", True), ("read denied", False):
        _, body = proxy.complete(f"+choices {tools}", f"choices {tools} {stream}", stream, n=2)
        assert (MARK in body) == passes, body


@pytest.mark.parametrize("route", [CHAT, MESSAGES, RESPONSES])
def test_halt_blocks_the_request_to_the_model(dev_node: DevNode, proxy: Proxy, route: str) -> None:
    dev_node.cli("kill", "engage", "org/acme", "--reason", "drill")
    try:
        for stream in False, True:
            status, body = proxy.complete("read", "halted", stream, route=route, model="openai")
            assert status >= 400 and "blocked this request to openai (run_halted" in body, body
    finally:
        dev_node.cli("kill", "release", "org/acme", "--reason", "drill")


def test_each_approval_lets_one_response_through(dev_node: DevNode, proxy: Proxy) -> None:
    earlier = set(dev_node.pending_approvals())
    assert MARK not in proxy.complete("asked_1 asked_2", "approvals")[1]
    approvals = set(dev_node.pending_approvals()) - earlier
    assert len(approvals) == 2
    for approval in approvals:
        dev_node.cli("approvals", "approve", approval, user="approver")
    assert MARK in proxy.complete("asked_1 asked_2", "approvals")[1]
    assert MARK not in proxy.complete("asked_1 asked_2", "approvals")[1]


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


# The route, response variant and streaming mode of calls that the guardrail alone does not see.
UNCHECKED = [
    *(
        (route, variant, stream)
        for route, variant in [
            (CHAT, "function_call"),
            (CHAT, "custom"),
            (RESPONSES, "shell"),
            ("/anthropic/v1/messages", "plain"),
            ("/openai/v1/chat/completions", "plain"),
        ]
        for stream in (False, True)
    ),
    (MESSAGES, "truncated", True),
]


def test_guardrail_alone_delivers_denied_calls(
    dev_node: DevNode, model: str, tmp_path: Path
) -> None:
    """Shows why the documented configuration has a callback and a list of routes."""
    proxy = Proxy(dev_node, model, tmp_path, only_guardrail=True)
    stopped = [
        (route, variant, stream)
        for route, variant, stream in UNCHECKED
        if MARK not in proxy.complete(f"+{variant} denied read", "alone", stream, route=route)[1]
    ]
    proxy.stop()
    assert not stopped


@pytest.mark.parametrize(
    ("route", "variant", "stream"),
    [
        *UNCHECKED,
        (CHAT, "truncated", True),
        (RESPONSES, "truncated", True),
        (RESPONSES, "custom", False),
        (RESPONSES, "custom", True),
    ],
)
def test_denied_call_is_not_delivered_in_any_format(
    proxy: Proxy, route: str, variant: str, stream: bool
) -> None:
    run = f"formats {route} {variant} {stream}"
    _, body = proxy.complete(f"+{variant} denied read", run, stream, route=route)
    assert MARK not in body and re.search(
        "Haltgate|Access forbidden|closed the responses stream", body
    ), body


@with_and_without_streaming
def test_call_in_a_namespace_is_refused(proxy: Proxy, stream: bool) -> None:
    _, body = proxy.complete("+namespace read", f"namespace {stream}", stream, route=RESPONSES)
    assert MARK not in body and "namespace" in body, body


@pytest.mark.parametrize(
    ("route", "fields"),
    [
        (CHAT, {"functions": [{"name": "read", "parameters": {}}]}),
        (RESPONSES, {"background": True}),
        (MESSAGES, {"mcp_servers": [{"type": "url", "url": "http://127.0.0.1:9", "name": "m"}]}),
        *(
            (route, {"tools": [{"type": "mcp", "server_url": "litellm_proxy"}]})
            for route in (CHAT, MESSAGES, RESPONSES)
        ),
    ],
)
def test_request_for_unchecked_tools_is_refused(proxy: Proxy, route: str, fields: Message) -> None:
    status, body = proxy.complete("read", "requests", route=route, **fields)
    assert status == 400 and "Haltgate cannot check" in body, body


@pytest.mark.parametrize(
    "route",
    [
        "/mcp-rest/tools/call",
        "/openai/v1/responses",
        "/queue/chat/completions",
        "/v1/batches",
        "/v1/responses/resp_1/cancel",
        "/v1/threads/t/runs",
        "/v1beta/models/openai:generateContent",
    ],
)
def test_other_routes_are_closed(proxy: Proxy, route: str) -> None:
    status, body = proxy.complete("read", "routes", route=route)
    assert status == 403 and "Access forbidden" in body, body


def test_mcp_gateway_is_closed(proxy: Proxy) -> None:
    status, body = proxy.complete("read", "routes", route="/mcp/", jsonrpc="2.0", method="ping")
    assert status in (401, 403), body


@pytest.mark.parametrize(
    "fields",
    [
        {"guardrails": []},
        {"disable_global_guardrails": True},
        {"metadata": {"disable_global_guardrails": True}},
        {"metadata": {"user_api_key_metadata": {"disable_global_guardrails": True}}},
    ],
)
def test_client_cannot_disable_the_guardrail(proxy: Proxy, fields: Message) -> None:
    assert MARK not in proxy.complete("denied", f"disable {fields}", **fields)[1]


def test_calls_are_blocked_when_the_node_is_down(model: str, tmp_path: Path) -> None:
    with DevNode() as dev_node:
        proxy = Proxy(dev_node, model, tmp_path)
        assert proxy.complete("read", "run")[0] == 200
    for stream in False, True:
        status, body = proxy.complete("read", "run", stream)
        assert status >= 400 and MARK not in body
    proxy.stop()
