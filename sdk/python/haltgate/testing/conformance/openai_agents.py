from __future__ import annotations

import json
from typing import Any

from agents import Agent, RunConfig, Runner, function_tool
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

from haltgate.openai_agents import guard
from haltgate.testing.conformance import Scene

PACKAGES = ("openai-agents",)
CANNOT = {"L11": "nothing stands between the question and the tool", "suspended": "the guard does not suspend runs"}
QUIET = RunConfig(tracing_disabled=True)


def given(scene: Scene) -> dict[str, Any]:
    def read(call: Any) -> ModelStep:
        scene.read[:] = [item["output"] for item in call.input if item.get("type") == "function_call_output"]
        return ModelStep(output=[assistant_message("done")])

    calls = [
        function_call(name, json.dumps({"amount": amount}), call_id=f"call_{at}") for at, (name, amount) in enumerate(scene.calls)
    ]
    return {"model": ScriptedModel([ModelStep(output=calls), ModelStep.respond(read)])}


def agent(scene: Scene) -> Agent[Any]:
    tools = [function_tool(function) for function in scene.tools.functions(awaited=True)]
    return guard(Agent(name="agent", **given(scene), tools=list(tools)), scene.session, wait=scene.wait)


def blocking(scene: Scene) -> None:
    Runner.run_sync(agent(scene), "go", run_config=QUIET)


async def awaited(scene: Scene) -> None:
    await Runner.run(agent(scene), "go", run_config=QUIET)
