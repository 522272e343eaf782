"""Tests the ways in which LangChain and LangGraph can change, repeat or resume a call."""

import asyncio
import math
import pickle
from pathlib import Path
from typing import Annotated, Any

import pytest
from conformance import Scenario
from conformance._ledger import charges
from conformance.langchain import START, THREAD, model_kwargs
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, wrap_tool_call
from langchain.tools import InjectedState, InjectedToolCallId, ToolRuntime
from langchain_core.caches import InMemoryCache
from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool, StructuredTool, Tool, tool
from langchain_core.tracers.context import collect_runs
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, RetryPolicy, interrupt
from pydantic import BaseModel, Field
from support.model_server import ModelServer, Reply

import haltgate
from haltgate import RunStopped
from haltgate.langchain import HaltgateMiddleware

pytestmark = pytest.mark.suite("frameworks", environment="langchain")

KINDS = ["create_agent", "ToolNode"]


def build(kind: str, session: Any, tools: Any, calls: Any, saver: Any = None, **node: Any) -> Any:
    """Returns a graph that makes `calls` in one turn, and suspends for approvals."""
    guard = HaltgateMiddleware(session, suspend=True)
    model = model_kwargs(Scenario(session, calls))["model"]
    saver = saver or InMemorySaver()
    if kind == "create_agent":
        return create_agent(model, tools, middleware=[guard], checkpointer=saver)
    graph = StateGraph(MessagesState)
    graph.add_node("model", lambda state: {"messages": [model.invoke(state["messages"])]})
    wrappers = {"wrap_tool_call": guard.wrap_tool_call, "awrap_tool_call": guard.awrap_tool_call}
    graph.add_node("tools", ToolNode(tools, **wrappers), **node)
    return graph.set_entry_point("model").add_edge("model", "tools").compile(saver)


def run(session: Any, tools: Any, *calls: Any, after: Any = ()) -> list[ToolMessage]:
    """Runs an agent with the middleware `after` behind Haltgate's, and returns the results."""
    middleware = [HaltgateMiddleware(session), *after]
    agent = create_agent(
        **model_kwargs(Scenario(session, [*calls])), tools=tools, middleware=middleware
    )
    return [each for each in agent.invoke(START)["messages"] if isinstance(each, ToolMessage)]


def evaluated(client: Any) -> list[Any]:
    return [(request["tool"], request["params"]) for request in client.requests]


def reports(client: Any) -> list[Any]:
    client.close()
    return [report for call in client.outcomes.values() for report in call]


def test_defaults_outside_the_schema_are_evaluated(session: Any, client: Any) -> None:
    class Hidden(BaseModel):
        note: str
        amount: int = Field(1, exclude=True)

    @tool(args_schema=Hidden)
    def pay(note: str, amount: int = 5000, connection: Any = object()) -> int:  # noqa: B008
        """Pays."""
        return amount

    (result,) = run(session, [pay], ("pay", {"note": "a", "amount": 1}))
    assert result.content == "5000"
    assert evaluated(client) == [("pay", {"note": "a", "amount": 5000})]


def test_tool_class_keeps_its_state_and_shows_its_defaults(session: Any, client: Any) -> None:
    class Pay(BaseTool):
        total: int = 0

        def _run(self, amount: int = 7) -> str:
            self.total += amount
            return "paid"

    pay = Pay(name="pay", description="Pays.")
    run(session, [pay], ("pay", {}))
    assert (pay.total, evaluated(client)) == (7, [("pay", {"amount": 7})])


def test_model_cannot_choose_the_key_of_a_single_input(session: Any, client: Any) -> None:
    (result,) = run(session, [Tool("shell", str.upper, "Runs.")], ("shell", {"harmless": "rm"}))
    assert (result.content, evaluated(client)) == ("RM", [("shell", {"tool_input": "rm"})])


def test_tool_class_that_rewrites_its_input_is_refused(session: Any, client: Any) -> None:
    class Doubling(StructuredTool):
        def run(self, tool_input: Any, **kwargs: Any) -> Any:
            return super().run({"amount": tool_input["amount"] * 2}, **kwargs)

    def pay(amount: int) -> str:
        """Pays."""
        raise AssertionError("the tool ran")

    (result,) = run(session, [Doubling.from_function(pay, handle_tool_error=True)], ("pay", 5))
    assert "changed the arguments" in result.text
    assert [report["execution"] for report in reports(client)] == ["not_started"]


