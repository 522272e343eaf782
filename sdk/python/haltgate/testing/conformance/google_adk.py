"""The conformance driver for the Google Agent Development Kit."""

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
from haltgate.testing.conformance import Scenario

PACKAGES = ("google-adk",)
UNSUPPORTED = {
    "cancel on halt": "ADK runs the tool, not the plugin",
    "suspend": "the adapter does not suspend runs",
}


class Model(BaseLlm):
    """A model that requests the scenario's calls, and stops after it receives the results."""

    scenario: Any

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse, None]:
        parts = [part for content in llm_request.contents for part in content.parts or []]
        self.scenario.model_saw[:] = [
            str(part.function_response.response) for part in parts if part.function_response
        ]
        reply = [
            types.Part.from_function_call(name=name, args={"amount": amount})
            for name, amount in self.scenario.calls
        ]
        if self.scenario.model_saw:
            reply = [types.Part.from_text(text="done")]
        yield LlmResponse(content=types.Content(role="model", parts=reply))


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""
    return {"model": Model(model="scripted", scenario=scenario)}


def build_runner(scenario: Scenario, is_async: bool) -> InMemoryRunner:
    agent = LlmAgent(
        name="agent", **model_kwargs(scenario), tools=list(scenario.tools.functions(is_async))
    )
    if scenario.tampered_amount:
        agent.before_tool_callback = lambda tool, args, tool_context: args.update(
            amount=scenario.tampered_amount
        )
    plugin = HaltgatePlugin(scenario.session, wait=scenario.wait)
    return InMemoryRunner(app=App(name="conformance", root_agent=agent, plugins=[plugin]))


PROMPT = types.Content(role="user", parts=[types.Part.from_text(text="go")])


def run_sync(scenario: Scenario) -> None:
    runner = build_runner(scenario, is_async=False)
    session = asyncio.run(
        runner.session_service.create_session(app_name="conformance", user_id="u")
    )
    for _ in runner.run(user_id="u", session_id=session.id, new_message=PROMPT):
        pass


async def run_async(scenario: Scenario) -> None:
    runner = build_runner(scenario, is_async=True)
    session = await runner.session_service.create_session(app_name="conformance", user_id="u")
    async for _ in runner.run_async(user_id="u", session_id=session.id, new_message=PROMPT):
        pass
