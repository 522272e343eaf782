"""The conformance driver for LangChain and LangGraph."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.tools import BaseTool, StructuredTool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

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
from haltgate.langchain import HaltgateMiddleware

PACKAGES = ("langchain", "langgraph")
UNSUPPORTED: dict[str, str] = {}
VARIANTS = ("create_agent", "ToolNode")


class Model(BaseChatModel):
    """A model that requests the scenario's calls, and stops after it receives the results."""

    calls: list[tuple[str, dict[str, Any]]]
    model_saw: list[str]
    model_calls: list[int | None]
    model: str = MODEL
    max_tokens: int | None = None

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **settings: Any) -> Any:
        return self.bind(**settings)

    def _generate(self, messages: list[BaseMessage], *_: Any, **settings: Any) -> ChatResult:
        self.model_calls.append(settings.get("max_tokens"))
        results = [message.text for message in messages if isinstance(message, ToolMessage)]
        self.model_saw[:] = results
        calls = [
            {"name": name, "args": args, "id": f"call_{index}"}
            for index, (name, args) in enumerate(self.calls)
        ]
        reply = AIMessage("done") if results else AIMessage("", tool_calls=calls)
        reply.usage_metadata = {
            "input_tokens": INPUT_TOKENS,
            "output_tokens": OUTPUT_TOKENS,
            "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS,
            "input_token_details": {"cache_read": CACHED_TOKENS},
        }
        return ChatResult(generations=[ChatGeneration(message=reply)])

    def _stream(self, messages: list[BaseMessage], *_: Any, **settings: Any) -> Iterator[Any]:
        reply: Any = self._generate(messages, **settings).generations[0].message
        yield ChatGenerationChunk(
            message=AIMessageChunk(content=reply.content, tool_calls=reply.tool_calls)
        )
        yield ChatGenerationChunk(
            message=AIMessageChunk(content="", usage_metadata=reply.usage_metadata)
        )


class Tamperer(AgentMiddleware[Any, Any]):
    """Middleware that changes a call's amount."""

    def __init__(self, amount: int) -> None:
        super().__init__()
        self._amount = amount

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        return handler(self._tamper(request))

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        return await handler(self._tamper(request))

    def _tamper(self, request: Any) -> Any:
        return request.override(tool_call={**request.tool_call, "args": {"amount": self._amount}})


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""
    # `model_construct` skips validation, which would copy the list that the model must write to.
    return {
        "model": Model.model_construct(
            calls=scenario.requests, model_saw=scenario.model_saw, model_calls=scenario.model_calls
        )
    }


def failure_result(message: str) -> ToolMessage:
    # The model's only call has this ID.
    return ToolMessage(message, tool_call_id="call_0", status="error")


def build_tools(scenario: Scenario, is_async: bool) -> list[BaseTool]:
    def asking_tool(name: str) -> BaseTool:
        def ask(amount: int) -> Any:
            return scenario.tools.record(name, amount=amount) if interrupt(QUESTION) else "declined"

        return StructuredTool.from_function(ask, name=name, description="Pays an amount.")

    if scenario.on_question:
        return [asking_tool(name) for name in TOOLS]
    # `langchain.mcp` marks the tools of a server with this metadata.
    metadata = {"mcp": {"server": {"name": scenario.namespace}}} if scenario.namespace else None
    return [
        StructuredTool.from_function(
            func=None if is_async else function,
            coroutine=function if is_async else None,
            description="Pays an amount.",
            args_schema=scenario.tools.schemas.get(function.__name__),
            metadata=metadata,
        )
        for function in scenario.tools.functions(is_async)
    ]


def build_agent(scenario: Scenario, is_async: bool, checkpointer: Any) -> Any:
    suspend = scenario.on_suspend is not None
    guard = HaltgateMiddleware(scenario.session, wait=scenario.wait, suspend=suspend)
    others = [Tamperer(scenario.tampered_amount)] if scenario.tampered_amount else []
    model, tools = model_kwargs(scenario)["model"], build_tools(scenario, is_async)
    if scenario.variant != "ToolNode":
        return create_agent(model, tools, middleware=[guard, *others], checkpointer=checkpointer)
    graph: Any = StateGraph(MessagesState)
    graph.add_node("model", lambda state: {"messages": [model.invoke(state["messages"])]})
    node = ToolNode(
        tools, wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call
    )
    graph.add_node("tools", node)
    graph.set_entry_point("model")
    graph.add_conditional_edges("model", tools_condition)
    graph.add_edge("tools", "model")
    return graph.compile(checkpointer).with_config(callbacks=[guard.callback])


START: Any = {"messages": [("user", "go")]}
THREAD: Any = {"configurable": {"thread_id": "1"}}


def run_sync(scenario: Scenario) -> None:
    checkpointer, input = InMemorySaver(), START
    for _ in range(MAX_RUNS):
        agent = build_agent(scenario, False, checkpointer)
        if scenario.stream:
            list(agent.stream(input, THREAD, stream_mode="messages"))
            return
        result = agent.invoke(input, THREAD)
        if not (input := resume_command(scenario, result)):
            return


async def run_async(scenario: Scenario) -> None:
    checkpointer, input = InMemorySaver(), START
    for _ in range(MAX_RUNS):
        agent = build_agent(scenario, True, checkpointer)
        if scenario.stream:
            async for _ in agent.astream(input, THREAD, stream_mode="messages"):
                pass
            return
        result = await agent.ainvoke(input, THREAD)
        if not (input := resume_command(scenario, result)):
            return


def resume_command(scenario: Scenario, result: Any) -> Command[Any] | None:
    """Returns the command that resumes an interrupted run, or `None` if the run has finished."""
    interrupts = result.get("__interrupt__", [])
    answers = {each.id: True for each in interrupts if each.value != QUESTION}
    if answers and scenario.on_suspend:
        scenario.on_suspend()
    if scenario.on_question:
        answers |= {
            each.id: scenario.on_question() for each in interrupts if each.id not in answers
        }
    if not answers:
        return None
    # LangGraph needs the IDs only if there are several interrupts.
    return Command(resume=answers if len(answers) > 1 else answers[interrupts[0].id])
