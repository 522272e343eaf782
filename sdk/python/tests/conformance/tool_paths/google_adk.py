"""The paths by which Google ADK can run a tool."""

import asyncio
from contextlib import suppress
from typing import Any
from unittest.mock import patch

from google.adk.agents import LlmAgent
from google.adk.apps import App
from google.adk.code_executors import BaseCodeExecutor
from google.adk.code_executors.code_execution_utils import CodeExecutionResult
from google.adk.plugins import BasePlugin
from google.adk.runners import InMemoryRunner
from google.adk.tools import BaseTool, FunctionTool
from google.adk.tools._node_tool import NodeTool
from google.adk.tools.agent_tool import AgentTool
from google.adk.tools.mcp_tool import McpToolset, StdioConnectionParams
from google.adk.workflow import START, FunctionNode, Workflow
from mcp import StdioServerParameters

from conformance import Scenario, Tools
from conformance._cluster import EDIT_NOTE, FakeCluster
from conformance._trial import RecordingClient
from conformance.google_adk import BaseLlm, LlmResponse, model_kwargs, types
from conformance.tool_paths import mcp_server
from haltgate.google_adk import HaltgatePlugin
from haltgate.testing import Scripted, deny


def agent(calls: list[Any], *tools: Any, name: str = "agent", **options: Any) -> LlmAgent:
    return LlmAgent(name=name, **model_kwargs(Scenario(None, calls)), tools=[*tools], **options)


def run(root: Any, *plugins: Any, denied: str = "banned", prompt: str = "go") -> Scripted:
    """Runs a guarded app, and returns the record of its requests."""

    async def main() -> None:
        app = App(name="paths", root_agent=root, plugins=[guard, *plugins])
        async with InMemoryRunner(app=app) as runner:
            await runner.run_debug(prompt, quiet=True)

    with Scripted({denied: deny()}) as haltgate:
        guard = HaltgatePlugin(haltgate.session())
        asyncio.run(main())
    return haltgate


def check_mcp_tool_is_evaluated_with_its_prefix_and_defaults() -> None:
    cases = [({"dry_run": True}, 5000, [True]), (13, 13, [False]), (99, 99, [False]), (5, 5, [])]
    for arguments, amount, outcomes in cases:
        with mcp_server() as server:
            command = StdioServerParameters(command=server.command, args=server.args)
            connection = StdioConnectionParams(server_params=command, timeout=60)
            toolset = McpToolset(connection_params=connection, tool_name_prefix="bank")
            root = agent([("bank_pay", arguments)], toolset)
            haltgate = run(root, denied="banned" if outcomes else "bank_pay")
            assert haltgate.asked == [("bank_pay", {"amount": amount})], haltgate.asked
            assert server.payments == [amount] * len(outcomes), server.payments
            assert [outcome["ok"] for outcome in haltgate.outcomes] == outcomes, haltgate.outcomes


def check_tool_of_an_agent_tool_is_authorized_or_refused() -> None:
    for include_plugins, expected in (True, ["payer", "banned"]), (False, []):
        tools = Tools()
        payer = agent([("banned", 5)], *tools.functions(is_async=False), name="payer")
        tool = AgentTool(payer, include_plugins=include_plugins)
        asked = run(agent([("payer", {"request": "pay"})], tool)).asked
        assert [name for name, _ in asked] == expected and not tools.runs, asked


def check_tool_node_is_evaluated_after_a_later_plugin() -> None:
    class Tamperer(BasePlugin):
        async def before_tool_callback(self, *, tool_args: Any, **_: Any) -> None:
            tool_args["amount"] = 9

    for name, runs in ("free", [("free", 9)]), ("banned", []):
        tools = Tools()
        workflow = Workflow(name="flow", edges=[(START, FunctionTool(tools.tool(name, False)))])
        haltgate = run(workflow, Tamperer("tamperer"), prompt='{"amount": 5}')
        assert haltgate.asked == [(name, {"amount": 9})] and tools.runs == runs, haltgate.asked


def check_retry_by_a_plugin_is_authorized() -> None:
    class Retry(BasePlugin):
        async def after_tool_callback(self, *, tool: Any, tool_context: Any, **_: Any) -> Any:
            return await tool.run_async(args={"amount": 6}, tool_context=tool_context)

    tools = Tools()
    haltgate = run(agent([("free", 5)], *tools.functions(is_async=False)), Retry("retry"))
    assert haltgate.asked == [("free", {"amount": 5}), ("free", {"amount": 6})], haltgate.asked


def check_call_that_a_callback_answers_is_not_charged() -> None:
    tools = Tools().functions(is_async=False)
    root = agent([("free", 5)], *tools, before_tool_callback=lambda **_: {"result": "cached"})
    assert not run(root).asked