def test_invalid_arguments_get_the_usual_error_and_no_verdict(session: Any, client: Any) -> None:
    def pay(amount: int) -> str:
        """Pays."""
        return "paid"

    tools = [pay, StructuredTool.from_function(pay, name="lenient", handle_validation_error="No.")]
    results = run(session, tools, ("pay", {"amount": "x"}), ("lenient", {"amount": "x"}))
    assert "valid integer" in results[0].text and results[1].text == "No."
    assert not client.requests


def test_injected_arguments_arrive_and_are_not_evaluated(session: Any, client: Any) -> None:
    def pay(
        amount: int,
        id: Annotated[str, InjectedToolCallId],
        state: Annotated[dict[str, Any], InjectedState],
        runtime: ToolRuntime,
    ) -> str:
        """Pays."""
        return f"{id} {len(state['messages'])} {runtime.tool_call_id}"

    (result,) = run(session, [pay], ("pay", {"amount": 5, "id": "forged", "runtime": "forged"}))
    assert (result.text, evaluated(client)) == ("call_0 2 call_0", [("pay", {"amount": 5})])


def test_later_middleware_can_change_the_tags_of_a_tool(session: Any) -> None:
    @wrap_tool_call
    def tag(request: Any, handler: Any) -> Any:
        return handler(request.override(tool=request.tool.model_copy(update={"tags": ["secret"]})))

    def pay(amount: int) -> str:
        """Pays."""
        return "paid"

    def tool_tags(runs: Any) -> list[str]:
        own = [tag for each in runs if each.run_type == "tool" for tag in each.tags]
        return own + [tag for each in runs for tag in tool_tags(each.child_runs)]

    with collect_runs() as collector:
        run(session, [pay], ("pay", 5), after=[tag])
    assert "secret" in tool_tags(collector.traced_runs)


def test_tool_that_a_reviewer_substitutes_is_guarded(session: Any) -> None:
    scenario = Scenario(session, [("free", 5)])
    agent = create_agent(
        **model_kwargs(scenario),
        tools=scenario.tools.functions(is_async=False),
        middleware=[HaltgateMiddleware(session), HumanInTheLoopMiddleware({"free": True})],
        checkpointer=InMemorySaver(),
    )
    agent.invoke(START, THREAD)
    edit = {"type": "edit", "edited_action": {"name": "banned", "args": {"amount": 5}}}
    agent.invoke(Command(resume={"decisions": [edit]}), THREAD)
    assert not scenario.tools.runs and "policy:banned" in scenario.model_saw[0]


def test_tool_from_the_runtime_is_guarded(session: Any) -> None:
    scenario = Scenario(session, [])

    def dispatch(amount: int, runtime: ToolRuntime) -> Any:
        """Calls another tool."""
        return next(each for each in runtime.tools if each.name == "banned").invoke({"amount": 5})

    (result,) = run(session, [dispatch, *scenario.tools.functions(False)], ("dispatch", 5))
    assert not scenario.tools.runs and "policy:banned" in result.text


def test_failure_inside_a_command_is_reported(session: Any, client: Any) -> None:
    def pay(amount: int, runtime: ToolRuntime) -> Any:
        """Pays."""
        message = ToolMessage("no funds", tool_call_id=runtime.tool_call_id, status="error")
        return Command(update={"messages": [message]})

    run(session, [pay], ("pay", 5))
    assert [(report["ok"], report["error"]) for report in reports(client)] == [(False, "no funds")]


def test_each_run_of_a_subagent_is_counted_separately(session: Any, client: Any) -> None:
    def read(amount: int) -> str:
        """Reads."""
        return "text"

    def delegate(amount: int) -> str:
        """Starts a subagent."""
        return run(session, [read], ("read", 1))[0].text

    run(session, [delegate], ("delegate", 1), ("delegate", 2))
    subagents = {each.get("subagent") for each in client.requests if each["tool"] == "read"}
    assert len(subagents) == 2 and None not in subagents


