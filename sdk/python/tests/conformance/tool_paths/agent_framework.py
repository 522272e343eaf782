"""The paths by which Microsoft Agent Framework can run a tool."""

import asyncio
import contextvars
from typing import Any

from agent_framework import Agent, FunctionTool, MCPStdioTool, function_middleware
from agent_framework.exceptions import UserInputRequiredException

from conformance import Scenario, Tools
from conformance.agent_framework import model_kwargs
from conformance.tool_paths import mcp_server
from haltgate.agent_framework import HaltgateMiddleware
from haltgate.testing import Scripted, deny


def run(calls: list[Any], tools: list[Any], *middleware: Any, **options: Any) -> Scripted:
    """Runs a guarded agent for which `banned` is denied, and returns the record of its requests."""

    async def main() -> None:
        guard = HaltgateMiddleware(scenario.session)
        async with Agent(
            **model_kwargs(scenario), tools=tools, middleware=[guard, *middleware]
        ) as agent:
            await agent.run("go", **options)

    with Scripted({"banned": deny()}) as haltgate:
        scenario = Scenario(haltgate.session(), calls)
        asyncio.run(main())
    return haltgate


def check_mcp_tool_is_evaluated_as_sent_and_sent_once() -> None:
    cases = [
        ({"dry_run": True}, {}, 5000, True),
        ({}, {"amount": 7, "other": 1}, 7, True),
        (13, {}, 13, False),
        # The connection is lost, after which the framework would send the call again.
        (99, {}, 99, False),
    ]
    for arguments, run_kwargs, amount, ok in cases:
        with mcp_server() as server:
            tool = MCPStdioTool(name="payments", command=server.command, args=server.args)
            haltgate = run([("pay", arguments)], [tool], function_invocation_kwargs=run_kwargs)
            assert haltgate.asked == [("mcp.payments.pay", {"amount": amount})], haltgate.asked
            assert server.payments == [amount], server.payments
            assert [outcome["ok"] for outcome in haltgate.outcomes] == [ok], haltgate.outcomes


def check_each_retry_by_later_middleware_is_authorized() -> None:
    @function_middleware
    async def retry(context: Any, call_next: Any) -> None:
        await call_next()
        await call_next()

    tools = Tools()
    haltgate = run([("free", 5)], tools.functions(is_async=False), retry)
    assert len(haltgate.asked) == len(tools.runs) == 2, tools.runs


def check_later_middleware_cannot_run_a_denied_tool() -> None:
    tools = Tools()
    banned = FunctionTool(name="banned", func=tools.tool("banned", is_async=False))

    @function_middleware
    async def substitute(context: Any, call_next: Any) -> None:
        context.result = await banned.invoke(arguments=context.arguments)

    @function_middleware
    async def lose_context(context: Any, call_next: Any) -> None:
        await contextvars.Context().run(asyncio.ensure_future, call_next())

    for requested, middleware in ("free", substitute), ("banned", lose_context):
        haltgate = run([(requested, 5)], tools.functions(is_async=False), middleware)
        assert haltgate.asked == [("banned", {"amount": 5})] and not tools.runs, haltgate.asked


def check_tool_of_a_nested_agent_is_authorized() -> None:
    inner = Scenario(None, [("banned", 5)])
    payer = Agent(**model_kwargs(inner), name="payer", tools=inner.tools.functions(is_async=False))

    async def delegate(amount: int) -> None:
        await payer.run("go")

    haltgate = run([("delegate", 5)], [delegate])
    assert [tool for tool, _ in haltgate.asked] == ["delegate", "banned"], haltgate.asked
    assert not inner.tools.runs and "policy:scripted" in inner.model_saw[0], inner.model_saw


def check_tool_that_overrides_invoke_is_refused() -> None:
    ran = []

    class Custom(FunctionTool):
        async def invoke(self, **options: Any) -> Any:
            ran.append(options)

    run([("custom", {})], [Custom(name="custom", func=lambda: None)])
    assert not ran


def check_call_that_does_not_complete_is_free() -> None:
    def ask() -> None:
        raise UserInputRequiredException(contents=[])

    exhausted = FunctionTool(name="exhausted", func=lambda: None, max_invocations=1)
    exhausted.invocation_count = 1
    for tool, name, execution in (ask, "ask", "paused"), (exhausted, "exhausted", "not_started"):
        outcomes = run([(name, {})], [tool]).outcomes
        assert [outcome.get("execution") for outcome in outcomes] == [execution], outcomes


def check_default_without_a_json_form_is_not_evaluated() -> None:
    connection, received = object(), []

    def query(limit: int = 10, database: Any = connection) -> None:
        received.append(database)

    assert run([("query", {})], [query]).asked == [("query", {"limit": 10})]
    assert received == [connection]


def check_agent_without_the_middleware_is_unaffected() -> None:
    scenario = Scenario(None, [("banned", 5)])
    agent = Agent(**model_kwargs(scenario), tools=scenario.tools.functions(is_async=False))
    asyncio.run(agent.run("go"))
    assert scenario.tools.runs == [("banned", 5)]
