"""Tests that the requests of Claude Code reach the proxy, and compares charges with the bill."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from claude_agent_sdk import (
    AssistantMessage,
    ClaudeAgentOptions,
    ClaudeSDKClient,
    StreamEvent,
    SystemMessage,
)
from conformance._ledger import charges, spent
from conformance.claude_agent import environment
from support.model_server import ModelServer, Reply, ToolCall
from support.polling import until

import haltgate
from haltgate._adapters import claude_process
from haltgate.claude_agent import guard

pytestmark = pytest.mark.suite("frameworks", environment="claude-agent")

TEXT = "word " * 240
MODEL = "claude-haiku-4-5"
WITH_FALLBACK = {"CLAUDE_CODE_DISABLE_NONSTREAMING_FALLBACK": "0"}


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
        setting_sources=["user"],
        include_partial_messages=True,
        cwd=home,
        continue_conversation=resumes,
        env={**environment(str(home), server.url), **env},
    )
    return ClaudeSDKClient(guard(options))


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
            for _ in range(1 if ending == "close" else 2):
                charge, bill = spent(run), server.bill.cost("1", "5")
                await ask(client)
                assert 1 <= (spent(run) - charge) / (server.bill.cost("1", "5") - bill) <= 3
            assert run.state().calls == server.bill.requests

    with ModelServer() as server:
        asyncio.run(main())


async def ask_once(server: ModelServer, home: Path, *tools: str, **env: str) -> None:
    async with new_client(server, home, *tools, **env) as client:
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


def test_first_request_is_not_sent_if_it_exceeds_the_budget(tmp_path: Path) -> None:
    with ModelServer(Reply(TEXT)) as server, haltgate.run(budget_usd="0.0002") as run:
        with pytest.raises(haltgate.RunStopped, match="budget"):
            asyncio.run(ask_once(server, tmp_path))
        assert (spent(run), server.requests) == (0, [])


@pytest.mark.parametrize("connects", [True, False])
def test_failed_attempts_are_charged_if_they_connected(connects: bool, tmp_path: Path) -> None:
    with ModelServer(Reply(fault="disconnect", fault_after=0)) as server, haltgate.run() as run:
        env = {
            "ANTHROPIC_BASE_URL": server.url if connects else "http://127.0.0.1:2",
            "CLAUDE_CODE_MAX_RETRIES": "1",
        }
        asyncio.run(ask_once(server, tmp_path, **env))
        assert len(charges(run)) == server.bill.requests == (2 if connects else 0)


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
        assert len(charges(run)) == server.bill.requests == 2


@pytest.mark.parametrize(("status", "env"), [(400, {}), (200, WITH_FALLBACK)])
def test_empty_first_stream_is_charged(status: int, env: dict[str, str], tmp_path: Path) -> None:
    empty = Reply(fault="error_event", fault_after=0)
    with ModelServer() as server, haltgate.run() as run:
        server.script = lambda request: (
            empty if request.number == 1 else Reply("Done.", status=status)
        )
        asyncio.run(ask_once(server, tmp_path, CLAUDE_CODE_MAX_RETRIES="1", **env))
        assert len(charges(run)) == server.bill.requests > 0
        assert bool(server.requests[1].body.get("stream")) == (not env)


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


def test_provider_gets_only_the_headers_of_the_user(tmp_path: Path) -> None:
    with ModelServer() as server, haltgate.run(tags={"customer": "c1"}):
        env = {"ANTHROPIC_BASE_URL": f"{server.url}/", "ANTHROPIC_CUSTOM_HEADERS": "x-other: 1"}
        asyncio.run(ask_once(server, tmp_path, **env))
    headers = server.requests[0].headers
    assert headers["x-other"] == "1"
    assert not [name for name in headers if "haltgate" in name]


def test_base_url_in_a_settings_file_is_used_and_metered(tmp_path: Path) -> None:
    with ModelServer() as server, haltgate.run() as run:
        settings = {"ANTHROPIC_BASE_URL": server.url, "ANTHROPIC_CUSTOM_HEADERS": "x-other: 1"}
        (tmp_path / "settings.json").write_text(json.dumps({"env": settings}))
        asyncio.run(ask_once(server, tmp_path, ANTHROPIC_BASE_URL="http://127.0.0.1:2"))
        assert spent(run) == server.bill.cost("1", "5") > 0


PROVIDERS = {
    "api.anthropic.com": {},
    "bedrock-runtime.us-west-2.amazonaws.com": {
        "CLAUDE_CODE_USE_BEDROCK": "1",
        "AWS_REGION": "us-west-2",
        "AWS_BEARER_TOKEN_BEDROCK": "k",
    },
    "aiplatform.googleapis.com": {
        "CLAUDE_CODE_USE_VERTEX": "1",
        "CLOUD_ML_REGION": "global",
        "ANTHROPIC_VERTEX_PROJECT_ID": "p",
        "CLAUDE_CODE_SKIP_VERTEX_AUTH": "1",
    },
    "acme.services.ai.azure.com": {
        "CLAUDE_CODE_USE_FOUNDRY": "1",
        "ANTHROPIC_FOUNDRY_RESOURCE": "acme",
        "ANTHROPIC_FOUNDRY_API_KEY": "k",
    },
}


@pytest.mark.parametrize("host", PROVIDERS)
def test_default_host_is_metered_through_the_proxy_of_the_user(host: str, tmp_path: Path) -> None:
    with ModelServer(hosts=[host]) as server, haltgate.run() as run:
        env = {**server.proxy_variables, **PROVIDERS[host], "https_proxy": server.url}
        asyncio.run(
            ask_once(server, tmp_path, ANTHROPIC_BASE_URL="", CLAUDE_CODE_MAX_RETRIES="0", **env)
        )
        # On Bedrock, Claude Code probes its models before it accepts settings.
        requests = [request for request in server.requests if request.max_output_tokens > 1]
        assert len(charges(run)) == len(requests) == 1


def test_process_that_would_bypass_the_proxy_is_refused(tmp_path: Path) -> None:
    with ModelServer() as server, pytest.raises(haltgate.Denied, match="not_metered"):
        asyncio.run(ask_once(server, tmp_path, CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST="1"))
    assert not server.requests


def test_reopened_session_is_charged(tmp_path: Path, client: Any, cluster: Any) -> None:
    async def main() -> None:
        options = ClaudeAgentOptions(
            model=MODEL, tools=[], env=environment(str(tmp_path), server.url)
        )
        async with ClaudeSDKClient(guard(options, session)) as claude:
            for _ in range(2):
                with session:
                    await claude.query("Hello.")
                    async for _ in claude.receive_response():
                        pass
                    counts[session.id] = len(charges(session, cluster))

    session = client.session("reopened")
    counts: dict[str, int] = {}
    with ModelServer() as server:
        asyncio.run(main())
    assert list(counts.values()) == [1, 1]


def test_halt_ends_a_running_request(tmp_path: Path) -> None:
    async def main() -> None:
        turn = asyncio.create_task(ask_once(server, tmp_path))
        await asyncio.to_thread(until, lambda: server.requests)
        run._approver.node.command("kill", "engage", f"session/{run.id}", "--reason=test")
        with pytest.raises(haltgate.RunStopped, match="run_halted"):
            await turn

    with ModelServer(Reply(TEXT, fault="stall", fault_after=50)) as server, haltgate.run() as run:
        asyncio.run(main())
    assert len(server.requests) == 1


def test_halt_without_a_status_is_a_stop() -> None:
    error = "API Error: Haltgate stopped this request (run_halted:session). It is engaged."
    assert isinstance(claude_process._denial(error), haltgate.RunStopped)


def test_denial_for_a_subagent_ends_the_turn(tmp_path: Path) -> None:
    task = {"description": "Help", "prompt": "Help.", "run_in_background": False, "model": "opus"}
    with ModelServer() as server, haltgate.run(allowed_models=[f"{MODEL}*"]):
        server.script = lambda request: Reply(
            "Yes.", [ToolCall("Agent", task)] * (request.number == 1)
        )
        with pytest.raises(haltgate.Denied, match="model_not_allowed"):
            asyncio.run(ask_once(server, tmp_path, "Agent"))
    assert len(server.requests) == 1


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
        # The two tools also count as calls.
        assert run.state().calls == len(server.requests) + 2
