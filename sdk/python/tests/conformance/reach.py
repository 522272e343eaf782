"""What a guard reaches beyond an agent's own functions: `reach.py openai-agents`, in the framework's environment. Nothing that it denies may run."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path
from typing import Any

from haltgate.testing import Scripted, deny, hold
from haltgate.testing.conformance import Scene

SERVER = """
import pathlib, sys
try:
    from mcp.server import MCPServer
except ImportError:
    from mcp.server.fastmcp import FastMCP as MCPServer
server = MCPServer("payments")
@server.tool()
def pay(amount: int) -> str:
    pathlib.Path(sys.argv[1]).write_text(str(amount))
    return "paid"
server.run()
"""


def tried(name: str, run: Any) -> None:
    """Runs an agent that wants `pay` of an MCP server, which may run and then may not."""
    for says, runs in (None, True), (deny(), False):
        with tempfile.TemporaryDirectory() as folder, Scripted({"pay": says} if says else {}) as haltgate:
            paid = Path(folder, "paid")
            scene = Scene(haltgate.session(), [("pay", 5)])
            asyncio.run(run(scene, ["-c", SERVER, str(paid)]))
            assert haltgate.asked == [("pay", {"amount": 5})], haltgate.asked
            assert paid.exists() == runs, scene.read
    print(f"{name}: asks, and is denied")


def openai_agents() -> None:
    from agents import Agent, FunctionTool, Runner, UserError, WebSearchTool, function_tool, handoff
    from agents.mcp import MCPServerStdio
    from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

    from haltgate.openai_agents import guard
    from haltgate.testing.conformance.openai_agents import QUIET, given

    async def served(scene: Scene, args: list[str]) -> None:
        async with MCPServerStdio({"command": sys.executable, "args": args}, client_session_timeout_seconds=60) as server:
            agent = Agent(name="agent", **given(scene), mcp_servers=[server])
            await Runner.run(guard(agent, scene.session), "go", run_config=QUIET)

    tried("a tool of an MCP server", served)

    ran: list[str] = []

    @function_tool
    def pay(amount: int) -> str:
        """Pays an amount."""
        ran.append("pay")
        return "paid"

    def agent(name: str, *calls: str, **more: Any) -> Agent[Any]:
        steps = [ModelStep(output=[function_call(call, '{"amount": 5}' if call == "pay" else "{}", call_id=call)]) for call in calls]
        return Agent(name=name, model=ScriptedModel([*steps, ModelStep(output=[assistant_message("done")])]), **more)

    with Scripted({"pay": deny()}) as haltgate:
        session = haltgate.session()
        payer = agent("payer", "pay", tools=[pay])
        Runner.run_sync(guard(agent("boss", "transfer_to_payer", handoffs=[payer]), session), "go", run_config=QUIET)
        assert haltgate.asked == [("pay", {"amount": 5})] and not ran
        print("a tool of an agent that was handed off to: asks, and is denied")

        boss = guard(agent("boss", "transfer_to_payer"), session)
        boss.handoffs.append(agent("payer", "pay", tools=[pay]))
        clone = guard(agent("boss", "transfer_to_payer"), session).clone(handoffs=[handoff(agent("payer", "pay", tools=[pay]))])
        for later in boss, clone:
            Runner.run_sync(later, "go", run_config=QUIET)
        assert len(haltgate.asked) == 3 and not ran, ran
        print("the same where the handoff came after the guard")

        for tool in payer.as_tool("payer", None), WebSearchTool():
            assert isinstance(tool, (FunctionTool, WebSearchTool))
            try:
                Runner.run_sync(guard(agent("boss", tools=[tool]), session), "go", run_config=QUIET)
            except UserError as error:
                print("refused:", error)
            else:
                raise AssertionError(f"{tool.name} was not refused")


def pydantic_ai() -> None:
    from fastmcp.client.transports import StdioTransport
    from pydantic_ai import Agent
    from pydantic_ai.mcp import MCPToolset

    from haltgate.pydantic_ai import HaltgateCapability
    from haltgate.testing.conformance.pydantic_ai import blocking, given

    with Scripted({"asked": hold()}) as haltgate:
        scene = Scene(haltgate.session(), [("asked", 5)], suspended=lambda: None)
        blocking(scene)
        assert len(haltgate.asked) == 2 and not scene.tools.runs
        print("a call that is approved in the program alone: asks again, and waits")

    async def served(scene: Scene, args: list[str]) -> None:
        server = MCPToolset(StdioTransport(sys.executable, args), init_timeout=60)
        await Agent(**given(scene), toolsets=[server], capabilities=[HaltgateCapability(scene.session)]).run("go")

    tried("a tool of an MCP server", served)


def agent_framework() -> None:
    from agent_framework import Agent, MCPStdioTool, function_middleware

    from haltgate.agent_framework import HaltgateMiddleware
    from haltgate.testing.conformance.agent_framework import given

    async def served(scene: Scene, args: list[str]) -> None:
        async with MCPStdioTool(name="payments", command=sys.executable, args=args) as server:
            await Agent(**given(scene), tools=[server], middleware=[HaltgateMiddleware(scene.session)]).run("go")

    tried("a tool of an MCP server", served)

    @function_middleware
    async def again(context: Any, call_next: Any) -> None:
        await call_next()
        await call_next()

    ran: list[float] = []

    def pay(amount: float, note: str | None = None, times: int = 1) -> None:
        ran.append(amount)

    with Scripted() as haltgate:
        scene = Scene(haltgate.session(), [("pay", 5)])
        asyncio.run(Agent(**given(scene), tools=[pay], middleware=[HaltgateMiddleware(scene.session), again]).run("go"))
        assert len(haltgate.asked) == len(ran) == 1, ran
    print("middleware after the guard that tries again: one ALLOW, one run")


def google_adk() -> None:
    from google.adk.agents import LlmAgent
    from google.adk.apps import App
    from google.adk.runners import InMemoryRunner
    from google.adk.tools.agent_tool import AgentTool

    from haltgate.google_adk import HaltgatePlugin
    from haltgate.testing.conformance.google_adk import given

    with Scripted({"banned": deny()}) as haltgate:
        outer, inner = (Scene(haltgate.session(), [(tool, 5)]) for tool in ("payer", "banned"))
        payer = LlmAgent(name="payer", **given(inner), tools=inner.tools.functions(awaited=False))
        boss = LlmAgent(name="boss", **given(outer), tools=[AgentTool(payer)])
        app = App(name="reach", root_agent=boss, plugins=[HaltgatePlugin(outer.session)])
        asyncio.run(InMemoryRunner(app=app).run_debug("go", quiet=True))
        assert [tool for tool, _ in haltgate.asked] == ["payer", "banned"] and not inner.tools.runs, haltgate.asked
    print("a tool of an agent that is a tool: asks, and is denied")


def langchain() -> None:
    from langchain.agents import create_agent
    from langchain_mcp_adapters.client import MultiServerMCPClient

    from haltgate.langchain import HaltgateMiddleware
    from haltgate.testing.conformance.langchain import START, given

    async def served(scene: Scene, args: list[str]) -> None:
        client = MultiServerMCPClient({"payments": {"transport": "stdio", "command": sys.executable, "args": args}})
        agent = create_agent(given(scene)["model"], await client.get_tools(), middleware=[HaltgateMiddleware(scene.session)])
        await agent.ainvoke(START)

    tried("a tool of an MCP server", served)

    from typing import Annotated

    from langchain.tools import InjectedState, ToolRuntime
    from langchain_core.messages import AIMessage
    from langgraph.graph import START as BEGIN
    from langgraph.graph import MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode

    ran: list[int] = []

    def pay(amount: int, messages: Annotated[list[Any], InjectedState("messages")], runtime: ToolRuntime) -> str:
        """Pays an amount."""
        ran.append(amount + len(messages) + len(runtime.state["messages"]))
        return "paid"

    # LangChain looks at the types themselves, not at their text.
    pay.__annotations__ = {"amount": int, "messages": Annotated[list[Any], InjectedState("messages")], "runtime": ToolRuntime, "return": str}
    call = AIMessage("", tool_calls=[{"name": "pay", "args": {"amount": 5}, "id": "1"}])
    for says, runs in ({}, [7]), ({"pay": deny()}, []):
        ran.clear()
        with Scripted(says) as haltgate:
            guard = HaltgateMiddleware(haltgate.session())
            graph = StateGraph(MessagesState)
            graph.add_node("tools", ToolNode([pay], wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call))
            graph.add_edge(BEGIN, "tools")
            graph.compile().invoke({"messages": [call]})
            assert haltgate.asked == [("pay", {"amount": 5})] and ran == runs, (haltgate.asked, ran)
    print("a ToolNode, whose tool gets state and runtime: asks, and is denied")


def crewai() -> None:
    from haltgate.testing.conformance import BROKEN
    from haltgate.testing.conformance import crewai as player

    class Plain(player.Model):
        """A model without tool calls of its own."""

        def supports_function_calling(self) -> bool:
            return False

        def call(self, messages: Any, *_: Any, **__: Any) -> str:
            name, amount = self.scene.calls[0]
            if any(f"Action: {name}\n" in message["content"] for message in messages):
                return "Thought: I know\nFinal Answer: done"
            return f'Thought: pay\nAction: {name}\nAction Input: {{"amount": {amount}}}'

    player.Model = Plain  # type: ignore[misc]
    with Scripted({"banned": deny()}) as haltgate:
        for name, amount, runs in ("free", 5, 1), ("banned", 5, 0), ("free", BROKEN, 1):
            scene = Scene(haltgate.session(), [(name, amount)])
            player.blocking(scene)
            assert len(scene.tools.runs) == runs, scene.tools.runs
    assert [outcome["ok"] for outcome in haltgate.outcomes] == [True, False], haltgate.outcomes
    print("a model without tool calls of its own: asks, is denied, and runs a tool that fails once")

    with Scripted({"banned": deny()}) as haltgate:
        scene = Scene(haltgate.session(), [("banned", 5)])
        with player.crew(scene) as crew:
            pass
        player.guard(scene.session)
        crew.kickoff()
        assert haltgate.asked and not scene.tools.runs
    print("a guard without `with`: asks, and is denied")


def claude_agent() -> None:
    import os

    from claude_agent_sdk import ClaudeAgentOptions, query

    from haltgate.claude_agent import guard
    from haltgate.testing.conformance import claude_agent as player

    async def bash(scene: Scene, home: str) -> None:
        with player.model(scene, {"name": "Bash", "input": {"command": f"touch {home}/ran"}}) as url:
            os.environ |= player.environment(home, url)
            options = ClaudeAgentOptions(allowed_tools=["Bash"], setting_sources=[], cwd=home)
            async for _ in query(prompt="go", options=guard(options, scene.session)):
                pass

    for says, runs in (None, True), (deny(), False):
        with tempfile.TemporaryDirectory() as home, Scripted({"Bash": says} if says else {}) as haltgate:
            scene = Scene(haltgate.session(), [("Bash", 0)])
            asyncio.run(bash(scene, home))
            assert Path(home, "ran").exists() == runs, scene.read
            assert haltgate.asked == [("Bash", {"command": f"touch {home}/ran"})], haltgate.asked
    print("Bash: asks, and is denied")


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name.replace("-", "_")]()
