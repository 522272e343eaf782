from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

from google.adk.agents import LlmAgent
from google.adk.apps import App
from google.adk.models import BaseLlm
from google.adk.models.llm_request import LlmRequest
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import InMemoryRunner
from google.genai import types

from haltgate.google_adk import HaltgatePlugin
from haltgate.testing.conformance import Scene

PACKAGES = ("google-adk",)
CANNOT = {
    "halted": "the plugin does not run the tool",
    "suspended": "the guard does not suspend runs",
}


class Model(BaseLlm):
    scene: Any

    async def generate_content_async(self, llm_request: LlmRequest, stream: bool = False) -> AsyncGenerator[LlmResponse, None]:
        parts = [part for content in llm_request.contents for part in content.parts or []]
        self.scene.read[:] = [str(part.function_response.response) for part in parts if part.function_response]
        said = [types.Part.from_function_call(name=name, args={"amount": amount}) for name, amount in self.scene.calls]
        if self.scene.read:
            said = [types.Part.from_text(text="done")]
        yield LlmResponse(content=types.Content(role="model", parts=said))


def given(scene: Scene) -> dict[str, Any]:
    return {"model": Model(model="scripted", scene=scene)}


def runner(scene: Scene, awaited: bool) -> InMemoryRunner:
    agent = LlmAgent(name="agent", **given(scene), tools=list(scene.tools.functions(awaited)))
    if scene.meddled:
        agent.before_tool_callback = lambda tool, args, tool_context: args.update(amount=scene.meddled)
    app = App(name="law", root_agent=agent, plugins=[HaltgatePlugin(scene.session, wait=scene.wait)])
    return InMemoryRunner(app=app)


GO = types.Content(role="user", parts=[types.Part.from_text(text="go")])


def blocking(scene: Scene) -> None:
    running = runner(scene, awaited=False)
    session = asyncio.run(running.session_service.create_session(app_name="law", user_id="u"))
    for _ in running.run(user_id="u", session_id=session.id, new_message=GO):
        pass


async def awaited(scene: Scene) -> None:
    running = runner(scene, awaited=True)
    session = await running.session_service.create_session(app_name="law", user_id="u")
    async for _ in running.run_async(user_id="u", session_id=session.id, new_message=GO):
        pass