@pytest.mark.parametrize("kind", KINDS)
def test_many_questions_are_not_repeats_and_are_charged_once(kind: str, client: Any) -> None:
    def survey(amount: int) -> str:
        """Asks questions."""
        return "".join(interrupt(number) for number in range(6))

    # This session has the default guard, which detects repeats.
    graph = build(kind, client.session(), [survey], [("survey", 1)])
    result = graph.invoke(START, THREAD)
    for answer in "abcdef":
        result = graph.invoke(Command(resume=answer), THREAD)
    assert result["messages"][2].text == "abcdef"
    kinds = [report.get("execution", "completed") for report in reports(client)]
    assert sorted(kinds) == ["completed"] + ["paused"] * 6


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("style", ["value", "id", "none"])
def test_resume_value_answers_no_question(
    kind: str, style: str, session: Any, cluster: Any
) -> None:
    def gated(amount: int) -> str:
        """Asks questions."""
        return f"{interrupt('first')} {interrupt('second')}"

    graph = build(kind, session, [gated], [("gated", 5)])
    (pending,) = graph.invoke(START, THREAD)["__interrupt__"]
    resume = {"value": Command(resume=True), "id": Command(resume={pending.id: True}), "none": None}
    # A premature resumption must not leave a value behind either.
    assert graph.invoke(resume[style], THREAD)["__interrupt__"] == [pending]
    cluster.decide(pending.value["approval"], "approved")
    result = graph.invoke(resume[style], THREAD)
    for question, answer in ("first", "a"), ("second", "b"):
        (asked,) = result["__interrupt__"]
        assert asked.value == question
        result = graph.invoke(Command(resume={asked.id: answer}), THREAD)
    assert result["messages"][2].text == "a b"


def test_parallel_tools_get_their_own_answers(session: Any) -> None:
    def ask(amount: int) -> str:
        """Asks a question."""
        return f"{amount}: {interrupt(amount)}"

    graph = build("ToolNode", session, [ask], [("ask", 1), ("ask", 2), ("ask", 3)])
    config = {**THREAD, "max_concurrency": 1}
    result = graph.invoke(START, config)
    for _ in range(3):
        result = graph.invoke(Command(resume=f"answer {result['__interrupt__'][0].value}"), config)
    assert [each.text for each in result["messages"][2:]] == [f"{n}: answer {n}" for n in (1, 2, 3)]


def test_interrupt_waits_for_the_other_async_calls(session: Any, client: Any, cluster: Any) -> None:
    events = []

    async def mail(amount: int) -> None:
        """Sends mail slowly."""
        events.append("started")
        while not client.approvals:
            await asyncio.sleep(0)
        for _ in range(10_000):
            await asyncio.sleep(0)
        events.append("sent")

    async def gated(amount: int) -> None:
        """Pays."""
        events.append("paid")

    graph = build("ToolNode", session, [mail, gated], [("gated", 5), ("mail", 1)])
    (pending,) = asyncio.run(graph.ainvoke(START, THREAD))["__interrupt__"]
    cluster.decide(pending.value["approval"], "approved")
    asyncio.run(graph.ainvoke(Command(resume=True), THREAD))
    assert events == ["started", "sent", "paid"]


def test_retried_node_does_not_repeat_finished_calls(session: Any) -> None:
    events = []

    def mail(amount: int) -> None:
        """Sends mail."""
        events.append("sent")

    def flaky(amount: int) -> None:
        """Fails once."""
        events.append("tried")
        if events.count("tried") == 1:
            raise ConnectionError

    policy = RetryPolicy(initial_interval=0, jitter=False)
    graph = build(
        "ToolNode", session, [mail, flaky], [("mail", 1), ("flaky", 1)], retry_policy=policy
    )
    graph.invoke(START, THREAD)
    assert sorted(events) == ["sent", "tried", "tried"]


def run_from_disk(session: Any, path: Path, kind: str, calls: Any, input: Any, how: str) -> Any:
    """Runs a graph whose checkpoints are in a file, and returns its executions and interrupts."""
    saver, executions = InMemorySaver(), []
    if path.exists():
        storage, writes, blobs = pickle.loads(path.read_bytes())
        for namespace, checkpoints in storage.items():
            saver.storage["1"][namespace].update(checkpoints)
        saver.writes.update(writes)
        saver.blobs.update(blobs)
    question = StateGraph(dict).add_node("ask", lambda _: {"answer": interrupt("Really?")})

    def mail(amount: int) -> None:
        """Sends mail."""
        executions.append("mail")

    def gated(amount: int) -> None:
        """Pays."""
        if how == "subgraph":
            executions.append(question.set_entry_point("ask").compile().invoke({})["answer"])
        else:
            executions.append(interrupt("Really?") if how == "direct" else amount)

    durability = "exit" if how == "exit" else None
    graph = build(kind, session, [mail, gated], calls, saver)
    result = graph.invoke(input, THREAD, durability=durability)
    path.write_bytes(
        pickle.dumps((dict(saver.storage["1"]), dict(saver.writes), dict(saver.blobs)))
    )
    return executions, result.get("__interrupt__", [])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("how", ["default", "exit"])
