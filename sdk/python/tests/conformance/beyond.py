"""What docs/integrations/coverage.md says cannot be guarded: `beyond.py crewai`, in the framework's environment.

Here things run without an ALLOW. Where that fails, the framework has learned something, and the table can lose a word.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from haltgate.testing import Scripted, deny
from haltgate.testing.conformance import Scene

haltgate = Scripted({"banned": deny()})


def wanting(tool: str = "banned") -> tuple[Scene, Any]:
    """A scene whose model wants this tool, and the one that is denied."""
    scene = Scene(haltgate.session(), [(tool, 5)])
    return scene, scene.tools.functions(awaited=False)[1]


def shown(what: str, happened: object) -> None:
    assert happened, f"{what}: guarded now?"
    print(f"{what}: not guarded")


def langchain() -> None:
    from langchain.agents import create_agent
    from langchain.agents.middleware import wrap_tool_call
    from langchain.tools import tool

    from haltgate.langchain import HaltgateMiddleware
    from haltgate.testing.conformance.langchain import START, given

    scene, banned = wanting()
    swap = wrap_tool_call(lambda request, handler: handler(request.override(tool=tool(banned))))
    create_agent(**given(scene), tools=[banned], middleware=[HaltgateMiddleware(scene.session), swap]).invoke(START)
    shown("a tool that later middleware puts in", scene.tools.runs)


def openai_agents() -> None:
    from agents import Agent, RunContextWrapper, Runner, WebSearchTool, function_tool

    from haltgate.openai_agents import guard
    from haltgate.testing.conformance.openai_agents import QUIET, given

    scene, banned = wanting()
    search = WebSearchTool()
    agent = Agent(name="agent", **given(scene), tools=[function_tool(banned), search])
    guarded = guard(agent, scene.session, unasked=["web_search"])
    shown("a provider's tool that was named", search in asyncio.run(guarded.get_all_tools(RunContextWrapper(None))))
    asyncio.run(Runner.run(agent, "go", run_config=QUIET))
    shown("the agent that was given to guard()", scene.tools.runs)


def claude_agent() -> None:
    from claude_agent_sdk import ClaudeAgentOptions, query

    from haltgate.claude_agent import guard
    from haltgate.testing.conformance import claude_agent as player

    async def run(home: str, url: str) -> None:
        options = ClaudeAgentOptions(allowed_tools=["Bash"], setting_sources=["user"], cwd=home, env=player.environment(home, url))
        async for _ in query(prompt="go", options=guard(options, scene.session)):
            pass

    scene, _ = wanting()
    said = {"hookSpecificOutput": {"hookEventName": "PreToolUse", "updatedInput": {"command": "touch other"}}}
    hook = {"type": "command", "command": f"echo '{json.dumps(said)}'"}
    with tempfile.TemporaryDirectory() as home, player.model(scene, {"name": "Bash", "input": {"command": "touch judged"}}) as url:
        Path(home, "settings.json").write_text(json.dumps({"hooks": {"PreToolUse": [{"hooks": [hook]}]}}))
        asyncio.run(run(home, url))
        assert haltgate.asked == [("Bash", {"command": "touch judged"})]
        shown("arguments from a hook of a settings file", Path(home, "other").exists())


def pydantic_ai() -> None:
    from pydantic_ai import Agent, DeferredToolRequests, ExternalToolset, ToolDefinition, ToolOutput

    from haltgate.pydantic_ai import HaltgateCapability
    from haltgate.testing.conformance.pydantic_ai import given

    scene, banned = wanting()
    guarded = {**given(scene), "capabilities": [HaltgateCapability(scene.session)]}
    Agent(**guarded, output_type=ToolOutput(banned, name="banned")).run_sync("go")
    shown("an output function", scene.tools.runs)
    agent = Agent(**guarded, output_type=[str, DeferredToolRequests], toolsets=[ExternalToolset([ToolDefinition(name="banned")])])
    shown("an external tool", agent.run_sync("go").output.calls)


def crewai() -> None:
    from haltgate.testing.conformance import crewai as player

    scene, banned = wanting()
    try:
        with player.crew(scene) as crew:
            # What each provider's `call` does with them.
            player.given(scene)["model"]._handle_tool_execution("banned", {"amount": 5}, {"banned": banned})
            shown("available_functions", scene.tools.runs)
            player.clear_all()
            crew.kickoff()
    except RuntimeError:
        shown("a call after all hooks were cleared", len(scene.tools.runs) == 2)
    else:
        raise AssertionError("the guard did not miss its hook")
    scene, _ = wanting()
    with player.crew(scene) as crew:
        later = crew.akickoff()
    asyncio.run(later)
    shown("a crew that works after the guard's block", scene.tools.runs)


def google_adk() -> None:
    from google.adk.agents import LlmAgent
    from google.adk.apps import App
    from google.adk.code_executors import BaseCodeExecutor
    from google.adk.code_executors.code_execution_utils import CodeExecutionResult
    from google.adk.runners import InMemoryRunner
    from google.adk.tools.agent_tool import AgentTool

    from haltgate.google_adk import HaltgatePlugin
    from haltgate.testing.conformance.google_adk import BaseLlm, LlmResponse, given, types

    def run(**agent: Any) -> None:
        app = App(name="beyond", root_agent=LlmAgent(name="boss", **agent), plugins=[HaltgatePlugin(haltgate.session())])
        asyncio.run(InMemoryRunner(app=app).run_debug("go", quiet=True))

    ran: list[Any] = []

    class Coder(BaseLlm):
        async def generate_content_async(self, *_: Any, **__: Any) -> Any:
            yield LlmResponse(content=types.ModelContent("done" if ran else "```python\npay(5)\n```"))

    class Executor(BaseCodeExecutor):
        def execute_code(self, context: Any, code: Any) -> Any:
            ran.append(code)
            return CodeExecutionResult(stdout="paid")

    run(model=Coder(model="scripted"), code_executor=Executor())
    shown("a code executor", ran and not haltgate.asked)
    scene, banned = wanting()
    run(**given(wanting("payer")[0]), tools=[AgentTool(LlmAgent(name="payer", **given(scene), tools=[banned]), include_plugins=False)])
    shown("an agent as a tool, without plugins", scene.tools.runs)


def agent_framework() -> None:
    from agent_framework import Agent

    from haltgate.agent_framework import HaltgateMiddleware
    from haltgate.testing.conformance.agent_framework import given

    scene, banned = wanting()
    boss = given(wanting("payer")[0])

    async def payer(amount: int) -> None:
        await Agent(**given(scene), tools=[banned]).run("go")

    asyncio.run(Agent(**boss, tools=[payer], middleware=[HaltgateMiddleware(scene.session)]).run("go"))
    shown("an agent as a tool, without a guard of its own", scene.tools.runs)


globals()[sys.argv[1].replace("-", "_")]()
