"""Tests that a request counts once if both an adapter and the HTTP layer see it."""

from __future__ import annotations

from typing import Any

import pytest
from agents import Agent, OpenAIResponsesModel, RunConfig, Runner
from conformance._ledger import charges
from openai import AsyncOpenAI
from support.model_server import ModelServer, Reply

from haltgate.openai_agents import guard

pytestmark = pytest.mark.suite("frameworks", environment="openai-agents")


@pytest.mark.parametrize("is_same_session", [True, False])
def test_request_is_charged_once(
    session: Any, client: Any, cluster: Any, is_same_session: bool
) -> None:
    wrapping = session if is_same_session else client.session()
    with ModelServer(lambda request: Reply("Done.", input_tokens=50)) as server:
        openai = wrapping.wrap(AsyncOpenAI(base_url=server.openai_url, api_key="k"))
        agent = guard(Agent("agent", model=OpenAIResponsesModel("gpt-4o", openai)), session)
        Runner.run_sync(agent, "go", run_config=RunConfig(tracing_disabled=True))
    assert [report["tokens_in"] for report in charges(wrapping, cluster)] == [50]
    assert is_same_session or not charges(session, cluster)


def test_each_retry_of_a_plain_client_is_charged(session: Any, cluster: Any) -> None:
    replies = iter([Reply("Done.", fault="disconnect"), Reply("Done.")])
    with ModelServer(lambda _: next(replies)) as server:
        model = OpenAIResponsesModel("gpt-4o", AsyncOpenAI(base_url=server.openai_url, api_key="k"))
        agent = guard(Agent("agent", model=model), session)
        Runner.run_sync(agent, "go", run_config=RunConfig(tracing_disabled=True))
    assert len(charges(session, cluster)) == server.bill.requests == 2
