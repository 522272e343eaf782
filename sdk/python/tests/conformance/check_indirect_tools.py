"""Confirms that an adapter guards indirect tools, such as MCP tools and those of nested agents.

Run `python -m conformance.check_indirect_tools ADAPTER` in the framework's environment. It runs the
function below that is named after the adapter, or else the adapter's module in `tool_paths`.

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

from conformance import MAX_RUNS, Scenario
from conformance.tool_paths import run_checks
from haltgate.testing import Scripted, deny, require_approval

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

    from conformance.openai_agents import NO_TRACING, model_kwargs
    from haltgate.openai_agents import guard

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

    from conformance.pydantic_ai import model_kwargs, run_sync
    from haltgate.pydantic_ai import HaltgateCapability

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


def langchain() -> None:
    from langchain.agents import create_agent

    from conformance.langchain import START, model_kwargs
    from haltgate.langchain import HaltgateMiddleware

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


if __name__ == "__main__":
    for name in sys.argv[1:]:
        adapter = name.replace("-", "_")
        if adapter in globals():
            globals()[adapter]()
        else:
            run_checks(adapter)
