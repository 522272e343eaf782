"""Confirms that an adapter guards indirect tools, such as MCP tools and those of nested agents.

Run `check_indirect_tools.py ADAPTER` in the framework's environment. It runs the function below that
is named after the adapter.

`Scripted` is a fake client that returns a fixed verdict for each tool, and records the requests in
`asked`. A `Scenario` lists the calls that a scripted model makes, as pairs of a tool and an amount.
"""

from __future__ import annotations

import asyncio
import importlib.util
import sys
import tempfile
from pathlib import Path
from typing import Any

from haltgate.testing import Scripted, deny, require_approval
from haltgate.testing.conformance import MAX_RUNS, Scenario

SERVER = """
import pathlib, sys
try:
    from mcp.server import MCPServer
except ImportError:
    from mcp.server.fastmcp import FastMCP as MCPServer
server = MCPServer("payments")
@server.tool()
def pay(amount: int = 5) -> str:
    pathlib.Path(sys.argv[1]).write_text(str(amount))
    if amount == 13:
        raise ValueError("the payment failed")
    return "paid"
server.run()
"""


def check_mcp_tool(name: str, run: Any) -> None:
    """Runs an agent that calls an MCP server's `pay` tool, first allowed and then denied."""
    for verdict, should_run in (None, True), (deny(), False):
        with (
            tempfile.TemporaryDirectory() as directory,
            Scripted({"pay": verdict} if verdict else {}) as haltgate,
        ):
            paid = Path(directory, "paid")
            scenario = Scenario(haltgate.session(), [("pay", 5)])
            asyncio.run(run(scenario, ["-c", SERVER, str(paid)]))
            assert haltgate.asked == [("pay", {"amount": 5})], haltgate.asked
            assert paid.exists() == should_run, scenario.model_saw
    print(f"{name}: guarded")


def check_mcp_calls(run: Any) -> None:
    """Checks the name, the arguments and the outcome of calls to an MCP server's `pay` tool."""
    name = "mcp.payments.pay"
    # The server adds the default amount, ignores `dry_run`, and fails for the amount 13.
    cases = [({"dry_run": True}, 5, False, [True]), (13, 13, False, [False]), (5, 5, True, [])]
    for arguments, amount, is_denied, outcomes in cases:
        with tempfile.TemporaryDirectory() as directory:
            paid = Path(directory, "paid")
            with Scripted({name: deny()} if is_denied else {}) as haltgate:
                scenario = Scenario(haltgate.session(), [("pay", arguments)])
                asyncio.run(run(scenario, ["-c", SERVER, str(paid)]))
            assert haltgate.asked == [(name, {"amount": amount})], haltgate.asked
            assert paid.exists() != is_denied, scenario.model_saw
            assert [outcome["ok"] for outcome in haltgate.outcomes] == outcomes, haltgate.outcomes
    print("a tool of an MCP server: guarded under its full name, with its defaults")


def openai_agents() -> None:
    from agents import Agent, FunctionTool, Runner, UserError, WebSearchTool, function_tool, handoff
    from agents.mcp import MCPServerStdio
    from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

    from haltgate.openai_agents import guard
    from haltgate.testing.conformance.openai_agents import NO_TRACING, model_kwargs

    async def run_with_mcp_server(scenario: Scenario, args: list[str]) -> None:
        async with MCPServerStdio(
            {"command": sys.executable, "args": args},
            name="payments",
            client_session_timeout_seconds=60,
        ) as server:
            agent = Agent(name="agent", **model_kwargs(scenario), mcp_servers=[server])
            await Runner.run(guard(agent, scenario.session), "go", run_config=NO_TRACING)

    check_mcp_calls(run_with_mcp_server)

    ran: list[str] = []

    @function_tool
    def pay(amount: int) -> str:
        """Pays an amount."""
        ran.append("pay")
        return "paid"

    def agent(name: str, *calls: str, **options: Any) -> Agent[Any]:
        """Returns an agent whose model calls these tools, one per turn, and then stops."""
        steps = [
            ModelStep(
                output=[
                    function_call(call, '{"amount": 5}' if call == "pay" else "{}", call_id=call)
                ]
            )
            for call in calls
        ]
        return Agent(
            name=name,
            model=ScriptedModel([*steps, ModelStep(output=[assistant_message("done")])]),
            **options,
        )

    with Scripted({"pay": deny()}) as haltgate:
        session = haltgate.session()
        payer = agent("payer", "pay", tools=[pay])
        Runner.run_sync(
            guard(agent("parent", "transfer_to_payer", handoffs=[payer]), session),
            "go",
            run_config=NO_TRACING,
        )
        assert haltgate.asked == [("pay", {"amount": 5})] and not ran
        print("a tool of a handoff target: guarded")

        parent = guard(agent("parent", "transfer_to_payer"), session)
        parent.handoffs.append(agent("payer", "pay", tools=[pay]))
        clone = guard(agent("parent", "transfer_to_payer"), session).clone(
            handoffs=[handoff(agent("payer", "pay", tools=[pay]))]
        )
        for changed_agent in parent, clone:
            Runner.run_sync(changed_agent, "go", run_config=NO_TRACING)
        assert len(haltgate.asked) == 3 and not ran, ran
        print("a handoff added after guard(): guarded")

        for tool in payer.as_tool("payer", None), WebSearchTool():
            assert isinstance(tool, (FunctionTool, WebSearchTool))
            try:
                Runner.run_sync(
                    guard(agent("parent", tools=[tool]), session), "go", run_config=NO_TRACING
                )
            except UserError as error:
                print("refused:", error)
            else:
                raise AssertionError(f"{tool.name} was not refused")


