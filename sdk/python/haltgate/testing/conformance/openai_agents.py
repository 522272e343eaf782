"""The conformance driver for the OpenAI Agents SDK."""

from __future__ import annotations

import json
from typing import Any

from agents import Agent, RunConfig, Runner, function_tool
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

from haltgate.openai_agents import guard
from haltgate.testing.conformance import Scenario

PACKAGES = ("openai-agents",)
UNSUPPORTED = {
    "tampering": "no hook runs between the authorization and the tool",
    "suspend": "the adapter does not suspend runs",
}
NO_TRACING = RunConfig(tracing_disabled=True)


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""

    def record_results(call: Any) -> ModelStep:
        scenario.model_saw[:] = [
            item["output"] for item in call.input if item.get("type") == "function_call_output"
        ]
        return ModelStep(output=[assistant_message("done")])

    calls = [
        function_call(name, json.dumps({"amount": amount}), call_id=f"call_{index}")
        for index, (name, amount) in enumerate(scenario.calls)
    ]
    return {"model": ScriptedModel([ModelStep(output=calls), ModelStep.respond(record_results)])}


def build_agent(scenario: Scenario) -> Agent[Any]:
    tools = [function_tool(function) for function in scenario.tools.functions(is_async=True)]
    agent = Agent(name="agent", **model_kwargs(scenario), tools=list(tools))
    return guard(agent, scenario.session, wait=scenario.wait)


def run_sync(scenario: Scenario) -> None:
    Runner.run_sync(build_agent(scenario), "go", run_config=NO_TRACING)


async def run_async(scenario: Scenario) -> None:
    await Runner.run(build_agent(scenario), "go", run_config=NO_TRACING)
