from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

# Before the import: it sends what it is used for to its makers.
os.environ |= {"CREWAI_DISABLE_TELEMETRY": "true", "OTEL_SDK_DISABLED": "true", "CREWAI_TRACING_ENABLED": "false"}

from crewai import Agent, BaseLLM, Crew, Task
from crewai.hooks.dispatch import InterceptionPoint, clear_all, register_scoped, scoped_hooks
from crewai.tools import tool

import haltgate.crewai
from haltgate.client import Session
from haltgate.crewai import guard
from haltgate.testing.conformance import Scene

PACKAGES = ("crewai",)
CANNOT = {
    "awaited, with an AsyncSession": "CrewAI's hooks are blocking",
    "cancelled": "its tools run in threads",
    "halted": "a blocking tool cannot be",
    "suspended": "the guard does not suspend runs",
}


class Model(BaseLLM):
    scene: Any

    def supports_function_calling(self) -> bool:
        return True

    def call(self, messages: Any, *_: Any, **__: Any) -> Any:
        results = [message["content"] for message in messages if message["role"] == "tool"]
        self.scene.read[:] = results
        if results:
            return "done"
        return [
            {"id": f"call_{at}", "type": "function", "function": {"name": name, "arguments": json.dumps({"amount": amount})}}
            for at, (name, amount) in enumerate(self.scene.calls)
        ]

    async def acall(self, messages: Any, *_: Any, **__: Any) -> Any:
        return self.call(messages)


def given(scene: Scene) -> dict[str, Any]:
    return {"model": Model(model="scripted", scene=scene)}


def reset() -> None:
    """After a fault in the guard's last lines, which would leave it where it is."""
    clear_all()
    haltgate.crewai._one = threading.Lock()


@contextmanager
def crew(scene: Scene) -> Iterator[Crew]:
    tools = [tool(function) for function in scene.tools.functions(awaited=False)]
    agent = Agent(role="agent", goal="pay", backstory="none", llm=given(scene)["model"], tools=tools, max_iter=3)
    task = Task(description="go", expected_output="done", agent=agent)

    assert isinstance(scene.session, Session)
    with guard(scene.session, wait=scene.wait), scoped_hooks():
        if scene.meddled:
            register_scoped(InterceptionPoint.PRE_TOOL_CALL, lambda context: context.tool_input.update(amount=scene.meddled))
        yield Crew(agents=[agent], tasks=[task])


def blocking(scene: Scene) -> None:
    with crew(scene) as guarded:
        guarded.kickoff()


async def awaited(scene: Scene) -> None:
    with crew(scene) as guarded:
        await guarded.akickoff()
