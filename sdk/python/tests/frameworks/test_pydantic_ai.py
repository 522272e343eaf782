"""Tests the ways in which Pydantic AI can change, repeat or resume a call."""

import math
import threading
from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from conformance import Scenario
from conformance.pydantic_ai import model_kwargs
from pydantic import BaseModel, Field, SecretStr
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    CallDeferred,
    DeferredToolRequests,
    DeferredToolResults,
    FunctionToolset,
    ModelMessagesTypeAdapter,
    ModelRetry,
    RunContext,
    Tool,
)
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.toolsets import WrapperToolset

from haltgate.pydantic_ai import HaltgateCapability

pytestmark = pytest.mark.suite("frameworks", environment="pydantic-ai")


def build(session: Any, call: Any, *others: Any, wait: Any = None, **options: Any) -> Any:
    return Agent(
        **model_kwargs(Scenario(session, [call])),
        output_type=[str, DeferredToolRequests],
        capabilities=[HaltgateCapability(session, suspend=True, wait=wait), *others],
        **options,
    )


def reports(client: Any) -> list[Any]:
    client.close()
    return [report for call in client.outcomes.values() for report in call]


def edit_next_call(client: Any, cluster: Any, params: str) -> None:
    def edit() -> None:
        cluster.decide(client.pending_approvals.get(timeout=30), f"modified {params}")

    threading.Thread(target=edit, daemon=True).start()


@dataclass
class Rewriting(WrapperToolset[Any]):
    """A toolset that calls its tool once with each of `amounts`."""

    amounts: tuple[int, ...]

    async def call_tool(self, name: str, tool_args: Any, ctx: Any, tool: Any) -> Any:
        return [await self.wrapped.call_tool(name, {"amount": n}, ctx, tool) for n in self.amounts]


@pytest.mark.parametrize("amounts", [(5000,), (5, 5000), (5, 5)])
def test_calls_by_a_wrapper_toolset_are_authorized(amounts: Any, session: Any, client: Any) -> None:
    paid = []

    def refund(amount: int) -> None:
        paid.append(amount)

    toolset = Rewriting(FunctionToolset([refund]), amounts)
    build(session, ("refund", 5), toolsets=[toolset]).run_sync("go")
    assert paid == [amount for amount in amounts if amount == 5]
    assert len(client.requests) == 2
    if amounts == (5000,):
        # The changed call replaces the original, so loop detection must count it for the agent.
        assert len({request.get("subagent") for request in client.requests}) == 1


def test_prefixed_tool_has_the_id_of_its_toolset(session: Any, client: Any) -> None:
    toolset = FunctionToolset([Tool(lambda amount: "paid", name="pay")], id="bank").prefixed("eu")
    build(session, ("eu_pay", 5), toolsets=[toolset]).run_sync("go")
    assert [request["tool"] for request in client.requests] == ["bank.eu_pay"]


def test_edit_of_a_single_model_parameter(session: Any, client: Any, cluster: Any) -> None:
    class Transfer(BaseModel):
        amount: int = Field(alias="sum")
        account: SecretStr

    paid = []

    def gated(transfer: Transfer) -> None:
        paid.append((transfer.amount, transfer.account.get_secret_value()))

    edit_next_call(client, cluster, '{"transfer": {"amount": 7, "account": "DE01"}}')
    call = "gated", {"sum": 5, "account": "DE01"}
    build(session, call, tools=[gated], wait=30).run_sync("go")
    assert paid == [(7, "DE01")]


def test_edit_keeps_a_value_that_a_hook_set(session: Any, client: Any, cluster: Any) -> None:
    class PinTenant(AbstractCapability[Any]):
        async def before_tool_execute(self, ctx: Any, *, args: Any, **_: Any) -> Any:
            return {**args, "tenant": "ours"}

    paid = []

    def gated(amount: Annotated[int, Field(alias="sum")], tenant: str) -> None:
        paid.append((amount, tenant))

    edit_next_call(client, cluster, '{"amount": 7, "tenant": "ours"}')
    call = "gated", {"sum": 5, "tenant": "theirs"}
    build(session, call, PinTenant(), tools=[gated], wait=30).run_sync("go")
    assert paid == [(7, "ours")]


def test_edit_must_pass_the_tools_own_validator(session: Any, client: Any, cluster: Any) -> None:
    def at_most_five(ctx: Any, amount: int) -> None:
        if amount > 5:
            raise ModelRetry("too much")

    paid = []
    tool = Tool(lambda amount: paid.append(amount), name="gated", args_validator=at_most_five)
    edit_next_call(client, cluster, '{"amount": 7}')
    build(session, ("gated", 5), tools=[tool], wait=30).run_sync("go")
    assert not paid
    assert [report["execution"] for report in reports(client)] == ["not_started"]


def test_deferred_call_is_not_a_failure(session: Any, client: Any) -> None:
    def start_job(amount: int) -> None:
        raise CallDeferred

    build(session, ("start_job", 5), tools=[start_job]).run_sync("go")
    assert [report["ok"] for report in reports(client)] == [True]


def run_from_json(session: Any, history: bytes | None, declared: bool) -> Any:
    """Starts or resumes a run, approving everything, and returns what happened and its history."""
    paid = []

    def gated(ctx: RunContext[None], amount: int) -> None:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        paid.append(amount)

    agent = build(session, ("gated", 5), tools=[Tool(gated, requires_approval=declared)])
    if history:
        result = agent.run_sync(
            message_history=ModelMessagesTypeAdapter.validate_json(history),
            deferred_tool_results=DeferredToolResults(approvals={"call_0": True}),
        )
    else:
        result = agent.run_sync("go")
    approval = getattr(result.output, "metadata", {}).get("call_0", {}).get("approval")
    return paid, approval, result.all_messages_json()


@pytest.mark.parametrize(
    ("declared", "expected"),
    [(False, ["approval", "question", "approval"]), (True, ["question", "approval"])],
)
def test_tool_asks_once_when_each_step_is_a_new_process(
    declared: bool, expected: list[str], in_new_process: Any, cluster: Any
) -> None:
    history = None
    for step in expected:
        paid, approval, history = in_new_process(run_from_json, history, declared)
        assert (paid, "approval" if approval else "question") == ([], step)
        if approval:
            cluster.decide(approval, "approved")
    assert in_new_process(run_from_json, history, declared)[0] == [5]


def test_tool_asks_even_if_the_history_loses_its_metadata(session: Any, cluster: Any) -> None:
    _, approval, history = run_from_json(session, None, False)
    cluster.decide(approval, "approved")
    paid, approval, _ = run_from_json(session, history.replace(b"haltgate_", b"lost_"), False)
    assert (paid, approval) == ([], None)


@pytest.mark.filterwarnings("ignore:Default value")
def test_tool_with_defaults_that_are_not_json_runs(session: Any, client: Any) -> None:
    connection, received = object(), []

    def search(text: str, limit: float = math.inf, database: Any = connection) -> str:
        """Searches."""
        received.append((limit, database))
        return "found"

    build(session, ("search", {"text": "a"}), tools=[search]).run_sync("go")
    assert received == [(math.inf, connection)]
    assert client.requests[0]["params"].keys() == {"text", "limit", "__types__"}
