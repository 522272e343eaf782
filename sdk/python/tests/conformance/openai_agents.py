"""The conformance driver for the OpenAI Agents SDK."""

from __future__ import annotations

import json
from typing import Any, NoReturn

from agents import Agent, RunConfig, Runner, Usage, function_tool, tool_namespace
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

from conformance import (
    CACHED_TOKENS,
    FAILURE_RESULT_AMOUNT,
    INPUT_TOKENS,
    MODEL,
    OUTPUT_TOKENS,
    Scenario,
)
from haltgate.openai_agents import guard

PACKAGES = ("openai-agents",)
UNSUPPORTED = {
    "tampering": "no hook runs between the authorization and the tool",
    "schema": "only the signature of a function validates its arguments",
    "suspend": "the adapter does not suspend runs",
}
NO_TRACING = RunConfig(tracing_disabled=True)


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""

    def respond(call: Any, output: list[Any]) -> ModelStep:
        scenario.model_calls.append(call.model_settings.max_tokens)
        usage = Usage(1, INPUT_TOKENS, output_tokens=OUTPUT_TOKENS)
        usage.input_tokens_details.cached_tokens = CACHED_TOKENS
        return ModelStep(output=output, usage=usage)

    def record_results(call: Any) -> ModelStep:
        scenario.model_saw[:] = [
            item["output"] for item in call.input if item.get("type") == "function_call_output"
        ]
        return respond(call, [assistant_message("done")])

    calls = [
        function_call(name, json.dumps(args), call_id=f"call_{index}", namespace=scenario.namespace)
        for index, (name, args) in enumerate(scenario.requests)
    ]
    steps = [lambda call: respond(call, calls), record_results]
    model = ScriptedModel([ModelStep.respond(step) for step in steps])
    vars(model)["model"] = MODEL
    return {"model": model}


def failure_result(message: str) -> NoReturn:
    """Raises an exception, which the tool's own `failure_error_function` makes its result."""
    raise RuntimeError(message)


def build_agent(scenario: Scenario) -> Agent[Any]:
    # A strict schema would make every argument required.
    options: dict[str, Any] = {"strict_mode": False, "needs_approval": bool(scenario.on_question)}
    if any(amount == FAILURE_RESULT_AMOUNT for _, amount in scenario.calls):
        options["failure_error_function"] = lambda context, error: f"The payment failed: {error}"
    tools = [function_tool(each, **options) for each in scenario.tools.functions(is_async=True)]
    if scenario.namespace:
        tools = tool_namespace(name=scenario.namespace, description="Payments.", tools=tools)
    agent = Agent(name="agent", **model_kwargs(scenario), tools=list(tools))
    return guard(agent, scenario.session, wait=scenario.wait)


def run_sync(scenario: Scenario) -> None:
    agent = build_agent(scenario)
    result = Runner.run_sync(agent, "go", run_config=NO_TRACING)
    if result.interruptions:
        Runner.run_sync(agent, answered_state(scenario, result), run_config=NO_TRACING)


async def run_async(scenario: Scenario) -> None:
    agent = build_agent(scenario)
    if scenario.stream:
        async for _ in Runner.run_streamed(agent, "go", run_config=NO_TRACING).stream_events():
            pass
        return
    result = await Runner.run(agent, "go", run_config=NO_TRACING)
    if result.interruptions:
        await Runner.run(agent, answered_state(scenario, result), run_config=NO_TRACING)


def answered_state(scenario: Scenario, result: Any) -> Any:
    """Returns the state of an interrupted run, with an answer to each tool's question."""
    assert scenario.on_question
    state = result.to_state()
    for interruption in result.interruptions:
        (state.approve if scenario.on_question() else state.reject)(interruption)
    return state
