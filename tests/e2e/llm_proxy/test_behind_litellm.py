"""Follows docs/integrations/litellm.md with the real LiteLLM proxy.

The commands and LiteLLM's configuration come from the guide. The simulated provider's bill shows
whether LiteLLM was stopped.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DevNode
from support.model_server import Bill, ModelServer, Reply, ToolCall
from support.paths import ROOT
from support.polling import until
from support.proxy_process import ProxyProcess, headers, read_rest

pytestmark = [
    pytest.mark.suite("frameworks", environment="litellm"),
    pytest.mark.parametrize("stream", [False, True], ids=["unstreamed", "streamed"]),
]

GUIDE = (ROOT / "docs/integrations/litellm.md").read_text()
AGENT, BUDGET = "org/acme/agent/litellm", Decimal(5)
# The list prices of a million input and output tokens of the guide's models.
PRICES = {"gpt": ("2.50", "10"), "claude": ("3", "15")}
OUTPUT_TOKENS = 16_000
ANSWER = Reply("Answered by the provider.", input_tokens=10, output_tokens=OUTPUT_TOKENS)


def command(start: str) -> list[str]:
    """Returns the arguments of the guide's only command that begins with `start`."""
    (line,) = re.findall(rf"^{start} .*", GUIDE, re.MULTILINE)
    return shlex.split(line)[1:]


class LiteLlm:
    """A LiteLLM proxy that has the guide's configuration and no provider key."""

    def __init__(self, directory: Path, proxy_url: str, haltgate_key: str) -> None:
        (config,) = re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL)
        documented_url = f"http://{command('haltgate proxy')[-1]}"
        (directory / "config.yaml").write_text(config.replace(documented_url, proxy_url))
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.key = f"sk-{secrets.token_hex(16)}"
        program = Path(sys.executable).with_name("litellm")
        options = ["--host=127.0.0.1", f"--port={self.port}", "--telemetry=False"]
        self.process = subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", program, *command("litellm"), *options],
            cwd=directory,
            env={
                "HALTGATE_API_KEY": haltgate_key,
                "HOME": str(directory),
                # LiteLLM would otherwise download its prices.
                "LITELLM_LOCAL_MODEL_COST_MAP": "True",
                "LITELLM_MASTER_KEY": self.key,
                "PATH": os.environ["PATH"],
                "PYTHONPYCACHEPREFIX": os.environ.get("PYTHONPYCACHEPREFIX", ""),
            },
        )

    def is_listening(self) -> bool:
        assert self.process.poll() is None, "LiteLLM exited during startup"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def open(self, model: str, stream: bool, **fields: Any) -> HTTPResponse:
        messages = [{"role": "user", "content": f"Task {secrets.token_hex(8)}"}]
        body = {"model": model, "stream": stream, "messages": messages, "max_tokens": OUTPUT_TOKENS}
        connection = HTTPConnection("127.0.0.1", self.port, timeout=120)
        connection.request(
            "POST", "/v1/chat/completions", json.dumps(body | fields), headers(self.key)
        )
        return connection.getresponse()

    def send(self, model: str, stream: bool, **fields: Any) -> tuple[int, str]:
        response = self.open(model, stream, **fields)
        return response.status, read_rest(response)


@pytest.fixture(scope="module")
def provider() -> Iterator[ModelServer]:
    with ModelServer() as provider:
        yield provider


@pytest.fixture(scope="module")
def litellm(
    dev_node: DevNode, provider: ModelServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LiteLlm]:
    # A development node has a budget of its own, but only that of the guide may stop LiteLLM.
    dev_node.set_budget("org/acme", "unlimited")
    key = dev_node.cli(*command("haltgate access api-key issue"))["key"]
    with ProxyProcess(dev_node.url, dev_node.ca, provider.url) as proxy:
        litellm = LiteLlm(tmp_path_factory.mktemp("litellm"), proxy.url, key)
        try:
            until(litellm.is_listening, timeout=1200)
            yield litellm
        finally:
            litellm.process.kill()
            litellm.process.wait()


@pytest.fixture(autouse=True)
def _new_budget_and_bill(dev_node: DevNode, provider: ModelServer) -> Iterator[None]:
    """Lets the tests share one LiteLLM process, which is slow to start."""
    provider.script, provider.bill = ANSWER, Bill()
    dev_node.cli(*command("haltgate budget set"))
    yield
    settled_spend(dev_node)
    dev_node.cli("budget", "delete", "org/acme/budget/litellm")


