"""Runs unmodified libraries after `haltgate.init` until they reach its budget."""

from __future__ import annotations

import subprocess
from decimal import Decimal
from pathlib import Path

import pytest
from support.model_server import ModelRequest, ModelServer, Reply, ToolCall
from support.paths import BINARY, ROOT
from support.polling import until

from .test_programs import HERE, PROVIDERS, TIMEOUT, VARIABLES

pytestmark = pytest.mark.suite("programs")

PROGRAM = """
import runpy, sys, haltgate
haltgate.init(budget_usd=sys.argv.pop())
try:
    runpy.run_path(sys.argv.pop(1), run_name="__main__")
finally:
    print("", haltgate.current_session().state().budget_remaining)
"""
DSPY_FORMS = """
import asyncio, dspy, haltgate
from dspy._vendor.lm15.transports import StdlibAsyncTransport, StdlibTransport, TransportRequest
haltgate.init(budget_usd=1)
body = b'{"model": "gpt-4o", "messages": [], "stream": true}'
request = TransportRequest("POST", "https://api.openai.com/v1/chat/completions", body=body)
with StdlibTransport().stream(request) as response:
    assert b"[DONE]" in response.read()

async def main():
    async with StdlibAsyncTransport().stream(request) as response:
        assert b"[DONE]" in await response.read()
    assert await dspy.LM("openai/gpt-4o").acall("Hello.")

asyncio.run(main())
print(haltgate.current_session().state().budget_remaining)
"""
DSPY_TIMEOUT = """
import asyncio, pathlib, sys, haltgate
from dspy._vendor.lm15 import transports
from support.polling import until
haltgate.init(budget_usd=1)
url, body = "https://api.openai.com/v1/chat/completions", b'{"model": "gpt-4o", "messages": []}'

async def main():
    # On a busy machine, a request can time out before the proxy has sent it.
    seconds = 1
    while not pathlib.Path("received").exists():
        request = transports.TransportRequest("POST", url, body=body, read_timeout=seconds)
        try:
            await getattr(transports, sys.argv[1])().stream(request)
        except transports.ReadTimeout:
            seconds *= 2
    pathlib.Path("timed-out").touch()
    # The bill is far lower than the hold.
    state = haltgate.current_session().state
    await asyncio.to_thread(until, lambda: 0.99 < float(state().budget_remaining) < 1)

asyncio.run(main())
print(haltgate.current_session().state().budget_remaining)
"""


@pytest.mark.parametrize(
    ("library", "name"),
    [
        ("dspy", "openrouter"),
        ("dspy", "anthropic"),
        ("litellm", "groq"),
        ("litellm", "anthropic"),
        ("llm", "gemini"),
        ("llm", "openai"),
        ("minisweagent", "openai"),
        ("minisweagent", "anthropic"),
        ("smolagents", "gemini"),
        ("smolagents", "azure"),
        ("strands", "bedrock"),
        ("strands", "openai"),
    ],
)
def test_bill_is_close_to_the_budget_and_equals_the_charge(
    library: str, name: str, tmp_path: Path
) -> None:
    provider = PROVIDERS[name]

    def script(request: ModelRequest) -> Reply:
        text = f"<code>print({request.number})</code>"
        text = "<answer>1</answer>" if library == "dspy" else text
        stated = provider.prices if name == "openrouter" else None
        calls = [ToolCall("bash", {"command": f"echo {request.number}"})] if request.tools else []
        return Reply(text, calls, output_tokens=4_000, stated_prices=stated)

    arguments = [str(HERE / "libraries.py"), library, f"{name}/{provider.model}", provider.budget]
    with ModelServer(script, hosts=[provider.host]) as server:
        remaining = run_python([PROGRAM, *arguments], server, tmp_path)
    bill, budget = server.bill.cost(*provider.prices), Decimal(provider.budget)
    print(f"The bill is {bill / budget:.1%} of the budget.")
    assert budget * Decimal("0.9") <= bill <= budget
    assert remaining == budget - bill


def test_streams_and_async_calls_of_dspy_are_metered(tmp_path: Path) -> None:
    provider = PROVIDERS["openai"]
    with ModelServer(hosts=[provider.host]) as server:
        remaining = run_python([DSPY_FORMS], server, tmp_path)
    assert (len(server.requests), remaining) == (3, 1 - server.bill.cost(*provider.prices))


@pytest.mark.parametrize("transport", ["StdlibTransport", "StdlibAsyncTransport"])
def test_request_of_dspy_that_times_out_costs_its_bill(transport: str, tmp_path: Path) -> None:
    def script(request: ModelRequest) -> Reply:
        (tmp_path / "received").touch()
        until((tmp_path / "timed-out").exists)
        return Reply("Hello.")

    provider = PROVIDERS["openai"]
    with ModelServer(script, hosts=[provider.host]) as server:
        remaining = run_python([DSPY_TIMEOUT, transport], server, tmp_path)
    assert remaining == 1 - server.bill.cost(*provider.prices) < 1


def run_python(arguments: list[str], server: ModelServer, home: Path) -> Decimal:
    """Runs a program, and returns the remaining budget that it prints last."""
    own = {
        "HOME": str(home),
        "HALTGATE_BIN": str(BINARY),
        "PYTHONPATH": f"{ROOT}/sdk/python:{ROOT}/tests",
    }
    # mini-swe-agent would repeat the denied request for four minutes.
    own["MSWEA_MODEL_RETRY_STOP_AFTER_ATTEMPT"] = "2"
    result = subprocess.run(
        ["python", "-c", *arguments],
        env=VARIABLES | server.proxy_variables | own,
        cwd=home,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    print(result.stdout, result.stderr)
    return Decimal(result.stdout.split()[-1])
