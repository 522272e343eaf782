"""Tests `Session.wrap` with the providers' real SDKs, a scripted model server and a real node."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any

import anthropic
import openai
import pytest
from google import genai
from support.cluster import ZERO, DevNode
from support.model_server import ModelServer, Reply
from support.paths import ROOT
from support.polling import until

from haltgate import AsyncHaltgate, Denied, Haltgate, RunStopped, client, shutdown
from haltgate._transport.client_logic import Cluster

pytestmark = pytest.mark.suite("python", environment="providers")

GUIDE = ROOT / "docs/how-to/meter-model-calls.md"
MESSAGES: Any = [{"role": "user", "content": "Suggest a name."}]
# The list prices of this model are 3 USD for a million input tokens and 15 USD for output.
SONNET: Any = {"model": "claude-sonnet-4-5", "messages": MESSAGES, "max_tokens": 4000}


@pytest.fixture
def server() -> Iterator[ModelServer]:
    with ModelServer() as server:
        yield server


@pytest.fixture
def haltgate(dev_node: DevNode) -> Iterator[Haltgate]:
    dev_node.put_guard("")
    with Haltgate(dev_node.url, api_key=dev_node.api_key, ca=dev_node.ca, timeout=20) as haltgate:
        yield haltgate


def claude(server: ModelServer) -> anthropic.Anthropic:
    return anthropic.Anthropic(api_key="key", base_url=server.url)


def test_each_api_is_charged_its_list_price(
    dev_node: DevNode, haltgate: Haltgate, server: ModelServer
) -> None:
    def cost_of(send: Any) -> Decimal:
        before, _ = dev_node.balance()
        send()
        spent, held = dev_node.balance()
        assert held == ZERO
        return spent - before

    with haltgate.session() as session:
        gpt = session.wrap(openai.OpenAI(api_key="key", base_url=server.openai_url))
        gemini = session.wrap(genai.Client(api_key="key", http_options={"base_url": server.url}))
        server.script = Reply("A name.", (), 10_000, 1000, 4000, reasoning_tokens=600)
        chat = {"model": "gpt-5", "messages": MESSAGES, "stream": True}
        # 6,000 input tokens at 1.25 USD, 4,000 cache reads at 0.125 and 1,000 output tokens at 10.
        for send in (
            lambda: list(gpt.chat.completions.create(**chat)),
            lambda: gpt.responses.create(model="gpt-5", input="x"),
        ):
            assert cost_of(send) == Decimal("0.018")
        # The same tokens at 0.10, 0.025 and 0.40 USD.
        chunks = gemini.models.generate_content_stream(model="gemini-2.0-flash", contents="x")
        assert cost_of(lambda: list(chunks)) == Decimal("0.0011")
        server.script = Reply(input_tokens=10_000)
        embed = gpt.embeddings.create
        assert cost_of(lambda: embed(model="text-embedding-3-small", input="x")) == Decimal(
            "0.0002"
        )
        # The input is 3,000 tokens at 3 USD, 4,000 at 0.30, 2,000 at 3.75 and 1,000 at 6.
        server.script = Reply("A name.", (), 10_000, 1000, 4000, 3000, 1000)
        create = session.wrap(claude(server)).messages.create
        assert cost_of(lambda: list(create(**SONNET, stream=True))) == Decimal("0.0387")


def test_concurrent_loops_use_the_budget_and_do_not_exceed_it(
    dev_node: DevNode, server: ModelServer
) -> None:
    server.script = Reply("A very long name.", output_tokens=1500, chunk_delay=0.002)
    before, _ = dev_node.balance()

    async def loop(wrapped: anthropic.AsyncAnthropic) -> None:
        with pytest.raises(RunStopped, match="budget"):
            for _ in range(100):
                async with wrapped.messages.stream(**SONNET) as stream:
                    await stream.get_final_message()

    async def main() -> None:
        options: Any = {"api_key": dev_node.api_key, "ca": dev_node.ca, "timeout": 20}
        async with (
            AsyncHaltgate(dev_node.url, **options) as haltgate,
            haltgate.session(budget="0.50") as session,
            anthropic.AsyncAnthropic(api_key="key", base_url=server.url) as original,
        ):
            await asyncio.gather(*(loop(session.wrap(original)) for _ in range(16)))

    asyncio.run(main())
    bill = server.bill.cost("3", "15")
    assert Decimal("0.49") < bill <= Decimal("0.50")
    assert dev_node.balance() == (before + bill, ZERO)


def test_kill_switch_cuts_streams_and_refuses_requests(
    dev_node: DevNode, haltgate: Haltgate, server: ModelServer
) -> None:
    server.script = Reply("A name.", fault="stall")
    before, _ = dev_node.balance()
    with haltgate.session() as session, ThreadPoolExecutor(8) as pool:
        create = session.wrap(claude(server)).messages.create
        streams = [pool.submit(lambda: list(create(**SONNET, stream=True))) for _ in range(8)]
        server.wait_until(lambda: server.open_streams == 8)
        dev_node.cli("kill", "engage", "org/acme", "--reason", "drill")
        try:
            assert all(isinstance(stream.exception(30), RunStopped) for stream in streams)
            server.wait_until(lambda: server.open_streams == 0)
            with pytest.raises(RunStopped, match="run_halted:organization"):
                create(**SONNET)
            assert len(server.requests) == 8
            until(lambda: dev_node.balance()[1] == ZERO)
            assert server.bill.cost("3", "15") <= dev_node.balance()[0] - before < Decimal("0.05")
        finally:
            dev_node.cli("kill", "release", "org/acme", "--reason", "drill")
        server.script = "A name."
        assert list(create(**SONNET, stream=True))[-1].type == "message_stop"


def test_guard_limits_models_and_hosted_tools(
    dev_node: DevNode, haltgate: Haltgate, server: ModelServer
) -> None:
    dev_node.put_guard('allowed_models = ["claude-sonnet-*"]\nallowed_tools = ["read"]')
    with haltgate.session() as session:
        create = session.wrap(claude(server)).messages.create
        with pytest.raises(Denied, match="model_not_allowed"):
            create(**SONNET | {"model": "claude-opus-5"})
        with pytest.raises(Denied, match="tool_not_allowed"):
            create(**SONNET, tools=[{"type": "web_search_20250305", "name": "web_search"}])
        create(**SONNET, tools=[{"name": "write", "input_schema": {"type": "object"}}])
    assert len(server.requests) == 1


def test_hold_outlasts_its_lifetime_while_the_response_runs(
    dev_node: DevNode, haltgate: Haltgate, server: ModelServer
) -> None:
    dev_node.put_guard("calls.hold_ttl_seconds = 8")
    server.script = Reply("A name.", gate=(gate := threading.Event()))
    with haltgate.session() as session:
        stream = session.wrap(claude(server)).messages.create(**SONNET, stream=True)
        spent, held = dev_node.balance()
        # This later hold is not renewed, so its expiry shows that the first one's time has passed.
        assert session.ask("read", {}, estimate="0.001").allowed
        until(lambda: dev_node.balance()[0] > spent)
        assert dev_node.balance() == (spent + Decimal("0.001"), held)
        gate.set()
        list(stream)


def test_examples_of_the_guide_run(
    dev_node: DevNode,
    haltgate: Haltgate,
    server: ModelServer,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    server.script = Reply("Halcyon", output_tokens=9000)
    variables = {
        "HALTGATE_URL": dev_node.url,
        "HALTGATE_API_KEY": dev_node.api_key,
        "HALTGATE_CA": dev_node.ca,
        "OPENAI_BASE_URL": server.openai_url,
        "OPENAI_API_KEY": "key",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    # The default limit on the age of a verdict is too short for slow CI machines.
    monkeypatch.setattr(client, "Cluster", lambda endpoints, timeout: Cluster(endpoints, 20))
    bills = []
    for code in re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.DOTALL | re.MULTILINE):
        before = server.bill.cost("1.25", "10")
        try:
            exec(compile(code, GUIDE, "exec"), {"__name__": "__main__"})  # noqa: S102
        finally:
            shutdown()
        bills.append(server.bill.cost("1.25", "10") - before)
    assert "stopped: budget" in capsys.readouterr().out
    assert Decimal("0.48") < max(bills) <= Decimal("0.50")
