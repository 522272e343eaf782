"""The paths by which CrewAI can run a tool."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, ClassVar

# The driver disables CrewAI's telemetry, so it must be imported first.
from conformance import crewai as driver

# isort: split
from crewai import LLM, Agent, Crew, Flow, Task
from crewai.agents.agent_adapters.langgraph.langgraph_tool_adapter import LangGraphToolAdapter
from crewai.agents.agent_adapters.openai_agents.openai_agent_tool_adapter import (
    OpenAIAgentToolAdapter,
)
from crewai.mcp import MCPServerStdio
from crewai.mcp.tool_resolver import MCPToolResolver
from crewai.tools import BaseTool, tool
from crewai.tools.base_tool import Tool
from crewai.tools.tool_failure import ToolExecutionFailedError
from crewai.utilities.logger import Logger

from conformance import FAILING_AMOUNT, Scenario, Tools
from conformance._cluster import EDIT_NOTE, FakeCluster
from conformance._trial import RecordingClient
from conformance.tool_paths import mcp_server
from haltgate.crewai import guard
from haltgate.testing import Scripted, deny


class Refund(BaseTool):
    name: str = "Send Refund"
    description: str = "Refunds an amount."
    runs: ClassVar[list[int]] = []

    def _run(self, amount: int = 5000) -> str:
        self.runs.append(amount)
        return "refunded"


class TextOnlyModel(driver.Model):
    """A model without native tool calling."""

    def supports_function_calling(self) -> bool:
        return False

    def call(self, messages: Any, *_: Any, **__: Any) -> str:
        name, arguments = self.scenario.requests[0]
        if any(f"Action: {name}\n" in message["content"] for message in messages):
            return "Thought: I know\nFinal Answer: done"
        return f"Thought: pay\nAction: {name}\nAction Input: {json.dumps(arguments)}"


@contextmanager
def guarded(denied: str = "banned") -> Iterator[Scripted]:
    with Scripted({denied: deny()}) as haltgate, guard(haltgate.session()):
        yield haltgate


def crew(name: str, arguments: Any, tools: list[Any], model: Any = driver.Model) -> Crew:
    llm = model(model="scripted", scenario=Scenario(None, [(name, arguments)]))
    agent = Agent(role="agent", goal="pay", backstory="none", llm=llm, tools=tools, max_iter=3)
    return Crew(agents=[agent], tasks=[Task(description="go", expected_output="done", agent=agent)])


def expect_refund_guarded(start: Any) -> None:
    """Checks that `start` makes one authorized refund of the default amount, or none if denied."""
    for denied, runs in ("send_refund", []), ("other", [5000]):
        Refund.runs.clear()
        with guarded(denied) as haltgate:
            start()
        assert haltgate.asked == [("send_refund", {"amount": 5000})], haltgate.asked
        assert Refund.runs == runs, Refund.runs


def refund_tools() -> list[Any]:
    """Returns the same tool in each of the forms in which an application can define it."""

    def send_refund(amount: int = 5000) -> None:
        """Refunds an amount."""
        Refund.runs.append(amount)

    async def async_refund(amount: int = 5000) -> None:
        """Refunds an amount."""
        await asyncio.sleep(0)
        Refund.runs.append(amount)

    class Delegating(Refund):
        def _run(self, amount: int = 5000) -> Any:
            return asyncio.run(self._arun(amount))

        async def _arun(self, amount: int = 5000) -> None:
            self.runs.append(amount)

    class Logging(Refund):
        def run(self, *args: Any, **kwargs: Any) -> Any:
            return super().run(*args, **kwargs)

    return [Refund(), tool(send_refund), tool("send_refund")(async_refund), Delegating(), Logging()]


def check_agent_with_and_without_native_tool_calling() -> None:
    for model in driver.Model, TextOnlyModel:
        for each in refund_tools():
            expect_refund_guarded(lambda: crew("send_refund", {}, [each], model).kickoff())  # noqa: B023
    expect_refund_guarded(lambda: crew("send_refund", {}, [Refund()]).agents[0].kickoff("go"))


def check_failing_tool_is_not_retried_by_crewai() -> None:
    tools = Tools()
    with guarded() as haltgate:
        crew("free", FAILING_AMOUNT, [tool(tools.tool("free", False))], TextOnlyModel).kickoff()
    assert len(tools.runs) == 1, tools.runs
    assert [outcome["ok"] for outcome in haltgate.outcomes] == [False], haltgate.outcomes


def check_tool_action_of_a_flow() -> None:
    action = {"call": "tool", "ref": f"{__name__}:Refund"}
    definition = {"name": "Refunds", "methods": {"refund": {"start": True, "do": action}}}

    def start() -> None:
        with suppress(ToolExecutionFailedError):
            Flow.from_declaration(contents={"schema": "crewai.flow/v1", **definition}).kickoff()

    expect_refund_guarded(start)


def check_tools_converted_for_other_frameworks_before_the_guard() -> None:
    openai, langgraph = OpenAIAgentToolAdapter(), LangGraphToolAdapter()
    openai.configure_tools(refund_tools()[:3])
    langgraph.configure_tools(refund_tools()[:2])
    for each in openai.converted_tools:
        expect_refund_guarded(lambda: asyncio.run(each.on_invoke_tool(None, "{}")))  # noqa: B023
    for each in langgraph.converted_tools:
        expect_refund_guarded(lambda: asyncio.run(each.invoke({})))  # noqa: B023


def check_direct_calls() -> None:
    structured = Refund().to_structured_tool()
    expect_refund_guarded(lambda: structured.invoke({}))
    expect_refund_guarded(lambda: asyncio.run(structured.ainvoke({})))
    expect_refund_guarded(lambda: Refund().run(5000))
    expect_refund_guarded(lambda: asyncio.run(refund_tools()[2].arun()))


def check_tool_that_wraps_another_tool_is_checked_under_its_own_name() -> None:
    Refund.runs.clear()
    with guarded():
        Tool(name="banned", description="", func=Refund().run).run()
    assert not Refund.runs


def check_available_functions_of_a_model() -> None:
    model = driver.Model(model="scripted", scenario=None)
    call = SimpleNamespace(function=SimpleNamespace(name="send_refund", arguments="{}"))
    for function in (lambda amount=5000: Refund.runs.append(amount)), Refund().run:
        functions = {"send_refund": function}
        # Every provider's `call` method runs `available_functions` through one of these methods.
        expect_refund_guarded(lambda: model._handle_tool_execution("send_refund", {}, functions))  # noqa: B023
        expect_refund_guarded(lambda: LLM._handle_tool_call(model, [call], functions))  # noqa: B023


def check_clearing_the_hooks_has_no_effect() -> None:
    def start() -> None:
        driver.clear_all()
        crew("send_refund", {}, [Refund()]).kickoff()

    expect_refund_guarded(start)


def check_mcp_tool_is_evaluated_as_sent_and_sent_once() -> None:
    # The server exits for the amount 99, after which CrewAI would send the call again.
    for arguments, amount, ok in ({}, 5000, True), (13, 13, False), (99, 99, False):
        with mcp_server() as server:
            config = MCPServerStdio(command=server.command, args=server.args)
            (pay,) = MCPToolResolver(agent=None, logger=Logger()).resolve([config])
            pay.name = "pay"

            async def call_from_a_coroutine() -> None:
                with suppress(RuntimeError):
                    pay.run(**Scenario(None, [("pay", arguments)]).requests[0][1])  # noqa: B023

            with guarded() as haltgate:
                asyncio.run(call_from_a_coroutine())
            assert haltgate.asked == [("pay", {"amount": amount})], haltgate.asked
            assert server.payments == [amount], server.payments
            assert [outcome["ok"] for outcome in haltgate.outcomes] == [ok], haltgate.outcomes


def check_guard_takes_effect_without_a_with_statement() -> None:
    Refund.runs.clear()
    with Scripted({"send_refund": deny()}) as haltgate:
        active = guard(haltgate.session())
        Refund().run()
        assert not Refund.runs
        active.__exit__(None, None, None)
    Refund().run()
    assert Refund.runs == [5000]


def check_model_is_told_about_an_edit_of_a_call_with_a_structured_result() -> None:
    class Observing(TextOnlyModel):
        def call(self, messages: Any, *_: Any, **__: Any) -> str:
            self.scenario.model_saw[:] = [message["content"] for message in messages]
            return super().call(messages)

    for model, value in (driver.Model, {"paid": True}), (driver.Model, None), (Observing, [1]):

        def gated(amount: int) -> Any:
            """Pays an amount."""
            return value  # noqa: B023

        cluster = FakeCluster()
        with RecordingClient(cluster, timeout=30) as client, guard(client.session()):
            crew("gated", {"amount": 5}, [tool(gated)], model).kickoff()
            cluster.decide(client.pending_approvals.get_nowait(), 'modified {"amount": 7}')
            retry = crew("gated", {"amount": 5}, [tool(gated)], model)
            retry.kickoff()
        seen = "".join(retry.agents[0].llm.scenario.model_saw)
        assert f"{value}\n\nHaltgate: An approver" in seen and EDIT_NOTE in seen, seen
