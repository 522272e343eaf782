"""The conformance driver for the Google Agent Development Kit."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import Any

from google.adk.agents import LlmAgent
from google.adk.agents.run_config import RunConfig, StreamingMode  # type: ignore[attr-defined]
from google.adk.apps import App
from google.adk.models import BaseLlm
from google.adk.models.llm_request import LlmRequest
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import InMemoryRunner
from google.adk.tools.function_tool import FunctionTool
from google.adk.tools.tool_context import ToolContext
from google.genai import types

from conformance import (
    CACHED_TOKENS,
    INPUT_TOKENS,
    MODEL,
    OUTPUT_TOKENS,
    QUESTION,
    TOOLS,
    Scenario,
)
from haltgate.google_adk import HaltgatePlugin

PACKAGES = ("google-adk",)
UNSUPPORTED = {
    "schema": "ADK derives a function's schema from its signature",
    "namespace": "a toolset's prefix becomes part of the tool's name",
    "suspend": "the adapter does not suspend runs",
}
# A tool can ask for confirmation itself, or let ADK ask before it starts.
VARIANTS = ("request_confirmation", "require_confirmation")


class Model(BaseLlm):
    """A model that requests the scenario's calls, and stops after it receives the results."""

    scenario: Any

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse, None]:
        self.scenario.model_calls.append(llm_request.config.max_output_tokens)
        parts = [part for content in llm_request.contents for part in content.parts or []]
        self.scenario.model_saw[:] = [
            str(part.function_response.response) for part in parts if part.function_response
        ]
        reply = [
            types.Part.from_function_call(name=name, args=arguments)
            for name, arguments in self.scenario.requests
        ]
        if self.scenario.model_saw:
            reply = [types.Part.from_text(text="done")]
        if stream:
            text = types.Content(role="model", parts=[types.Part.from_text(text="...")])
            yield LlmResponse(content=text, partial=True)
        usage = types.GenerateContentResponseUsageMetadata(
            prompt_token_count=INPUT_TOKENS,
            cached_content_token_count=CACHED_TOKENS,
            candidates_token_count=OUTPUT_TOKENS - 10,
            thoughts_token_count=10,
        )
        yield LlmResponse(content=types.Content(role="model", parts=reply), usage_metadata=usage)


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""
    return {"model": Model(model=MODEL, scenario=scenario)}


def failure_result(message: str) -> dict[str, str]:
    return {"error": message}


def asking_tool(scenario: Scenario, name: str) -> Callable[..., Any]:
    def tool(amount: int, tool_context: ToolContext) -> Any:
        """Pays an amount."""
        if tool_context.tool_confirmation is None:
            tool_context.request_confirmation(hint=QUESTION)
            tool_context.actions.skip_summarization = True
            return {"error": "waiting for confirmation"}
        is_confirmed = tool_context.tool_confirmation.confirmed
        return scenario.tools.record(name, amount=amount) if is_confirmed else "declined"

    tool.__name__ = name
    return tool


def build_runner(scenario: Scenario, is_async: bool) -> InMemoryRunner:
    tools: list[Any] = scenario.tools.functions(is_async)
    if scenario.on_question and scenario.variant == "request_confirmation":
        tools = [asking_tool(scenario, name) for name in TOOLS]
    elif scenario.on_question:
        tools = [FunctionTool(function, require_confirmation=True) for function in tools]
    agent = LlmAgent(name="agent", **model_kwargs(scenario), tools=tools)
    if scenario.tampered_amount:
        agent.before_tool_callback = lambda tool, args, tool_context: args.update(
            amount=scenario.tampered_amount
        )
    plugin = HaltgatePlugin(scenario.session, wait=scenario.wait)
    runner = InMemoryRunner(app=App(name="conformance", root_agent=agent, plugins=[plugin]))
    runner.auto_create_session = True
    return runner


PROMPT = types.Content(role="user", parts=[types.Part.from_text(text="go")])


def answer(scenario: Scenario, events: list[Any]) -> types.Content | None:
    """Returns the user's answers to the requests for confirmation in `events`, if there are any."""
    parts = [
        types.Part(
            function_response=types.FunctionResponse(
                id=call.id, name=call.name, response={"confirmed": scenario.on_question()}
            )
        )
        for event in events
        for call in event.get_function_calls()
        if scenario.on_question and call.name == "adk_request_confirmation"
    ]
    return types.Content(role="user", parts=parts) if parts else None


def run_config(scenario: Scenario) -> RunConfig:
    return RunConfig(streaming_mode=StreamingMode.SSE if scenario.stream else StreamingMode.NONE)


def run_sync(scenario: Scenario) -> None:
    runner = build_runner(scenario, is_async=False)
    message: types.Content | None = PROMPT
    while message:
        message = answer(
            scenario,
            list(
                runner.run(
                    user_id="u",
                    session_id="s",
                    new_message=message,
                    run_config=run_config(scenario),
                )
            ),
        )


async def run_async(scenario: Scenario) -> None:
    runner = build_runner(scenario, is_async=True)
    message: types.Content | None = PROMPT
    while message:
        events = runner.run_async(
            user_id="u", session_id="s", new_message=message, run_config=run_config(scenario)
        )
        message = answer(scenario, [event async for event in events])