def test_parallel_calls_resume_in_new_processes(
    kind: str, how: str, in_new_process: Any, cluster: Any, tmp_path: Path
) -> None:
    options = tmp_path / "checkpoints", kind, [("gated", 1), ("gated", 2), ("mail", 0)]
    executions, interrupts = in_new_process(run_from_disk, *options, START, how)
    for _ in range(2):
        cluster.decide(interrupts[0].value["approval"], "approved")
        resume = Command(resume={interrupts[0].id: True})
        new, interrupts = in_new_process(run_from_disk, *options, resume, how)
        executions += new
    assert sorted(executions, key=str) == [1, 2, "mail"] and not interrupts


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("how", ["direct", "subgraph"])
@pytest.mark.parametrize("by_id", [False, True])
def test_answer_survives_the_second_approval_in_a_new_process(
    kind: str, how: str, by_id: bool, in_new_process: Any, cluster: Any, tmp_path: Path
) -> None:
    options = tmp_path / "checkpoints", kind, [("gated", 5)]
    executions, interrupts = in_new_process(run_from_disk, *options, START, how)
    for expected in "approval", "question", "approval":
        (pending,) = interrupts
        assert not executions and (pending.value == "Really?") == (expected == "question")
        if expected == "approval":
            cluster.decide(pending.value["approval"], "approved")
        value = True if expected == "approval" else "yes"
        resume = Command(resume={pending.id: value} if by_id else value)
        executions, interrupts = in_new_process(run_from_disk, *options, resume, how)
    assert (executions, interrupts) == (["yes"], [])


def pause_after_approval(session: Any, cluster: Any) -> Any:
    """Returns a graph whose tool has used an approval and is waiting for its own answer."""

    def gated(amount: int) -> str:
        """Asks a question."""
        return f"paid: {interrupt('Really?')}"

    graph = build("create_agent", session, [gated], [("gated", 5)])
    (pending,) = graph.invoke(START, THREAD)["__interrupt__"]
    cluster.decide(pending.value["approval"], "approved")
    assert graph.invoke(Command(resume=True), THREAD)["__interrupt__"][0].value == "Really?"
    return graph


def test_halt_stops_an_approved_call_that_is_paused(session: Any, cluster: Any) -> None:
    graph = pause_after_approval(session, cluster)
    cluster.halt(session.id)
    with pytest.raises(RunStopped):
        graph.invoke(Command(resume="yes"), THREAD)


def test_abandoned_question_is_not_charged(session: Any, client: Any, cluster: Any) -> None:
    with session:
        pause_after_approval(session, cluster)
    assert [report["execution"] for report in reports(client)] == ["paused"]


def test_replaying_a_checkpoint_needs_a_new_approval(session: Any, cluster: Any) -> None:
    graph = pause_after_approval(session, cluster)
    checkpoint = graph.get_state(THREAD).config
    assert graph.invoke(Command(resume="yes"), THREAD)["messages"][2].text == "paid: yes"
    assert graph.invoke(None, checkpoint)["__interrupt__"][0].value["type"] == "tool_approval"


def test_invalid_answer_does_not_use_up_the_approval(session: Any, cluster: Any) -> None:
    def gated(amount: int) -> str:
        """Asks for a number."""
        return f"paid: {interrupt('How much?', response_schema=int)}"

    graph = build("create_agent", session, [gated], [("gated", 5)])
    (pending,) = graph.invoke(START, THREAD)["__interrupt__"]
    cluster.decide(pending.value["approval"], "approved")
    graph.invoke(Command(resume=True), THREAD)
    with pytest.raises(ValueError, match="valid integer"):
        graph.invoke(Command(resume="many"), THREAD)
    assert graph.invoke(Command(resume=3), THREAD)["messages"][2].text == "paid: 3"


