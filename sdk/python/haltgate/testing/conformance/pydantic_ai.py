"""The conformance driver for Pydantic AI."""

from __future__ import annotations

from typing import Any

from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import (
    ModelMessage,
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
)
from pydantic_ai.models.function import AgentInfo, FunctionModel

from haltgate.pydantic_ai import HaltgateCapability
from haltgate.testing.conformance import Scenario

PACKAGES = ("pydantic-ai-slim",)
UNSUPPORTED: dict[str, str] = {}


class Tamperer(AbstractCapability[Any]):
    """A capability that changes a call's amount."""

    def __init__(self, amount: int) -> None:
        self._amount = amount

    async def before_tool_execute(self, ctx: Any, **_: Any) -> dict[str, Any]:
        return {"amount": self._amount}


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""

    def model(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        requests = [message for message in messages if isinstance(message, ModelRequest)]
        parts = [part for request in requests for part in request.parts]
        scenario.model_saw[:] = [
            str(part.content) for part in parts if isinstance(part, ToolReturnPart)
        ]
        if scenario.model_saw:
            return ModelResponse([TextPart("done")])
        calls = [
            ToolCallPart(name, {"amount": amount}, f"call_{index}")
            for index, (name, amount) in enumerate(scenario.calls)
        ]
        return ModelResponse(calls)

    return {"model": FunctionModel(model)}


def build_agent(scenario: Scenario, is_async: bool) -> Agent[None, str | DeferredToolRequests]:
    suspend = scenario.on_suspend is not None
    guard = HaltgateCapability(scenario.session, wait=scenario.wait, suspend=suspend)
    others = [Tamperer(scenario.tampered_amount)] if scenario.tampered_amount else []
    return Agent(
        **model_kwargs(scenario),
        output_type=[str, DeferredToolRequests],
        tools=scenario.tools.functions(is_async),
        capabilities=[guard, *others],
    )


def run_sync(scenario: Scenario) -> None:
    agent = build_agent(scenario, is_async=False)
    result = agent.run_sync("go")
    if arguments := resume_arguments(scenario, result):
        agent.run_sync(**arguments)


async def run_async(scenario: Scenario) -> None:
    agent = build_agent(scenario, is_async=True)
    result = await agent.run("go")
    if arguments := resume_arguments(scenario, result):
        await agent.run(**arguments)


def resume_arguments(scenario: Scenario, result: Any) -> dict[str, Any] | None:
    """Returns the arguments that resume a suspended run, or `None` if the run has finished."""
    if not scenario.on_suspend or not isinstance(result.output, DeferredToolRequests):
        return None
    scenario.on_suspend()
    approvals: dict[str, Any] = {part.tool_call_id: True for part in result.output.approvals}
    return {
        "message_history": result.all_messages(),
        "deferred_tool_results": DeferredToolResults(approvals=approvals),
    }
