"""Tests the ways in which the OpenAI Agents SDK can change, repeat or resume a call."""

import asyncio
import json
import math
from typing import Any

import pytest
from agents import Agent, FunctionTool, Runner, RunState, function_tool, handoff
from agents.realtime import RealtimeAgent
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from conformance._cluster import EDIT_NOTE
from conformance.openai_agents import NO_TRACING
from pydantic import BaseModel

from haltgate.openai_agents import guard

pytestmark = pytest.mark.suite("frameworks", environment="openai-agents")


def agent(name: str, *calls: tuple[str, Any], **options: Any) -> Agent[Any]:
    """Returns an agent whose model makes one of `calls` in each turn, and then stops."""
    steps = [[function_call(*call, call_id=f"{name}_{n}")] for n, call in enumerate(calls)]
    outputs = [*steps, [assistant_message("done")]]
    return Agent(name, model=ScriptedModel([ModelStep(output=each) for each in outputs]), **options)


def run(agent: Agent[Any], input: Any = "go") -> Any:
    return asyncio.run(Runner.run(agent, input, run_config=NO_TRACING))


def results(result: Any) -> list[str]:
    return [str(item.output) for item in result.new_items if item.type == "tool_call_output_item"]


def payment_tool(name: str, paid: list[Any], **options: Any) -> FunctionTool:
    def pay(amount: int = 5000) -> str:
        paid.append(amount)
        return "paid"

    return function_tool(pay, name_override=name, **options)


def test_handwritten_tool_receives_the_defaults_of_its_schema(session: Any, client: Any) -> None:
    received = []

    async def invoke(context: Any, input: str) -> None:
        received.append(json.loads(input))

    schema = {"type": "object", "properties": {"amount": {"type": "integer", "default": 7}}}
    tool = FunctionTool("pay", "Pays.", schema, invoke, strict_json_schema=False)
    run(guard(agent("a", ("pay", {"dry_run": True}), tools=[tool]), session))
    assert received == [request["params"] for request in client.requests] == [{"amount": 7}]


def test_invalid_arguments_get_no_verdict(session: Any, client: Any) -> None:
    paid: list[int] = []
    calls = ("pay", {"amount": "x"}), ("pay", "[1]"), ("pay", "{")
    result = run(guard(agent("a", *calls, tools=[payment_tool("pay", paid)]), session))
    assert (len(results(result)), paid, client.requests) == (3, [], [])


def test_denial_need_not_match_the_output_schema(session: Any) -> None:
    class Receipt(BaseModel):
        id: int

    @function_tool(output_type=Receipt)
    def banned(amount: int) -> Receipt:
        return Receipt(id=1)

    result = run(guard(agent("a", ("banned", {"amount": 5}), tools=[banned]), session))
    assert "policy:banned" in results(result)[0]


def test_conditional_approval_of_the_sdk_still_sees_defaults(session: Any) -> None:
    async def is_large(context: Any, params: Any, id: str) -> bool:
        return params.get("amount", 0) > 100

    paid: list[int] = []
    tool = payment_tool("pay", paid, needs_approval=is_large, strict_mode=False)
    result = run(guard(agent("a", ("pay", {}), ("pay", {"amount": 5}), tools=[tool]), session))
    assert result.interruptions and not paid


def test_other_agents_tool_cannot_use_an_approval(session: Any, client: Any, cluster: Any) -> None:
    paid: dict[str, list[int]] = {"staging": [], "production": []}

    def pay_in(name: str) -> None:
        tools = [payment_tool("gated", paid[name])]
        run(guard(agent(name, ("gated", {"amount": 5}), tools=tools), session))

    pay_in("staging")
    cluster.decide(client.pending_approvals.get_nowait(), "approved")
    pay_in("production")
    pay_in("staging")
    assert paid == {"staging": [5], "production": []}
    cluster.decide(client.pending_approvals.get_nowait(), "approved")
    pay_in("production")
    assert paid == {"staging": [5], "production": [5]}


def test_interrupted_agent_tool_needs_one_approval(session: Any, client: Any, cluster: Any) -> None:
    paid: list[int] = []
    tools = [payment_tool("pay", paid, needs_approval=True)]
    helper = guard(agent("helper", ("pay", {"amount": 5}), tools=tools), session)
    options = {"tools": [helper.as_tool("gated", "Pays.")]}
    call = "gated", {"input": "go"}
    run(guard(agent("parent", call, **options), session))
    cluster.decide(client.pending_approvals.get_nowait(), "approved")
    parent = guard(agent("parent", call, **options), session)
    result = run(parent)
    state = result.to_state()
    state.approve(*result.interruptions)
    run(parent, state)
    client.close()
    assert (paid, len(client.approvals), len(client.outcomes)) == ([5], 1, 2)


def test_handoff_target_is_guarded_after_the_state_is_restored(session: Any) -> None:
    paid: list[int] = []

    def parent(*calls: Any) -> Agent[Any]:
        tools = [payment_tool("banned", paid, needs_approval=True)]
        target = handoff(agent("payer", *calls, tools=tools))
        return guard(agent("parent", ("transfer_to_payer", {}), handoffs=[target]), session)

    saved = run(parent(("banned", {"amount": 5}))).to_state().to_string()
    restored = parent()
    state = asyncio.run(RunState.from_string(restored, saved))
    state.approve(*state.get_interruptions())
    assert "policy:banned" in "".join(results(run(restored, state))) and not paid


def test_realtime_agent_is_refused(session: Any) -> None:
    with pytest.raises(TypeError, match="cannot guard a RealtimeAgent"):
        guard(RealtimeAgent("voice"), session)


@pytest.mark.filterwarnings("ignore:Default value")
def test_tool_with_defaults_that_are_not_json_runs(session: Any, client: Any) -> None:
    connection, received = object(), []

    def search(text: str, limit: float = math.inf, database: Any = connection) -> str:
        """Searches."""
        received.append((limit, database))
        return "found"

    tools = [function_tool(search, strict_mode=False)]
    run(guard(agent("a", ("search", {"text": "a"}), tools=tools), session))
    assert received == [(math.inf, connection)]
    assert client.requests[0]["params"].keys() == {"text", "limit", "__types__"}


@pytest.mark.parametrize("value", [{"paid": True}, None, [{"type": "text", "text": "paid"}]])
def test_model_is_told_about_an_edit_of_a_call_with_a_structured_result(
    value: Any, session: Any, client: Any, cluster: Any
) -> None:
    @function_tool
    def gated(amount: int) -> Any:
        return value

    def pay() -> Any:
        return run(guard(agent("a", ("gated", {"amount": 5}), tools=[gated]), session))

    pay()
    cluster.decide(client.pending_approvals.get_nowait(), 'modified {"amount": 7}')
    result = pay()
    (item,) = (each for each in result.new_items if each.type == "tool_call_output_item")
    assert item.output is value
    sent = json.dumps(result.to_input_list())
    assert "amount is now 7" in sent and EDIT_NOTE in sent
