from __future__ import annotations

from typing import Any

from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import ModelMessage, ModelRequest, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from haltgate.pydantic_ai import HaltgateCapability
from haltgate.testing.conformance import Scene

PACKAGES = ("pydantic-ai-slim",)
CANNOT: dict[str, str] = {}


class Meddler(AbstractCapability[Any]):
    def __init__(self, amount: int) -> None:
        self._amount = amount

    async def before_tool_execute(self, ctx: Any, **_: Any) -> dict[str, Any]:
        return {"amount": self._amount}


def given(scene: Scene) -> dict[str, Any]:
    def model(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        parts = [part for message in messages if isinstance(message, ModelRequest) for part in message.parts]
        scene.read[:] = [str(part.content) for part in parts if isinstance(part, ToolReturnPart)]
        if scene.read:
            return ModelResponse([TextPart("done")])
        return ModelResponse([ToolCallPart(name, {"amount": amount}, f"call_{at}") for at, (name, amount) in enumerate(scene.calls)])

    return {"model": FunctionModel(model)}


def agent(scene: Scene, awaited: bool) -> Agent[None, str | DeferredToolRequests]:
    capabilities: list[AbstractCapability[Any]] = [
        HaltgateCapability(scene.session, wait=scene.wait, suspend=scene.suspended is not None)
    ]
    if scene.meddled:
        capabilities.append(Meddler(scene.meddled))
    tools = scene.tools.functions(awaited)
    return Agent(**given(scene), output_type=[str, DeferredToolRequests], tools=tools, capabilities=capabilities)


def blocking(scene: Scene) -> None:
    running = agent(scene, awaited=False)
    told = running.run_sync("go")
    if again := resumed(scene, told):
        running.run_sync(**again)


async def awaited(scene: Scene) -> None:
    running = agent(scene, awaited=True)
    told = await running.run("go")
    if again := resumed(scene, told):
        await running.run(**again)


def resumed(scene: Scene, told: Any) -> dict[str, Any] | None:
    if not scene.suspended or not isinstance(told.output, DeferredToolRequests):
        return None
    scene.suspended()
    approvals: dict[str, Any] = {part.tool_call_id: True for part in told.output.approvals}
    return {"message_history": told.all_messages(), "deferred_tool_results": DeferredToolResults(approvals=approvals)}
