"""Compares the charge with the bill if a request of Claude Code is interrupted or fails."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from claude_agent_sdk import ClaudeAgentOptions, ClaudeSDKClient, StreamEvent, SystemMessage
from support.model_server import ModelServer, Reply
from support.polling import until

import haltgate
from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.claude_turn import Turn
from haltgate.claude_agent import guard
from haltgate.testing.conformance.claude_agent import environment

pytestmark = pytest.mark.suite("frameworks", environment="claude-agent")

TEXT = "word " * 240


@pytest.fixture(scope="module", autouse=True)
def _private_node() -> Iterator[None]:
    haltgate.init()
    yield
    haltgate.shutdown()


def new_client(server: ModelServer, home: Path) -> ClaudeSDKClient:
    options = ClaudeAgentOptions(
        model="claude-haiku-4-5",
        tools=[],
        setting_sources=[],
        include_partial_messages=True,
        cwd=home,
        env=environment(str(home), server.url),
    )
    return ClaudeSDKClient(guard(options))


def spent(run: haltgate.Run, budget: str = "1") -> Decimal:
    assert not run._renewer._calls
    return Decimal(budget) - Decimal(run.state().budget_remaining or "NaN")


@pytest.mark.parametrize("events", [0, 170])
@pytest.mark.parametrize("ending", ["interrupt", "close", "disconnect", "error_event"])
def test_charge_follows_the_bill(ending: Any, events: int, tmp_path: Path) -> None:
    fault = "stall" if ending in ("interrupt", "close") else ending
    broken = Reply(TEXT, output_tokens=240, fault=fault, fault_after=events)

    async def ask(client: ClaudeSDKClient) -> None:
        first, received = len(server.requests) + 1, 0
        server.script = lambda request: broken if request.number == first else Reply("Done.")
        await client.query("Please write a long story about a ship.")
        async for message in client.receive_response():
            is_status = isinstance(message, SystemMessage) and message.subtype == "status"
            received += is_status or isinstance(message, StreamEvent)
            if fault == "stall" and received == max(1, events - 10):
                await asyncio.to_thread(until, lambda: server.bill.requests == first)
                if ending == "close":
                    return await client.disconnect()
                await client.interrupt()
                received += 1

    async def main() -> None:
        async with haltgate.run(budget_usd=1) as run, new_client(server, tmp_path) as client:
            # Only the first request of a process has no hold.
            for _ in range(1 if ending == "close" else 2):
                charge, bill = spent(run), server.bill.cost("1", "5")
                await ask(client)
                assert 1 <= (spent(run) - charge) / (server.bill.cost("1", "5") - bill) <= 3
            assert run.state().calls == server.bill.requests

    with ModelServer() as server:
        asyncio.run(main())


async def ask_once(server: ModelServer, home: Path) -> None:
    async with new_client(server, home) as client:
        await client.query("Hello.")
        async for _ in client.receive_response():
            pass


def test_rejected_request_is_free(tmp_path: Path) -> None:
    with ModelServer(Reply(status=400)) as server, haltgate.run(budget_usd=1) as run:
        asyncio.run(ask_once(server, tmp_path))
        assert spent(run) == 0


def test_first_request_is_charged_even_if_it_exceeds_the_budget(tmp_path: Path) -> None:
    with ModelServer(Reply(TEXT)) as server, haltgate.run(budget_usd="0.002") as run:
        with pytest.raises(haltgate.RunStopped):
            asyncio.run(ask_once(server, tmp_path))
        assert spent(run, "0.002") > 0


def test_repeated_part_of_a_broken_response_is_not_charged_again() -> None:
    response = {"id": "msg_1", "model": "claude-haiku-4-5", "usage": {"input_tokens": 1000}}
    messages: list[Any] = [
        {"type": "stream_event", "event": {"type": "message_start", "message": response}},
        {"type": "stream_event", "event": {"type": "message_stop"}},
        {"type": "assistant", "message": {**response, "id": "msg_cut_msg_1"}},
    ]
    with haltgate.run() as run:
        turn = Turn(Authorizer(run, None, None), ClaudeAgentOptions(), Mock())
        for message in messages:
            asyncio.run(turn._observe(message))
    assert run.state().calls == 1
