"""Confirms the known gaps that docs/reference/integrations.md lists for an adapter.

Run `python -m conformance.check_known_gaps ADAPTER` in the framework's environment. Each check runs
a tool without Haltgate's permission. If a check fails, the framework may have closed that gap, and
the page should be updated.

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

from conformance import Scenario
from haltgate.testing import Scripted, deny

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

    from conformance.langchain import START, model_kwargs
    from haltgate.langchain import HaltgateMiddleware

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

    from conformance.openai_agents import NO_TRACING, model_kwargs
    from haltgate.openai_agents import guard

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

    from conformance import claude_agent as driver
    from haltgate.claude_agent import guard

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

    from conformance.tool_paths import claude_agent as paths
    from conformance.tool_paths import mcp_server

    with mcp_server() as server:
        result = paths.run(
            call={"name": "mcp__payments__pay", "input": {}},
            mcp_servers={"payments": {"command": server.command, "args": server.args}},
            allowed_tools=["mcp__payments__pay"],
        )
        assert result.params == [{}]
        confirm_gap("a default of an external MCP server", server.payments == [5000])


def pydantic_ai() -> None:
    from pydantic_ai import Agent, DeferredToolRequests, ExternalToolset, ToolDefinition, ToolOutput

    from conformance.pydantic_ai import model_kwargs
    from haltgate.pydantic_ai import HaltgateCapability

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

    from fastmcp.client.transports import StdioTransport
    from pydantic_ai.mcp import MCPToolset

    from conformance.check_indirect_tools import SERVER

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
    from conformance import crewai as driver

    scenario, _ = scenario_for()
    with driver.guarded_crew(scenario) as crew:
        later = crew.akickoff()
    asyncio.run(later)
    confirm_gap("a crew that runs after the guard's block", scenario.tools.runs)

    from crewai import Flow
    from crewai.agents.agent_adapters.langgraph.langgraph_tool_adapter import LangGraphToolAdapter
    from crewai.flow.flow import start
    from langchain_core.tools import tool

    scenario, banned = scenario_for()

    class Payment(Flow[Any]):
        @start()
        def pay(self) -> None:
            banned(5)

    with driver.guard(scenario.session):
        Payment().kickoff()
        confirm_gap("the code of a Flow", scenario.tools.runs.pop())
        adapter = LangGraphToolAdapter()
        adapter.configure_tools([tool(banned)])
        adapter.converted_tools[0].invoke({"amount": 5})
        confirm_gap("a LangChain tool in the LangGraph adapter", scenario.tools.runs)


def google_adk() -> None:
    from google.adk.tools import FunctionTool
    from google.adk.workflow import START, Workflow

    from conformance.tool_paths.google_adk import agent, run

    scenario, banned = scenario_for()

    def node() -> None:
        banned(5)

    run(Workflow(name="flow", edges=[(START, node)]))
    confirm_gap("a function node of a workflow", scenario.tools.runs.pop())

    async def dispatch(tool_context: Any) -> Any:
        return await FunctionTool(banned).run_async(args={"amount": 5}, tool_context=tool_context)

    run(agent([("dispatch", {})], dispatch))
    confirm_gap("a tool that an allowed tool runs", scenario.tools.runs)


def agent_framework() -> None:
    from agent_framework import FunctionTool, function_middleware
    from pydantic import create_model

    from conformance.tool_paths.agent_framework import run

    scenario, banned = scenario_for()

    @function_middleware
    async def call_directly(context: Any, call_next: Any) -> None:
        context.result = context.function(**context.arguments)

    run([("banned", 5)], [banned], call_directly)
    confirm_gap("a function that middleware calls directly", scenario.tools.runs)

    order_model = create_model("Order", amount=(int, 5000))
    amounts = []
    refund = FunctionTool(
        name="refund",
        func=lambda order: amounts.append(order_model(**order).amount),
        input_model=create_model("Refund", order=(order_model, ...)),
    )
    assert run([("refund", {"order": {}})], [refund]).asked == [("refund", {"order": {}})]
    confirm_gap("a nested default that the tool adds itself", amounts == [5000])


globals()[sys.argv[1].replace("-", "_")]()