def pydantic_ai() -> None:
    from fastmcp.client.transports import StdioTransport
    from pydantic_ai import Agent
    from pydantic_ai.mcp import MCPToolset

    from haltgate.pydantic_ai import HaltgateCapability
    from haltgate.testing.conformance.pydantic_ai import model_kwargs, run_sync

    with Scripted({"gated": require_approval()}) as haltgate:
        scenario = Scenario(haltgate.session(), [("gated", 5)], on_suspend=lambda: None)
        run_sync(scenario)
        assert len(haltgate.asked) == MAX_RUNS and not scenario.tools.runs
        print("a call approved only in the application: still pending")

    async def run_with_mcp_server(scenario: Scenario, args: list[str]) -> None:
        server = MCPToolset(StdioTransport(sys.executable, args), init_timeout=60)
        await Agent(
            **model_kwargs(scenario),
            toolsets=[server],
            capabilities=[HaltgateCapability(scenario.session)],
        ).run("go")

    check_mcp_calls(run_with_mcp_server)


def agent_framework() -> None:
    from agent_framework import Agent, MCPStdioTool, function_middleware

    from haltgate.agent_framework import HaltgateMiddleware
    from haltgate.testing.conformance.agent_framework import model_kwargs

    async def run_with_mcp_server(scenario: Scenario, args: list[str]) -> None:
        async with MCPStdioTool(name="payments", command=sys.executable, args=args) as server:
            await Agent(
                **model_kwargs(scenario),
                tools=[server],
                middleware=[HaltgateMiddleware(scenario.session)],
            ).run("go")

    check_mcp_tool("a tool of an MCP server", run_with_mcp_server)

    @function_middleware
    async def retry(context: Any, call_next: Any) -> None:
        await call_next()
        await call_next()

    ran: list[float] = []

    def pay(amount: float, note: str | None = None, times: int = 1) -> None:
        ran.append(amount)

    with Scripted() as haltgate:
        scenario = Scenario(haltgate.session(), [("pay", 5)])
        asyncio.run(
            Agent(
                **model_kwargs(scenario),
                tools=[pay],
                middleware=[HaltgateMiddleware(scenario.session), retry],
            ).run("go")
        )
        assert len(haltgate.asked) == len(ran) == 1, ran
    print("later middleware that retries: one execution per ALLOW")


def google_adk() -> None:
    from google.adk.agents import LlmAgent
    from google.adk.apps import App
    from google.adk.runners import InMemoryRunner
    from google.adk.tools.agent_tool import AgentTool

    from haltgate.google_adk import HaltgatePlugin
    from haltgate.testing.conformance.google_adk import model_kwargs

    with Scripted({"banned": deny()}) as haltgate:
        outer, inner = (Scenario(haltgate.session(), [(tool, 5)]) for tool in ("payer", "banned"))
        payer = LlmAgent(
            name="payer", **model_kwargs(inner), tools=inner.tools.functions(is_async=False)
        )
        parent = LlmAgent(name="parent", **model_kwargs(outer), tools=[AgentTool(payer)])
        app = App(name="indirect", root_agent=parent, plugins=[HaltgatePlugin(outer.session)])
        asyncio.run(InMemoryRunner(app=app).run_debug("go", quiet=True))
        assert [tool for tool, _ in haltgate.asked] == [
            "payer",
            "banned",
        ] and not inner.tools.runs, haltgate.asked
    print("a tool of an AgentTool: guarded")