def settled_spend(node: DevNode) -> Decimal:
    until(lambda: not node.balance(AGENT)[1])
    return Decimal(node.cli(*command("haltgate budget show"))["spent"])


def spend_budget(litellm: LiteLlm, model: str, stream: bool) -> None:
    """Sends requests until the budget refuses one."""
    # This many answers would cost about twice the budget.
    for _ in range(60):
        status, body = litellm.send(model, stream)
        if status != 200:
            break
    assert status == 402 and "org/acme/budget/litellm" in body, body


def assert_stopped(litellm: LiteLlm, provider: ModelServer, stream: bool) -> None:
    """Checks that no request reaches the provider, even with more retries or a new session."""
    received = len(provider.requests)
    new_session = {"extra_headers": {"x-haltgate-session": secrets.token_hex(8)}}
    for model in PRICES:
        for fields in {}, {"num_retries": 5}, new_session:
            status, body = litellm.send(model, stream, **fields)
            assert status == 402 and "Haltgate" in body, body
    assert len(provider.requests) == received


@pytest.mark.parametrize("model", PRICES)
def test_litellm_stops_at_the_budget(
    litellm: LiteLlm, provider: ModelServer, dev_node: DevNode, model: str, stream: bool
) -> None:
    spend_budget(litellm, model, stream)
    assert_stopped(litellm, provider, stream)
    bill = provider.bill.cost(*PRICES[model])
    assert BUDGET * Decimal("0.99") < bill <= BUDGET
    assert settled_spend(dev_node) == bill


def test_retries_and_fallbacks_stop_at_the_budget(
    litellm: LiteLlm, provider: ModelServer, dev_node: DevNode, stream: bool
) -> None:
    failure = Reply("Overloaded.", status=503, headers={"retry-after": "0"})
    provider.script = lambda request: failure if request.api == "chat" else ANSWER
    earlier = len(provider.requests)
    assert litellm.send("gpt", stream)[0] == 200
    assert [request.api for request in provider.requests[earlier:]] == ["chat"] * 3 + ["messages"]

    # LiteLLM waits between its retries, so these requests run in parallel.
    with ThreadPoolExecutor(30) as pool:
        list(pool.map(lambda _: litellm.send("gpt", stream), range(30)))
    assert_stopped(litellm, provider, stream)
    bill = provider.bill.cost(*PRICES["claude"])
    assert BUDGET * Decimal("0.99") < bill <= BUDGET
    assert settled_spend(dev_node) == bill


def test_halt_cuts_open_requests_and_holds_until_it_is_released(
    litellm: LiteLlm, provider: ModelServer, dev_node: DevNode, stream: bool
) -> None:
    gate, earlier = threading.Event(), len(provider.requests)
    provider.script = Reply("Started and completed.", gate=gate)
    with ThreadPoolExecutor() as pool:
        open_request = pool.submit(litellm.send, "gpt", stream)
        provider.wait_until(lambda: len(provider.requests) > earlier)
        dev_node.cli(*command("haltgate kill engage"))
        try:
            _, body = open_request.result()
            assert "Haltgate" in body and "completed." not in body, body
            assert_stopped(litellm, provider, stream)
            assert len(provider.requests) == earlier + 1
        finally:
            gate.set()
            dev_node.cli(*command("haltgate kill release"))
    assert litellm.send("gpt", stream)[0] == 200


@pytest.mark.parametrize("model", PRICES)
def test_client_receives_only_allowed_tool_calls(
    litellm: LiteLlm, provider: ModelServer, dev_node: DevNode, model: str, stream: bool
) -> None:
    # The client never reports the tool's result, so a tool with a price would leave a hold.
    dev_node.put_guard("""
        prices.tool_prices = [{ tool = "search", cost_usd = 0 }]
        rules = [{ id = "no-payments", tools = ["pay"], effect = "deny" }]
    """)
    for tool, is_allowed in ("pay", False), ("search", True):
        provider.script = Reply(tool_calls=[ToolCall(tool)])
        status, body = litellm.send(model, stream)
        assert status == 200, body
        assert (f'"name":"{tool}"' in body) == is_allowed, body
