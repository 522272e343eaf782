"""Compares the tokens that Haltgate records with those that a real `llama-server` reports.

`make test SUITE=llama` installs the server and the model, and sets `LLAMA_SERVER` and
`LLAMA_MODEL`.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from decimal import Decimal
from typing import Any
from urllib.request import urlopen

import pytest
from support.cluster import DevNode
from support.polling import until
from support.proxy_process import ProxyProcess, issue_key, model_request

pytestmark = pytest.mark.suite("llama")

# With these prices, the groups of digits in a cost are the three token counts.
GUARD = """
[[prices.model_prices]]
model = "*"
price = { input_usd = 1000.0, cached_input_usd = 1.0, output_usd = 0.001 }
"""


@pytest.fixture(scope="module")
def proxy(dev_node: DevNode) -> Iterator[ProxyProcess]:
    if "LLAMA_SERVER" not in os.environ:
        pytest.fail("needs llama-server; run `make test SUITE=llama`")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    command = [
        os.environ["LLAMA_SERVER"],
        "--model",
        os.environ["LLAMA_MODEL"],
        "--port",
        str(port),
    ]
    server = subprocess.Popen([*command, "--parallel", "1", "--ctx-size", "2048", "--threads", "1"])

    def is_ready() -> bool:
        try:
            return bool(urlopen(f"{url}/health").read())
        except OSError:
            return False

    try:
        until(is_ready)
        dev_node.set_budget("org/acme", "unlimited")
        dev_node.put_guard(GUARD)
        with ProxyProcess(dev_node.url, dev_node.ca, url) as proxy:
            yield proxy
    finally:
        server.kill()
        server.wait()


def reported_tokens(api: str, body: str) -> tuple[int, int, int]:
    """Returns the uncached input, the cached input and the output that a response reports."""
    usage: dict[str, Any] = {}
    for line in body.splitlines():
        if (data := line.removeprefix("data: ")).startswith("{"):
            event = json.loads(data)
            usage |= (event.get("response") or event.get("message") or event).get("usage") or {}
    if api == "messages":
        return usage["input_tokens"], usage["cache_read_input_tokens"], usage["output_tokens"]
    input, output = ("prompt", "completion") if api == "chat" else ("input", "output")
    cached = usage[f"{input}_tokens_details"]["cached_tokens"]
    return usage[f"{input}_tokens"] - cached, cached, usage[f"{output}_tokens"]


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])
@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_recorded_tokens_equal_the_reported_usage(
    dev_node: DevNode, proxy: ProxyProcess, api: str, stream: bool
) -> None:
    name = f"{api}-{stream}"
    key, spent = issue_key(dev_node, name), Decimal()
    prompt = f"This is the test {name}. What is the capital of France?"
    path, request = model_request(api, stream, prompt=prompt, limit=16, model="smollm2")
    if stream and api == "chat":
        request["stream_options"] = {"include_usage": True}
    # The second request reads its prompt from the server's cache.
    for _ in range(2):
        status, body = proxy.send(key, path, request)
        assert status == 200, body
        uncached, cached, output = reported_tokens(api, body)
        total = dev_node.balance(f"org/acme/agent/{name}")[0]
        assert total - spent == Decimal(f"0.{uncached:03}{cached:03}{output:03}")
        spent = total
    assert cached > uncached
    assert output > 0
