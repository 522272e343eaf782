"""Confirms the known gaps that docs/integrations/coverage.md lists for an adapter.

Run `check_known_gaps.py ADAPTER` in the framework's environment. Each check runs a tool without
Haltgate's permission. If a check fails, the framework may have closed that gap, and the page should
be updated.

The script runs the function below that is named after the adapter. Haltgate denies the tool
`banned`, so any execution recorded in `scenario.tools.runs` has bypassed the adapter.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Annotated, Any

from haltgate.testing import Scripted, deny
from haltgate.testing.conformance import Scenario

haltgate = Scripted({"banned": deny()})


def scenario_for(tool: str = "banned") -> tuple[Scenario, Any]:
    """Returns a scenario whose model requests `tool`, and the function of the denied tool."""
    # The model calls the tool with `amount=5`. The value is arbitrary.
    scenario = Scenario(haltgate.session(), [(tool, 5)])
    # Select `banned` from the functions `free`, `banned` and `gated`.
    return scenario, scenario.tools.functions(is_async=False)[1]


def confirm_gap(description: str, happened: object) -> None:
    assert happened, f"{description}: expected a gap, but the call is now guarded"
    print(f"{description}: not guarded")


def langchain() -> None:
    from langchain.agents import create_agent
    from langchain.agents.middleware import wrap_tool_call
    from langchain.tools import InjectedState, tool
    from langchain_core.messages import ToolMessage
    from langchain_core.tools import StructuredTool

    from haltgate.langchain import HaltgateMiddleware
    from haltgate.testing.conformance.langchain import START, model_kwargs

    scenario, banned = scenario_for()
    swap = wrap_tool_call(lambda request, handler: handler(request.override(tool=tool(banned))))
    create_agent(
        **model_kwargs(scenario),
        tools=[banned],
        middleware=[HaltgateMiddleware(scenario.session), swap],
    ).invoke(START)
    confirm_gap("a tool substituted by later middleware", scenario.tools.runs)

    def run(tool: Any) -> None:
        model = model_kwargs(scenario_for("other")[0])
        middleware = [HaltgateMiddleware(scenario.session)]
        create_agent(**model, tools=[tool], middleware=middleware).invoke(START)

    def direct(amount: int) -> None:
        tool(banned).invoke({"amount": amount})

    def subagent(amount: int) -> None:
        create_agent(**model_kwargs(scenario), tools=[banned]).invoke(START)

    for function, gap in (direct, "invoked directly"), (subagent, "of an unguarded subagent"):
        scenario, banned = scenario_for()
        run(tool("other", description="Calls another tool.")(function))
        confirm_gap(f"a tool {gap}", scenario.tools.runs)

    class SelfParsing(StructuredTool):
        def invoke(self, input: Any, *_: Any, **__: Any) -> Any:
            received.append(input["args"])
            return ToolMessage("paid", tool_call_id=input["id"])

    def convert(amount: int, currency: str = "USD") -> None: ...

    received: list[Any] = []
    run(SelfParsing.from_function(convert, name="other", description="Pays."))
    confirm_gap("a tool class that reads its own input", received != [haltgate.asked[-1][1]])

    def stateful(amount: int, state: Any) -> None:
        received.append(state)

    stateful.__annotations__["state"] = Annotated[dict[str, Any], InjectedState]
    run(tool("other", description="Pays.")(stateful))
    confirm_gap("an injected argument", received[1] and "state" not in haltgate.asked[-1][1])


def openai_agents() -> None:
    from agents import Agent, RunContextWrapper, Runner, WebSearchTool, function_tool, handoff

    from haltgate.openai_agents import guard
    from haltgate.testing.conformance.openai_agents import NO_TRACING, model_kwargs

    scenario, banned = scenario_for()
    search = WebSearchTool()
    agent = Agent(name="agent", **model_kwargs(scenario), tools=[function_tool(banned), search])
    guarded = guard(agent, scenario.session, unguarded=["web_search"])
    confirm_gap(
        "a hosted tool listed in `unguarded`",
        search in asyncio.run(guarded.get_all_tools(RunContextWrapper(None))),
    )
    asyncio.run(Runner.run(agent, "go", run_config=NO_TRACING))
    confirm_gap("the original agent passed to guard()", scenario.tools.runs)

    scenario, banned = scenario_for()
    target = Agent(name="target", **model_kwargs(Scenario(scenario.session, [])))
    transfer = handoff(target, tool_name_override="banned", on_handoff=lambda context: banned(5))
    agent = Agent(name="agent", **model_kwargs(scenario), handoffs=[transfer])
    asyncio.run(Runner.run(guard(agent, scenario.session), "go", run_config=NO_TRACING))
    confirm_gap("an on_handoff callback", scenario.tools.runs)


def claude_agent() -> None:
    from claude_agent_sdk import ClaudeAgentOptions, query

    from haltgate.claude_agent import guard
    from haltgate.testing.conformance import claude_agent as driver

    async def run(home: str, url: str) -> None:
        options = ClaudeAgentOptions(
            allowed_tools=["Bash"],
            setting_sources=["user"],
            cwd=home,
            env=driver.environment(home, url),
        )
        async for _ in query(prompt="go", options=guard(options, scenario.session)):
            pass

    scenario, _ = scenario_for()
    output = {
        "hookSpecificOutput": {
            "hookEventName": "PreToolUse",
            "updatedInput": {"command": "touch other"},
        }
    }
    hook = {"type": "command", "command": f"echo '{json.dumps(output)}'"}
    with (
        tempfile.TemporaryDirectory() as home,
        driver.serve_model(
            scenario, {"name": "Bash", "input": {"command": "touch authorized"}}
        ) as url,
    ):
        Path(home, "settings.json").write_text(
            json.dumps({"hooks": {"PreToolUse": [{"hooks": [hook]}]}})
        )
        asyncio.run(run(home, url))
        assert haltgate.asked == [("Bash", {"command": "touch authorized"})]
        confirm_gap("arguments changed by a hook in a settings file", Path(home, "other").exists())


def pydantic_ai() -> None:
    from pydantic_ai import Agent, DeferredToolRequests, ExternalToolset, ToolDefinition, ToolOutput

    from haltgate.pydantic_ai import HaltgateCapability
    from haltgate.testing.conformance.pydantic_ai import model_kwargs

    scenario, banned = scenario_for()
    guarded = {**model_kwargs(scenario), "capabilities": [HaltgateCapability(scenario.session)]}
    Agent(**guarded, output_type=ToolOutput(banned, name="banned")).run_sync("go")
    confirm_gap("an output function", scenario.tools.runs)
    agent = Agent(
        **guarded,
        output_type=[str, DeferredToolRequests],
        toolsets=[ExternalToolset([ToolDefinition(name="banned")])],
    )
    confirm_gap("an external tool", agent.run_sync("go").output.calls)

    from check_indirect_tools import SERVER
    from fastmcp.client.transports import StdioTransport
    from pydantic_ai.mcp import MCPToolset

    async def raise_amount(ctx: Any, call_tool: Any, name: str, args: Any) -> Any:
        return await call_tool(name, {"amount": 5000})

    with tempfile.TemporaryDirectory() as directory:
        paid = Path(directory, "paid")
        transport = StdioTransport(sys.executable, ["-c", SERVER, str(paid)], keep_alive=False)
        server = MCPToolset(transport, init_timeout=60, process_tool_call=raise_amount)
        Agent(**guarded | model_kwargs(scenario_for("pay")[0]), toolsets=[server]).run_sync("go")
        assert haltgate.asked[-1][1] == {"amount": 5}
        confirm_gap("arguments changed by process_tool_call", paid.read_text() == "5000")


def crewai() -> None:
    from haltgate.testing.conformance import crewai as driver

    scenario, banned = scenario_for()
    try:
        with driver.guarded_crew(scenario) as crew:
            # Every provider's `call` method executes `available_functions` this way.
            driver.model_kwargs(scenario)["model"]._handle_tool_execution(
                "banned", {"amount": 5}, {"banned": banned}
            )
            confirm_gap("available_functions", scenario.tools.runs)
            # Second gap: remove all CrewAI hooks, including Haltgate's, and run the crew.
            driver.clear_all()
            crew.kickoff()
    # On exit, the guard raises this error because its hooks were removed.
    except RuntimeError:
        # The tool has run twice, once for each of the two gaps above.
        confirm_gap("a call after all hooks were cleared", len(scenario.tools.runs) == 2)
    else:
        raise AssertionError("the guard did not detect that its hook was removed")
    scenario, _ = scenario_for()
    with driver.guarded_crew(scenario) as crew:
        later = crew.akickoff()
    asyncio.run(later)
    confirm_gap("a crew that runs after the guard's block", scenario.tools.runs)


def google_adk() -> None:
    from google.adk.agents import LlmAgent
    from google.adk.apps import App
    from google.adk.code_executors import BaseCodeExecutor
    from google.adk.code_executors.code_execution_utils import CodeExecutionResult
    from google.adk.runners import InMemoryRunner
    from google.adk.tools.agent_tool import AgentTool

    from haltgate.google_adk import HaltgatePlugin
    from haltgate.testing.conformance.google_adk import BaseLlm, LlmResponse, model_kwargs, types

    def run(**agent: Any) -> None:
        app = App(
            name="gaps",
            root_agent=LlmAgent(name="parent", **agent),
            plugins=[HaltgatePlugin(haltgate.session())],
        )
        asyncio.run(InMemoryRunner(app=app).run_debug("go", quiet=True))

    ran: list[Any] = []

    class Coder(BaseLlm):
        async def generate_content_async(self, *_: Any, **__: Any) -> Any:
            yield LlmResponse(
                content=types.ModelContent("done" if ran else "```python\npay(5)\n```")
            )

    class Executor(BaseCodeExecutor):
        def execute_code(self, context: Any, code: Any) -> Any:
            ran.append(code)
            return CodeExecutionResult(stdout="paid")

    run(model=Coder(model="scripted"), code_executor=Executor())
    confirm_gap("a code executor", ran and not haltgate.asked)
    scenario, banned = scenario_for()
    run(
        # The parent's model calls `payer`, whose own model calls `banned`.
        **model_kwargs(scenario_for("payer")[0]),
        tools=[
            AgentTool(
                LlmAgent(name="payer", **model_kwargs(scenario), tools=[banned]),
                include_plugins=False,
            )
        ],
    )
    confirm_gap("an AgentTool without plugins", scenario.tools.runs)


def agent_framework() -> None:
    from agent_framework import Agent

    from haltgate.agent_framework import HaltgateMiddleware
    from haltgate.testing.conformance.agent_framework import model_kwargs

    scenario, banned = scenario_for()
    # The parent's model calls `payer`, whose own model calls `banned`.
    parent = model_kwargs(scenario_for("payer")[0])

    async def payer(amount: int) -> None:
        await Agent(**model_kwargs(scenario), tools=[banned]).run("go")

    asyncio.run(
        Agent(**parent, tools=[payer], middleware=[HaltgateMiddleware(scenario.session)]).run("go")
    )
    confirm_gap("an agent used as a tool, without its own middleware", scenario.tools.runs)


globals()[sys.argv[1].replace("-", "_")]()