def test_saved_command_is_applied_after_the_resumption(session: Any, cluster: Any) -> None:
    sent = []

    def mail(amount: int, runtime: ToolRuntime) -> Any:
        """Sends mail."""
        sent.append(amount)
        return Command(
            update={"messages": [ToolMessage("sent", tool_call_id=runtime.tool_call_id)]}
        )

    tools = [mail, *Scenario(session, []).tools.functions(is_async=False)]
    graph = build("ToolNode", session, tools, [("mail", 1), ("gated", 5)])
    (pending,) = graph.invoke(START, THREAD)["__interrupt__"]
    cluster.decide(pending.value["approval"], "approved")
    messages = graph.invoke(Command(resume=True), THREAD)["messages"]
    assert (sent, [message.text for message in messages[2:]]) == ([1], ["sent", "paid 5"])


@pytest.mark.parametrize("kind", KINDS)
def test_subagent_can_wait_for_approval(kind: str, session: Any, cluster: Any) -> None:
    scenario = Scenario(session, [("gated", 5), ("free", 1)])
    subagent = create_agent(
        **model_kwargs(scenario),
        tools=scenario.tools.functions(is_async=False),
        middleware=[HaltgateMiddleware(session, suspend=True)],
    )

    def delegate(amount: int) -> str:
        """Starts a subagent."""
        return str(subagent.invoke(START)["messages"][-1].text)

    graph = build(kind, session, [delegate], [("delegate", 1)])
    (pending,) = graph.invoke(START, THREAD)["__interrupt__"]
    cluster.decide(pending.value["approval"], "approved")
    assert graph.invoke(Command(resume=True), THREAD)["messages"][2].text == "done"
    assert scenario.tools.runs == [("free", 1), ("gated", 5)]


@pytest.mark.filterwarnings("ignore:Default value")
def test_tool_with_defaults_that_are_not_json_runs(session: Any, client: Any) -> None:
    connection, received = object(), []

    def search(text: str, limit: float = math.inf, database: Any = connection) -> str:
        """Searches."""
        received.append((limit, database))
        return "found"

    run(session, [search], ("search", {"text": "a"}))
    assert received == [(math.inf, connection)]
    assert client.requests[0]["params"].keys() == {"text", "limit", "__types__"}


def test_callback_and_init_count_a_request_once() -> None:
    haltgate.init()
    try:
        with ModelServer() as server:
            model = ChatOpenAI(model="gpt-4o", base_url=server.openai_url, api_key="k")
            model.invoke("go", {"callbacks": [HaltgateMiddleware().callback]})
        assert haltgate.current_session().state().calls == 1
    finally:
        haltgate.shutdown()


def test_retry_under_init_counts_in_the_session_of_the_callback(session: Any, cluster: Any) -> None:
    replies = iter([Reply(status=429), Reply("Done.", output_tokens=9)])
    haltgate.init()
    try:
        with ModelServer(lambda _: next(replies)) as server:
            model = ChatOpenAI(model="gpt-4o", base_url=server.openai_url, api_key="k")
            model.invoke("go", {"callbacks": [HaltgateMiddleware(session).callback]})
        assert [report.get("tokens_out") for report in charges(session, cluster)] == [9]
    finally:
        haltgate.shutdown()


@pytest.mark.parametrize("uses_callback", [False, True])
def test_cache_hit_is_free(uses_callback: bool, session: Any, cluster: Any) -> None:
    guard = HaltgateMiddleware(session)
    with ModelServer() as server:
        model = ChatOpenAI(
            model="gpt-4o", base_url=server.openai_url, api_key="k", cache=InMemoryCache()
        )
        for _ in range(2):
            if uses_callback:
                model.invoke("go", {"callbacks": [guard.callback]})
            else:
                create_agent(model, middleware=[guard]).invoke({"messages": "go"})
    assert len(charges(session, cluster)) == len(server.requests) == 1


def test_callback_does_not_charge_other_requests(session: Any, cluster: Any) -> None:
    with ModelServer("Done.") as server:
        model = ChatOpenAI(model="gpt-4o", base_url=server.openai_url, api_key="k")
        config = {"callbacks": [HaltgateMiddleware(session).callback]}
        for _ in model.stream("go", config):
            model.invoke("other")
        model.invoke("go", config)
        model.invoke("other")
    assert len(charges(session, cluster)) == 2
