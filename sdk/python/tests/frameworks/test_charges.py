"""Compares what each adapter charges with the bill of the model server, however a stream ends.

Each adapter has a function that asks a model through the provider's real client, and yields the
parts of the response.
"""

from __future__ import annotations

import asyncio
import gc
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from conformance._ledger import charges
from support.model_server import ModelServer, Reply
from support.polling import until

import haltgate

os.environ |= {"CREWAI_DISABLE_TELEMETRY": "true", "CREWAI_TRACING_ENABLED": "false"}
GPT, CLAUDE, GEMINI = "gpt-4o", "claude-haiku-4-5", "gemini-2.0-flash"
PRICES = {GPT: ("2.50", "10"), CLAUDE: ("1", "5"), GEMINI: ("0.10", "0.40")}
PROMPT = "Please write a long story about a ship."
REPLY = Reply("word " * 240, output_tokens=240)
# The stream is left, or fails, when this many parts have been read.
READ = 150
ENDINGS = {
    "completes": REPLY,
    "fails": replace(REPLY, fault="disconnect", fault_after=READ + 20),
    "aborted": replace(REPLY, fault="stall", fault_after=READ + 20),
    "abandoned": REPLY,
}
Parts = AsyncIterator[Any]


def openai_client(server: ModelServer) -> Any:
    import openai

    return openai.AsyncOpenAI(base_url=server.openai_url, api_key="k")


def chat_model(server: ModelServer) -> Any:
    from langchain_openai import ChatOpenAI

    # In Python 3.11, the timeout for each chunk can lose a cancellation.
    options = {"stream_usage": True, "stream_chunk_timeout": None}
    return ChatOpenAI(model=GPT, base_url=server.openai_url, api_key="k", **options)


def langchain_middleware(session: Any, server: ModelServer) -> Parts:
    from langchain.agents import create_agent

    from haltgate.langchain import HaltgateMiddleware

    agent = create_agent(chat_model(server), middleware=[HaltgateMiddleware(session)])
    return agent.astream({"messages": PROMPT}, stream_mode="messages")


def langchain_callback(session: Any, server: ModelServer) -> Parts:
    from haltgate.langchain import HaltgateMiddleware

    return chat_model(server).astream(PROMPT, {"callbacks": [HaltgateMiddleware(session).callback]})


def openai_agents(session: Any, server: ModelServer) -> Parts:
    from agents import Agent, OpenAIResponsesModel, RunConfig, Runner

    from haltgate.openai_agents import guard

    agent = guard(Agent("agent", model=OpenAIResponsesModel(GPT, openai_client(server))), session)
    config = RunConfig(tracing_disabled=True)
    return Runner.run_streamed(agent, PROMPT, run_config=config).stream_events()


async def pydantic_ai(session: Any, server: ModelServer) -> Parts:
    from pydantic_ai import Agent
    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.providers.anthropic import AnthropicProvider

    from haltgate.pydantic_ai import HaltgateCapability

    model = AnthropicModel(CLAUDE, provider=AnthropicProvider(base_url=server.url, api_key="k"))
    agent = Agent(model, capabilities=[HaltgateCapability(session)])
    async with agent.run_stream_events(PROMPT) as events:
        async for event in events:
            yield event


async def crewai(session: Any, server: ModelServer) -> Parts:
    from crewai import LLM, Agent, Crew, Task

    from haltgate.crewai import guard

    llm = LLM(GPT, base_url=server.openai_url, api_key="k")
    agent = Agent(role="a", goal="b", backstory="c", llm=llm)
    task = Task(description=PROMPT, expected_output="A story.", agent=agent)
    with guard(session):
        async for chunk in await Crew(agents=[agent], tasks=[task], stream=True).akickoff():
            yield chunk


def google_adk(session: Any, server: ModelServer) -> Parts:
    from google.adk import Agent
    from google.adk.agents.run_config import RunConfig, StreamingMode
    from google.adk.apps import App
    from google.adk.models import Gemini
    from google.adk.runners import InMemoryRunner
    from google.genai.types import UserContent

    from haltgate.google_adk import HaltgatePlugin

    os.environ["GOOGLE_API_KEY"] = "k"
    agent = Agent(name="agent", model=Gemini(model=GEMINI, base_url=server.url))
    runner = InMemoryRunner(app=App(name="a", root_agent=agent, plugins=[HaltgatePlugin(session)]))
    runner.auto_create_session = True
    message, config = UserContent(PROMPT), RunConfig(streaming_mode=StreamingMode.SSE)
    return runner.run_async(user_id="u", session_id="s", new_message=message, run_config=config)