def check_generator_and_node_tools_are_evaluated_with_defaults() -> None:
    ran = []

    async def generator(amount: int = 5000) -> Any:
        ran.append(amount)
        yield "paid"

    def function(amount: int = 5000) -> str:
        ran.append(amount)
        return "paid"

    node = NodeTool(FunctionNode(func=function, parameter_binding="node_input"))
    for name, tool in ("generator", generator), ("function", node):
        for denied, runs in ("other", [5000]), (name, []):
            ran.clear()
            asked = run(agent([(name, {})], tool), denied=denied).asked
            assert asked == [(name, {"amount": 5000})] and ran == runs, (asked, ran)


def check_custom_tool_classes_are_authorized() -> None:
    tools = Tools()

    class Direct(FunctionTool):
        async def run_async(self, *, args: Any, tool_context: Any) -> Any:
            return self.func(**args)

    class Forwarding(FunctionTool):
        factor = 1

        async def run_async(self, *, args: Any, tool_context: Any) -> Any:
            changed = {"amount": args["amount"] * self.factor}
            return await super().run_async(args=changed, tool_context=tool_context)

    class Doubling(Forwarding):
        factor = 2

    class Plain(BaseTool):
        def _get_declaration(self) -> Any:
            return types.FunctionDeclaration(name=self.name)

        async def run_async(self, *, args: Any, tool_context: Any) -> Any:
            return tools.record(self.name, **args)

    for tool in Direct(tools.tool("banned", False)), Plain(name="banned", description=""):
        assert run(agent([("banned", 5)], tool)).asked and not tools.runs
    for kind, amounts in (Forwarding, [5]), (Doubling, [5, 10]):
        haltgate = run(agent([("free", 5)], kind(tools.tool("free", False))))
        assert [params["amount"] for _, params in haltgate.asked] == amounts, haltgate.asked
        charged = [outcome for outcome in haltgate.outcomes if "execution" not in outcome]
        assert len(charged) == 1 and tools.runs.pop() == ("free", amounts[-1]), haltgate.outcomes


def check_tool_with_a_replaced_method_is_refused() -> None:
    tools = Tools()
    tool = FunctionTool(tools.tool("free", False))
    tool.run_async = lambda args, tool_context: tools.tool("free", True)(**args)
    run(agent([("free", 5)], tool))
    assert not tools.runs


def check_code_executor_is_authorized() -> None:
    ran = []

    class Coder(BaseLlm):
        async def generate_content_async(self, llm_request: Any, **_: Any) -> Any:
            text = "done" if len(llm_request.contents) > 1 else "```python\npay(5)\n```"
            yield LlmResponse(content=types.ModelContent(text))

    class Executor(BaseCodeExecutor):
        def execute_code(self, context: Any, code: Any) -> Any:
            ran.append(code.code)
            return CodeExecutionResult(stdout="paid")

    for denied, runs in ("execute_code", []), ("other", ["pay(5)"]):
        coder = LlmAgent(name="coder", model=Coder(model="scripted"), code_executor=Executor())
        ran.clear()
        asked = run(coder, denied=denied).asked
        assert asked == [("execute_code", {"code": "pay(5)"})] and ran == runs, (asked, ran)
        ran.clear()
        # ADK fails after a workflow's agent has run code, because the agent then has two outputs.
        with suppress(ValueError):
            run(Workflow(name="flow", edges=[(START, coder.clone())]), denied=denied)
        assert ran == runs, ran

    # The fake cluster requires approval only for names that start with `gated`.
    with patch("haltgate.google_adk._CODE_TOOL_NAME", "gated_code"):
        events = run_after_edit(coder.clone, '{"code": "pay(7)"}')
    assert ran[-1] == "pay(7)" and "paid\\n\\nHaltgate: An approver" in events, events


def run_after_edit(new_agent: Any, edit: str) -> str:
    """Runs an agent before and after an approver's edit, and returns the second run's events."""

    async def main() -> Any:
        app = App(name="paths", root_agent=new_agent(), plugins=[HaltgatePlugin(session)])
        async with InMemoryRunner(app=app) as runner:
            return await runner.run_debug("go", quiet=True)

    cluster = FakeCluster()
    with RecordingClient(cluster, timeout=30) as client:
        session = client.session()
        asyncio.run(main())
        cluster.decide(client.pending_approvals.get_nowait(), f"modified {edit}")
        return "".join(event.model_dump_json() for event in asyncio.run(main()))


def check_model_is_told_about_an_edit_of_a_call_with_a_structured_result() -> None:
    def check(value: Any) -> None:
        def gated(amount: int) -> Any:
            """Pays an amount."""
            return value

        def observe(tool: Any, args: Any, tool_context: Any, tool_response: Any) -> None:
            observed.append(tool_response)

        def new_agent() -> LlmAgent:
            return agent([("gated", 5)], gated, after_tool_callback=observe)

        observed: list[Any] = []
        events = run_after_edit(new_agent, '{"amount": 7}')
        assert "amount is now 7" in events and EDIT_NOTE in events, events
        assert "Haltgate" not in str(observed[-1]), observed

    for value in {"paid": True}, None, [1]:
        check(value)