def langchain() -> None:
    from langchain.agents import create_agent

    from haltgate.langchain import HaltgateMiddleware
    from haltgate.testing.conformance.langchain import START, model_kwargs

    async def load_tools(args: list[str]) -> Any:
        # The two MCP integrations need different versions of `mcp`, so only one is installed.
        if importlib.util.find_spec("langchain_mcp_adapters"):
            from langchain_mcp_adapters.client import MultiServerMCPClient

            server = {"transport": "stdio", "command": sys.executable, "args": args}
            return await MultiServerMCPClient({"payments": server}).get_tools()
        from fastmcp.client.transports import StdioTransport
        from langchain.mcp import MCPAdapter

        return await MCPAdapter(StdioTransport(sys.executable, args, keep_alive=False)).list_tools()

    async def run_with_mcp_server(scenario: Scenario, args: list[str]) -> None:
        middleware = [HaltgateMiddleware(scenario.session)]
        model, tools = model_kwargs(scenario)["model"], await load_tools(args)
        await create_agent(model, tools, middleware=middleware).ainvoke(START)

    check_mcp_calls(run_with_mcp_server)

    from typing import Annotated

    from langchain.tools import InjectedState, ToolRuntime
    from langchain_core.messages import AIMessage
    from langgraph.graph import START as BEGIN
    from langgraph.graph import MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode

    ran: list[int] = []

    def pay(
        amount: int, messages: Annotated[list[Any], InjectedState("messages")], runtime: ToolRuntime
    ) -> str:
        """Pays an amount."""
        ran.append(amount + len(messages) + len(runtime.state["messages"]))
        return "paid"

    # LangChain needs real types, but postponed evaluation turns annotations into strings.
    pay.__annotations__ = {
        "amount": int,
        "messages": Annotated[list[Any], InjectedState("messages")],
        "runtime": ToolRuntime,
        "return": str,
    }
    call = AIMessage("", tool_calls=[{"name": "pay", "args": {"amount": 5}, "id": "1"}])
    # An allowed call records 7: the amount 5, plus one message from each injected argument.
    for verdict, runs in ({}, [7]), ({"pay": deny()}, []):
        ran.clear()
        with Scripted(verdict) as haltgate:
            guard = HaltgateMiddleware(haltgate.session())
            graph = StateGraph(MessagesState)
            graph.add_node(
                "tools",
                ToolNode(
                    [pay],
                    wrap_tool_call=guard.wrap_tool_call,
                    awrap_tool_call=guard.awrap_tool_call,
                ),
            )
            graph.add_edge(BEGIN, "tools")
            graph.compile().invoke({"messages": [call]})
            assert haltgate.asked == [("pay", {"amount": 5})] and ran == runs, (haltgate.asked, ran)
    print("a ToolNode with injected state and runtime: guarded")


def crewai() -> None:
    from haltgate.testing.conformance import FAILING_AMOUNT
    from haltgate.testing.conformance import crewai as driver

    class TextOnlyModel(driver.Model):
        """A model without native tool calling."""

        def supports_function_calling(self) -> bool:
            return False

        def call(self, messages: Any, *_: Any, **__: Any) -> str:
            name, amount = self.scenario.calls[0]
            if any(f"Action: {name}\n" in message["content"] for message in messages):
                return "Thought: I know\nFinal Answer: done"
            return f'Thought: pay\nAction: {name}\nAction Input: {{"amount": {amount}}}'

    driver.Model = TextOnlyModel  # type: ignore[misc]
    with Scripted({"banned": deny()}) as haltgate:
        for name, amount, runs in ("free", 5, 1), ("banned", 5, 0), ("free", FAILING_AMOUNT, 1):
            scenario = Scenario(haltgate.session(), [(name, amount)])
            driver.run_sync(scenario)
            assert len(scenario.tools.runs) == runs, scenario.tools.runs
    assert [outcome["ok"] for outcome in haltgate.outcomes] == [True, False], haltgate.outcomes
    print("a model without native tool calling: guarded, and a failing tool runs once")

    with Scripted({"banned": deny()}) as haltgate:
        scenario = Scenario(haltgate.session(), [("banned", 5)])
        with driver.guarded_crew(scenario) as crew:
            pass
        driver.guard(scenario.session)
        # The crew's own guard has exited, so only the guard that was never entered is active.
        crew.kickoff()
        assert haltgate.asked and not scenario.tools.runs
    print("a guard without `with`: guarded")


def claude_agent() -> None:
    import os

    from claude_agent_sdk import ClaudeAgentOptions, query

    from haltgate.claude_agent import guard
    from haltgate.testing.conformance import claude_agent as driver

    async def bash(scenario: Scenario, home: str) -> None:
        with driver.serve_model(
            scenario, {"name": "Bash", "input": {"command": f"touch {home}/ran"}}
        ) as url:
            os.environ |= driver.environment(home, url)
            options = ClaudeAgentOptions(allowed_tools=["Bash"], setting_sources=[], cwd=home)
            async for _ in query(prompt="go", options=guard(options, scenario.session)):
                pass

    for verdict, should_run in (None, True), (deny(), False):
        with (
            tempfile.TemporaryDirectory() as home,
            Scripted({"Bash": verdict} if verdict else {}) as haltgate,
        ):
            scenario = Scenario(haltgate.session(), [("Bash", 0)])
            asyncio.run(bash(scenario, home))
            assert Path(home, "ran").exists() == should_run, scenario.model_saw
            assert haltgate.asked == [("Bash", {"command": f"touch {home}/ran"})], haltgate.asked
    print("Bash: guarded")


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name.replace("-", "_")]()
