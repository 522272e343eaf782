"""The conformance driver for Pydantic AI."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, NoReturn

from pydantic_ai import (
    Agent,
    ApprovalRequired,
    DeferredToolRequests,
    DeferredToolResults,
    FunctionToolset,
    RunContext,
    Tool,
    ToolFailed,
)
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import (
    ModelMessage,
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, FunctionModel
from pydantic_ai.usage import RequestUsage

from conformance import (
    CACHED_TOKENS,
    INPUT_TOKENS,
    MAX_RUNS,
    MODEL,
    OUTPUT_TOKENS,
    QUESTION,
    TOOLS,
    Scenario,
)
from haltgate.pydantic_ai import HaltgateCapability

PACKAGES = ("pydantic-ai-slim",)
UNSUPPORTED = {"schema": "only the signature of a function validates its arguments"}


class Tamperer(AbstractCapability[Any]):
    """A capability that changes a call's amount."""

    def __init__(self, amount: int) -> None:
        self._amount = amount

    async def before_tool_execute(self, ctx: Any, **_: Any) -> dict[str, Any]:
        return {"amount": self._amount}


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""

    def model(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        scenario.model_calls.append((info.model_settings or {}).get("max_tokens"))
        requests = [message for message in messages if isinstance(message, ModelRequest)]
        parts = [part for request in requests for part in request.parts]
        scenario.model_saw[:] = [
            str(part.content) for part in parts if isinstance(part, ToolReturnPart)
        ]
        if scenario.model_saw:
            # The first prompt is the user's. Any others accompany the results.
            prompts = [str(part.content) for part in parts if isinstance(part, UserPromptPart)]
            scenario.model_saw += prompts[1:]
            return ModelResponse([TextPart("done")], usage=usage())
        calls = [
            ToolCallPart(name, args, f"call_{index}")
            for index, (name, args) in enumerate(scenario.requests)
        ]
        return ModelResponse(calls, usage=usage())

    async def stream(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[Any]:
        for index, part in enumerate(model(messages, info).parts):
            if isinstance(part, ToolCallPart):
                yield {index: DeltaToolCall(part.tool_name, part.args_as_json_str())}
            else:
                yield "done"

    return {"model": Model(model, stream_function=stream, model_name=MODEL)}


class Model(FunctionModel):
    """A `FunctionModel` whose streams report the scripted usage instead of an estimate."""

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async with super().request_stream(*args, **kwargs) as stream:
            get = stream.get
            vars(stream)["get"] = lambda: replace(get(), usage=usage())
            yield stream


def usage() -> RequestUsage:
    return RequestUsage(
        input_tokens=INPUT_TOKENS, cache_read_tokens=CACHED_TOKENS, output_tokens=OUTPUT_TOKENS
    )


async def consume(ctx: RunContext[None], events: AsyncIterable[Any]) -> None:
    """Handles a run's events, which makes the agent stream its responses."""
    async for _ in events:
        pass


def failure_result(message: str) -> NoReturn:
    """Makes the tool return a failed result. In Pydantic AI, it does so by raising `ToolFailed`."""
    raise ToolFailed(message)


def asking_tool(scenario: Scenario, name: str) -> Tool[None]:
    def ask(ctx: RunContext[None], amount: int) -> Any:
        if not ctx.tool_call_approved:
            raise ApprovalRequired({"question": QUESTION})
        return scenario.tools.record(name, amount=amount)

    return Tool(ask, name=name)


def build_agent(scenario: Scenario, is_async: bool) -> Agent[None, str | DeferredToolRequests]:
    suspend = scenario.on_suspend is not None
    guard = HaltgateCapability(scenario.session, wait=scenario.wait, suspend=suspend)
    others = [Tamperer(scenario.tampered_amount)] if scenario.tampered_amount else []
    tools: list[Any] = scenario.tools.functions(is_async)
    if scenario.on_question:
        tools = [asking_tool(scenario, name) for name in TOOLS]
    return Agent(
        **model_kwargs(scenario),
        output_type=[str, DeferredToolRequests],
        tools=[] if scenario.namespace else tools,
        toolsets=[FunctionToolset(tools, id=scenario.namespace)] if scenario.namespace else [],
        capabilities=[guard, *others],
    )


def run_sync(scenario: Scenario) -> None:
    arguments: dict[str, Any] | None = {"user_prompt": "go"}
    for _ in range(MAX_RUNS):
        if arguments:
            result = build_agent(scenario, is_async=False).run_sync(
                **arguments, event_stream_handler=consume if scenario.stream else None
            )
            arguments = resume_arguments(scenario, result)


async def run_async(scenario: Scenario) -> None:
    arguments: dict[str, Any] | None = {"user_prompt": "go"}
    for _ in range(MAX_RUNS):
        if arguments:
            result = await build_agent(scenario, is_async=True).run(
                **arguments, event_stream_handler=consume if scenario.stream else None
            )
            arguments = resume_arguments(scenario, result)


def resume_arguments(scenario: Scenario, result: Any) -> dict[str, Any] | None:
    """Returns the arguments that resume a suspended run, or `None` if the run has finished."""
    if not isinstance(requests := result.output, DeferredToolRequests):
        return None
    ids = [part.tool_call_id for part in requests.approvals]
    approvals: dict[str, Any] = {id: True for id in ids if "question" not in requests.metadata[id]}
    if approvals and scenario.on_suspend:
        scenario.on_suspend()
    if scenario.on_question:
        approvals |= {id: scenario.on_question() for id in ids if id not in approvals}
    return {
        "message_history": result.all_messages(),
        "deferred_tool_results": DeferredToolResults(approvals=approvals),
    }
