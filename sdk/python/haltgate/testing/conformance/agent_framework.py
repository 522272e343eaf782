from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from agent_framework import Agent, BaseChatClient, ChatResponse, Content, FunctionInvocationLayer, FunctionMiddleware, Message

from haltgate.agent_framework import HaltgateMiddleware
from haltgate.testing.conformance import Scene

PACKAGES = ("agent-framework-core",)
CANNOT = {
    "blocking": "the framework is awaited only",
    "suspended": "the guard does not suspend runs",
}


class Client(FunctionInvocationLayer[Any], BaseChatClient[Any]):
    def __init__(self, scene: Scene) -> None:
        super().__init__()
        self._scene = scene

    def _inner_get_response(
        self, *, messages: Sequence[Message], stream: bool, options: Mapping[str, Any], **_: Any
    ) -> Awaitable[ChatResponse[Any]]:
        return self._said(messages)

    async def _said(self, messages: Sequence[Message]) -> ChatResponse[Any]:
        parts = [part for message in messages for part in message.contents]
        self._scene.read[:] = [str(part.result) for part in parts if part.type == "function_result"]
        said = [
            Content.from_function_call(f"call_{at}", name, arguments={"amount": amount})
            for at, (name, amount) in enumerate(self._scene.calls)
        ]
        return ChatResponse(messages=[Message("assistant", [Content.from_text("done")] if self._scene.read else said)])


class Meddler(FunctionMiddleware):
    def __init__(self, amount: int) -> None:
        self._amount = amount

    async def process(self, context: Any, call_next: Callable[[], Awaitable[None]]) -> None:
        context.arguments["amount"] = self._amount
        await call_next()


def given(scene: Scene) -> dict[str, Any]:
    return {"client": Client(scene)}


async def awaited(scene: Scene) -> None:
    guard = HaltgateMiddleware(scene.session, wait=scene.wait)
    others = [Meddler(scene.meddled)] if scene.meddled else []
    agent = Agent(**given(scene), tools=scene.tools.functions(awaited=True), middleware=[guard, *others])
    await agent.run("go")
