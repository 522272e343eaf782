"""Compares the charge with the bill if a request of Claude Code is interrupted or fails."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from claude_agent_sdk import (
    AssistantMessage,
    ClaudeAgentOptions,
    ClaudeSDKClient,
    StreamEvent,
    SystemMessage,
)
from conformance.claude_agent import environment
from support.model_server import ModelServer, Reply, ToolCall
from support.polling import until

import haltgate
from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.claude_turn import Turn
from haltgate._models.call import _warnings, warn_once
from haltgate.claude_agent import guard

pytestmark = pytest.mark.suite("frameworks", environment="claude-agent")

TEXT = "word " * 240
MODEL = "claude-haiku-4-5"
INIT = {"type": "system", "subtype": "init", "model": MODEL}
REQUESTING = {"type": "system", "subtype": "status", "status": "requesting"}
RETRY = {"type": "system", "subtype": "api_retry", "retry_delay_ms": 3_600_000}
WITH_FALLBACK = {"CLAUDE_CODE_DISABLE_NONSTREAMING_FALLBACK": "0"}
RESULT = {"type": "result"}


@pytest.fixture(scope="module", autouse=True)
def _private_node() -> Iterator[None]:
    haltgate.init()
    yield
    haltgate.shutdown()


def new_client(
    server: ModelServer, home: Path, *tools: str, resumes: Any = False, **env: str
) -> ClaudeSDKClient:
    options = ClaudeAgentOptions(
        model=MODEL,
        tools=list(tools),
        setting_sources=[],
        include_partial_messages=True,
        cwd=home,
        continue_conversation=resumes,
        env={**environment(str(home), server.url), **env},
    )
    return ClaudeSDKClient(guard(options))


def spent(run: haltgate.Run, budget: str = "1") -> Decimal:
    assert not run._renewer._calls
    return Decimal(budget) - Decimal(run.state().budget_remaining or "NaN")


@pytest.mark.parametrize("events", [0, 170])
@pytest.mark.parametrize("ending", ["interrupt", "close", "disconnect", "error_event"])
def test_charge_follows_the_bill(ending: Any, events: int, tmp_path: Path) -> None:
    fault = "stall" if ending in ("interrupt", "close") else ending

    async def ask(client: ClaudeSDKClient) -> None:
        # A reset discards unread events, so the fault waits until most of them have arrived.
        gate = threading.Event()
        broken = Reply(TEXT, output_tokens=240, fault=fault, fault_after=events, gate=gate)
        first, received = len(server.requests) + 1, 0
        server.script = lambda request: broken if request.number == first else Reply("Done.")
        await client.query("Please write a long story about a ship.")
        async for message in client.receive_response():
            is_status = isinstance(message, SystemMessage) and message.subtype == "status"
            received += is_status or isinstance(message, StreamEvent)
            if received >= events - 10:
                gate.set()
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


async def ask_once(server: ModelServer, home: Path, **env: str) -> None:
    async with new_client(server, home, **env) as client:
        await client.query("Hello.")
        async for _ in client.receive_response():
            pass


def test_rejected_request_is_free(tmp_path: Path) -> None:
    with ModelServer(Reply(status=400)) as server, haltgate.run(budget_usd=1) as run:
        asyncio.run(ask_once(server, tmp_path))
        assert spent(run) == 0


@pytest.mark.parametrize("status", [408, 504, 524])
def test_timeout_status_is_charged(status: int, tmp_path: Path) -> None:
    with ModelServer(Reply(status=status)) as server, haltgate.run(budget_usd=1) as run:
        asyncio.run(ask_once(server, tmp_path, CLAUDE_CODE_MAX_RETRIES="1"))
        assert run.state().calls == len(server.requests) == 2
        assert spent(run) > 0


def test_first_request_is_charged_even_if_it_exceeds_the_budget(tmp_path: Path) -> None:
    with ModelServer(Reply(TEXT)) as server, haltgate.run(budget_usd="0.002") as run:
        with pytest.raises(haltgate.RunStopped):
            asyncio.run(ask_once(server, tmp_path))
        assert spent(run, "0.002") > 0


@pytest.mark.parametrize("connects", [True, False])
def test_failed_attempts_are_charged_if_they_connected(connects: bool, tmp_path: Path) -> None:
    with ModelServer(Reply(fault="disconnect", fault_after=0)) as server, haltgate.run() as run:
        env = {
            "ANTHROPIC_BASE_URL": server.url if connects else "http://127.0.0.1:2",
            "CLAUDE_CODE_MAX_RETRIES": "1",
        }
        asyncio.run(ask_once(server, tmp_path, **env))
        assert run.state().calls == server.bill.requests == (2 if connects else 0)


def test_failed_fallback_is_charged(tmp_path: Path) -> None:
    with ModelServer() as server, haltgate.run() as run:
        server.script = lambda request: Reply(
            TEXT, fault="disconnect", fault_after=170 if request.number == 1 else 0
        )
        asyncio.run(ask_once(server, tmp_path, CLAUDE_CODE_MAX_RETRIES="1", **WITH_FALLBACK))
        assert run.state().calls >= server.bill.requests > 1


def test_failed_stream_is_charged_if_its_fallback_is_rejected(tmp_path: Path) -> None:
    lost = Reply(fault="disconnect", fault_after=0)
    with ModelServer() as server, haltgate.run() as run:
        server.script = lambda request: lost if request.number <= 2 else Reply(status=400)
        asyncio.run(ask_once(server, tmp_path, CLAUDE_CODE_MAX_RETRIES="1", **WITH_FALLBACK))
        assert run.state().calls == server.bill.requests == 2


@pytest.mark.parametrize(("status", "env"), [(400, {}), (200, WITH_FALLBACK)])
def test_empty_first_stream_is_charged(status: int, env: dict[str, str], tmp_path: Path) -> None:
    empty = Reply(fault="error_event", fault_after=0)
    with ModelServer() as server, haltgate.run() as run:
        server.script = lambda request: (
            empty if request.number == 1 else Reply("Done.", status=status)
        )
        asyncio.run(ask_once(server, tmp_path, CLAUDE_CODE_MAX_RETRIES="1", **env))
        assert run.state().calls == server.bill.requests > 0
        assert bool(server.requests[1].body.get("stream")) == (not env)


@pytest.mark.parametrize("env", [{}, WITH_FALLBACK])
def test_rejection_causes_a_warning_if_it_can_hide_a_stream(
    env: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    with ModelServer(Reply(status=400)) as server, haltgate.run():
        asyncio.run(ask_once(server, tmp_path, **env))
    assert ("budgets may miss its cost" in caplog.text) == bool(env)


def test_internal_requests_are_charged_once(tmp_path: Path) -> None:
    async def ask(*prompts: str) -> None:
        async with new_client(server, tmp_path, resumes=bool(server.requests)) as client:
            for prompt in prompts:
                await client.query(prompt)
                async for _ in client.receive_response():
                    pass
                assert spent(run) == server.bill.cost("1", "5"), prompt

    with ModelServer(Reply(TEXT)) as server, haltgate.run(budget_usd=1) as run:
        asyncio.run(ask("Hello.", "Continue.", "/compact", "Continue."))
        asyncio.run(ask("/compact", "/clear", "Hello.", "Continue.", "/compact"))


@pytest.mark.parametrize("name", [f"us.anthropic.{MODEL}-20251001-v1:0", f"{MODEL}[1m]", "alias"])
def test_totals_under_another_name_are_not_charged_again(name: str) -> None:
    result = {**RESULT, "modelUsage": {name: {"inputTokens": 9000}}}
    with haltgate.run(budget_usd=1) as run:
        observe(new_turn(run), unstreamed("msg_1", input_tokens=9000), result)
        assert spent(run) == Decimal("0.009")


@pytest.mark.parametrize("has_result", [True, False])
def test_each_early_close_warns_about_missed_totals(
    has_result: bool, caplog: pytest.LogCaptureFixture
) -> None:
    _warnings.clear()
    with haltgate.run() as run:
        for turn in new_turn(run), new_turn(run):
            observe(turn, INIT, *[RESULT] * has_result)
            asyncio.run(turn.close())
    assert caplog.text.count("its token totals") == (0 if has_result else 2)


@pytest.mark.parametrize("denial", [None, Mock()])
def test_denied_internal_request_keeps_only_a_concurrent_denial(denial: Any) -> None:
    async def main() -> None:
        asyncio.get_running_loop().call_soon(setattr, turn, "denial", denial)
        await turn._charge_internal_requests({MODEL: {"inputTokens": 9000}})
        assert turn.denial is denial

    with haltgate.run(budget_usd=1, allowed_models=["other"]) as run:
        turn = new_turn(run)
        asyncio.run(main())
        assert spent(run) == Decimal("0.009")


def test_unknown_initial_totals_cause_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    warn_once.cache_clear()
    with haltgate.run(budget_usd=1) as run:
        observe(new_turn(run, resume="id"), {**RESULT, "modelUsage": {MODEL: {"inputTokens": 9}}})
        assert spent(run) == 0
    assert "did not report its token totals" in caplog.text


@pytest.mark.parametrize("is_proxy", [True, False])
def test_tags_reach_only_the_proxy(
    is_proxy: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    with ModelServer() as server, haltgate.run(tags={"customer": "c1"}):
        monkeypatch.setenv("HALTGATE_PROXY_URL", server.url if is_proxy else "http://127.0.0.1:2")
        env = {
            "ANTHROPIC_BASE_URL": f"{server.url}/",
            "ANTHROPIC_CUSTOM_HEADERS": "x-other: 1\nX-Haltgate-Tags: job=a",
        }
        asyncio.run(ask_once(server, tmp_path, **env))
    headers = server.requests[0].headers
    assert headers["x-haltgate-tags"] == ("job=a,customer=c1" if is_proxy else "job=a")
    assert headers["x-other"] == "1"
    assert ("session's tags" in caplog.text) != is_proxy


SUBAGENT_ENDINGS = {
    "completes": Reply(TEXT, output_tokens=240),
    "fails": Reply(fault="disconnect", fault_after=0),
    "rejected": Reply(status=400),
    "interrupt": Reply(fault="stall", fault_after=0),
    "disconnect": Reply(fault="stall", fault_after=0),
}


@pytest.mark.parametrize("ending", SUBAGENT_ENDINGS)
def test_charge_of_a_subagent_follows_the_bill(ending: str, tmp_path: Path) -> None:
    def script(request: Any) -> Reply:
        task = {"description": "Help", "prompt": "Help.", "run_in_background": False}
        calls = {1: ToolCall("Agent", task), 2: ToolCall("Glob", {"pattern": "a,b" * 300})}
        if call := calls.get(request.number):
            return Reply("I will use a tool.", tool_calls=[call])
        return Reply("Done.") if "Hello." in str(request.body) else SUBAGENT_ENDINGS[ending]

    async def main() -> None:
        client = new_client(server, tmp_path, "Agent", "Glob", CLAUDE_CODE_MAX_RETRIES="1")
        async with client:
            await client.query("Hello.")
            await asyncio.to_thread(until, lambda: len(server.requests) >= 3)
            if ending == "disconnect":
                return
            if ending == "interrupt":
                await client.interrupt()
            async for message in client.receive_response():
                if isinstance(message, AssistantMessage) and message.parent_tool_use_id:
                    assert "TextBlock" not in str(message)

    with ModelServer(script) as server, haltgate.run(budget_usd=1) as run:
        asyncio.run(main())
        assert 1 <= spent(run) / server.bill.cost("1", "5") <= 3
        # The two tools also count as calls, and so does output that no later request has carried.
        assert run.state().calls == server.bill.requests + 2 + (ending == "rejected")


def new_turn(run: haltgate.Run, **options: Any) -> Turn:
    query = Mock(spawn_task=lambda coroutine: coroutine.close())
    return Turn(Authorizer(run, None, None), ClaudeAgentOptions(**options), query)


def observe(turn: Turn, *messages: Any) -> None:
    for message in messages:
        asyncio.run(turn._observe(dict(message)))


def streamed(**usage: int) -> list[Any]:
    start = {"type": "message_start", "message": {"id": "msg_1", "model": MODEL, "usage": usage}}
    return [{"type": "stream_event", "event": each} for each in (start, {"type": "message_stop"})]


def unstreamed(id: str, **usage: int) -> Any:
    response = {"id": id, "model": MODEL, "usage": usage, "stop_reason": "end_turn"}
    return {"type": "assistant", "message": response}


def test_repeated_part_of_a_broken_response_is_not_charged_again() -> None:
    repeated = unstreamed("msg_cut_msg_1", input_tokens=1000)
    with haltgate.run() as run:
        observe(new_turn(run), *streamed(input_tokens=1000), repeated)
    assert run.state().calls == 1


def test_interrupt_during_the_retry_delay_is_free() -> None:
    with haltgate.run(budget_usd=1) as run:
        observe(new_turn(run), INIT, REQUESTING, {**RETRY, "error_status": 529}, RESULT)
        assert spent(run) == 0


def test_estimate_includes_the_preset_prompt_the_loaded_tools_and_the_cache() -> None:
    with haltgate.run() as run:
        turn = new_turn(run, system_prompt={"type": "preset", "preset": "claude_code"})
        observe(turn, {**INIT, "tools": ["tool"] * 100})
        assert 38_000 < turn._current_usage().input_tokens < 38_200
        observe(turn, *streamed(input_tokens=100, cache_read_input_tokens=5000))
        assert turn._current_usage().cache_write_tokens == 100


@pytest.mark.parametrize("cause", ["halt", "pause", "rule", "enclosing budget"])
def test_request_that_is_denied_after_it_was_sent_is_charged(cause: str) -> None:
    models = ["other"] if cause == "rule" else None
    with haltgate.run(budget_usd=1) as outer, haltgate.run(allowed_models=models) as run:
        if cause == "enclosing budget":
            with outer.call("buy", {}, estimate="0.999"):
                pass
        elif cause != "rule":
            assert run._approver
            options = f"session/{run.id}", f"--mode={cause}", "--reason=test"
            run._approver.node.command("kill", "engage", *options)
        turn = new_turn(run)
        observe(turn, unstreamed("msg_1", input_tokens=9000))
        assert turn.denial
        assert spent(run) == Decimal("0.009")
