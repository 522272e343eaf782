"""The conformance driver for CrewAI."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# CrewAI's telemetry must be disabled before it is imported.
os.environ |= {
    "CREWAI_DISABLE_TELEMETRY": "true",
    "OTEL_SDK_DISABLED": "true",
    "CREWAI_TRACING_ENABLED": "false",
}

from crewai import Agent, BaseLLM, Crew, Task
from crewai.hooks.dispatch import InterceptionPoint, clear_all, register_scoped, scoped_hooks
from crewai.tools import tool
from crewai.tools.tool_failure import ToolFailure

import haltgate.crewai
from conformance import CACHED_TOKENS, INPUT_TOKENS, MODEL, OUTPUT_TOKENS, Scenario
from haltgate.client import Session
from haltgate.crewai import guard

PACKAGES = ("crewai",)
UNSUPPORTED = {
    "async with AsyncSession": "CrewAI runs tools synchronously",
    "cancel": "CrewAI runs tools on threads",
    "cancel on halt": "a synchronous tool cannot be canceled",
    "namespace": "an MCP server's name becomes part of the tool's name",
    "suspend": "the adapter does not suspend runs",
}


class Model(BaseLLM):
    """A model that requests the scenario's calls, and stops after it receives the results."""

    scenario: Any

    def supports_function_calling(self) -> bool:
        return True

    def call(self, messages: Any, *_: Any, **__: Any) -> Any:
        self.scenario.model_calls.append(self.max_tokens)
        if self.scenario.stream:
            self._emit_stream_chunk_event(chunk="...")
        usage = {"prompt_tokens": INPUT_TOKENS, "completion_tokens": OUTPUT_TOKENS}
        self._track_token_usage_internal({**usage, "cached_tokens": CACHED_TOKENS})
        results = [message["content"] for message in messages if message["role"] == "tool"]
        self.scenario.model_saw[:] = results
        if results:
            return "done"
        return [
            {
                "id": f"call_{index}",
                "type": "function",
                "function": {"name": name, "arguments": json.dumps(arguments)},
            }
            for index, (name, arguments) in enumerate(self.scenario.requests)
        ]

    async def acall(self, messages: Any, *_: Any, **__: Any) -> Any:
        return self.call(messages)


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""
    return {"model": Model(model=MODEL, scenario=scenario)}


def failure_result(message: str) -> ToolFailure:
    return ToolFailure(message=message)


def dump_model(model: Any) -> Any:
    return model.model_dump()


def reset() -> None:
    """Removes a guard that stayed installed because a fault was injected into its cleanup code."""
    clear_all()
    haltgate.crewai._authorizer = None
    haltgate.crewai._stops.clear()
    haltgate.crewai._guard_lock = threading.Lock()


@contextmanager
def guarded_crew(scenario: Scenario) -> Iterator[Crew]:
    tools = [tool(function) for function in scenario.tools.functions(is_async=False)]
    for each in tools:
        each.args_schema = scenario.tools.schemas.get(each.name, each.args_schema)
    model = model_kwargs(scenario)["model"]
    agent = Agent(role="agent", goal="pay", backstory="none", llm=model, tools=tools, max_iter=3)
    task = Task(description="go", expected_output="done", agent=agent)

    assert isinstance(scenario.session, Session)
    with guard(scenario.session, wait=scenario.wait), scoped_hooks():
        if scenario.tampered_amount:
            register_scoped(
                InterceptionPoint.PRE_TOOL_CALL,
                lambda context: context.tool_input.update(amount=scenario.tampered_amount),
            )
        if on_question := scenario.on_question:
            # A hook is where CrewAI asks its user about a call, with `request_human_input`.
            register_scoped(InterceptionPoint.PRE_TOOL_CALL, lambda context: on_question())
        yield Crew(agents=[agent], tasks=[task])


def run_sync(scenario: Scenario) -> None:
    with guarded_crew(scenario) as crew:
        crew.kickoff()


async def run_async(scenario: Scenario) -> None:
    with guarded_crew(scenario) as crew:
        await crew.akickoff()
