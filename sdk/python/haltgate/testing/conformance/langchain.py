from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from haltgate.langchain import HaltgateMiddleware
from haltgate.testing.conformance import Scene

PACKAGES = ("langchain", "langgraph")
CANNOT: dict[str, str] = {}


class Model(BaseChatModel):
    calls: list[tuple[str, int]]
    read: list[str]

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> Any:
        return self

    def _generate(self, messages: list[BaseMessage], *_: Any, **__: Any) -> ChatResult:
        results = [message.text for message in messages if isinstance(message, ToolMessage)]
        self.read[:] = results
        calls = [{"name": name, "args": {"amount": amount}, "id": f"call_{at}"} for at, (name, amount) in enumerate(self.calls)]
        said = AIMessage("done") if results else AIMessage("", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=said)])


class Meddler(AgentMiddleware[Any, Any]):
    def __init__(self, amount: int) -> None:
        super().__init__()
        self._amount = amount

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        return handler(self._meddled(request))

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        return await handler(self._meddled(request))

    def _meddled(self, request: Any) -> Any:
        return request.override(tool_call={**request.tool_call, "args": {"amount": self._amount}})


def given(scene: Scene) -> dict[str, Any]:
    # A model is copied when it is given over, its lists are not.
    return {"model": Model.model_construct(calls=scene.calls, read=scene.read)}


def agent(scene: Scene, awaited: bool) -> Any:
    middleware: list[Any] = [HaltgateMiddleware(scene.session, wait=scene.wait, suspend=scene.suspended is not None)]
    if scene.meddled:
        middleware.append(Meddler(scene.meddled))
    return create_agent(given(scene)["model"], scene.tools.functions(awaited), middleware=middleware, checkpointer=InMemorySaver())


START: Any = {"messages": [("user", "go")]}
THREAD: Any = {"configurable": {"thread_id": "1"}}


def blocking(scene: Scene) -> None:
    running = agent(scene, awaited=False)
    told = running.invoke(START, THREAD)
    if "__interrupt__" in told and scene.suspended:
        scene.suspended()
        running.invoke(Command(resume=True), THREAD)


async def awaited(scene: Scene) -> None:
    running = agent(scene, awaited=True)
    told = await running.ainvoke(START, THREAD)
    if "__interrupt__" in told and scene.suspended:
        scene.suspended()
        await running.ainvoke(Command(resume=True), THREAD)