def agent_framework(session: Any, server: ModelServer) -> Parts:
    from agent_framework import Agent
    from agent_framework_openai import OpenAIChatClient

    from haltgate.agent_framework import HaltgateMiddleware

    client = OpenAIChatClient(model=GPT, async_client=openai_client(server))
    return Agent(client, middleware=[HaltgateMiddleware(session)]).run(PROMPT, stream=True)


def claude_agent(session: Any, server: ModelServer) -> Parts:
    from claude_agent_sdk import ClaudeAgentOptions, query
    from conformance.claude_agent import environment

    from haltgate.claude_agent import guard

    env = environment(os.getcwd(), server.url)
    options = ClaudeAgentOptions(
        model=CLAUDE, tools=[], setting_sources=[], include_partial_messages=True, env=env
    )
    return query(prompt=PROMPT, options=guard(options, session))


ADAPTERS = {
    langchain_middleware: pytest.mark.suite("frameworks", environment="langchain"),
    langchain_callback: pytest.mark.suite("frameworks", environment="langchain"),
    openai_agents: pytest.mark.suite("frameworks", environment="openai-agents"),
    pydantic_ai: pytest.mark.suite("frameworks", environment="pydantic-ai"),
    crewai: pytest.mark.suite("frameworks", environment="crewai"),
    google_adk: pytest.mark.suite("frameworks", environment="google-adk"),
    agent_framework: pytest.mark.suite("frameworks", environment="agent-framework"),
    claude_agent: pytest.mark.suite("frameworks", environment="claude-agent"),
}


@pytest.fixture(params=["init", "session", "session_and_init"])
def session(request: Any, client: Any, monkeypatch: Any, tmp_path: Any) -> Iterator[Any]:
    """Provides the adapter's own session, if it has one. The budget is 1 USD."""
    monkeypatch.chdir(tmp_path)
    if "init" in request.param:
        haltgate.init(budget_usd=1)
    with client.session(budget="1") as session:
        yield None if request.param == "init" else session
    haltgate.shutdown()


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("ask", [pytest.param(ask, marks=mark) for ask, mark in ADAPTERS.items()])
def test_charge_follows_the_bill(ask: Any, ending: str, session: Any, cluster: Any) -> None:
    charged = session or haltgate.current_session()
    first = (
        replace(ENDINGS[ending], gate=threading.Event()) if ending == "fails" else ENDINGS[ending]
    )
    if ask in (crewai, google_adk) and ending == "aborted":
        # CrewAI reads the response on a thread, which a cancellation does not stop. Gemini bills
        # the whole response, so the proxy reads it to the end.
        first = REPLY

    async def read() -> None:
        count = 0
        async for _ in ask(session, server):
            count += 1
            if count == READ and first.gate:
                first.gate.set()
            if count == READ and ending == "aborted":
                asyncio.current_task().cancel()
            if count == READ and ending == "abandoned":
                return

    def is_settled(loop: asyncio.AbstractEventLoop) -> bool:
        asyncio.run_coroutine_threadsafe(collect_garbage(), loop).result()
        return not server.open_streams

    async def main() -> None:
        with suppress(Exception if ending == "fails" else asyncio.CancelledError):
            await asyncio.wait_for(asyncio.create_task(read()), 90)
        # Neither the event loop nor the session ends, as in a server.
        await asyncio.to_thread(until, partial(is_settled, asyncio.get_running_loop()))
        await asyncio.to_thread(charges, charged, cluster)

    # Some frameworks repeat a request that has failed.
    with ModelServer(lambda request: first if request.number == 1 else REPLY) as server:
        asyncio.run(main())
    reports = charges(charged, cluster)
    bill = server.bill.cost(*PRICES[server.requests[0].model])
    ratio = sum(report["cost"] for report in reports) / bill
    is_estimate = ending != "completes" and any("usage_estimated" in each for each in reports)
    assert len(reports) == server.bill.requests
    assert 1 <= ratio <= (3 if is_estimate else 1)


@pytest.mark.suite("frameworks", environment="langchain")
@pytest.mark.parametrize("is_async", [False, True])
def test_batch_is_charged_once(is_async: bool, session: Any, cluster: Any) -> None:
    from langchain_core.messages import HumanMessage

    from haltgate.langchain import HaltgateMiddleware

    batch, callbacks = [[HumanMessage(PROMPT)]] * 3, [HaltgateMiddleware(session).callback]
    with ModelServer(lambda _: REPLY) as server:
        if is_async:
            asyncio.run(chat_model(server).agenerate(batch, callbacks=callbacks))
        else:
            chat_model(server).generate(batch, callbacks=callbacks)
    assert len(charges(session or haltgate.current_session(), cluster)) == 3


async def collect_garbage() -> None:
    gc.collect()
