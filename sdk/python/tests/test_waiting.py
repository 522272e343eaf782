"""Tests strict budgets, and the calls that wait while model calls hold the budget."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from decimal import Decimal
from typing import Any
from urllib.request import urlopen

import pytest
from fake_node import FakeNode, problem_response
from support.polling import until

import haltgate
from haltgate import Haltgate, RunStopped, Session, Unavailable, Usage, _waiting
from haltgate._models.call import ModelCall, warn_once
from haltgate._transport import client_logic
from haltgate._transport.http import Request, Response


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in "HALTGATE_URL", "HALTGATE_API_KEY", "HALTGATE_REQUIRE_CLUSTER":
        monkeypatch.delenv(name, raising=False)
    yield
    haltgate.shutdown()
    assert not _waiting._line


def model_call(limit: int = 8000, model: str = "gpt-4o") -> ModelCall:
    """Returns a call whose output costs 0.01 USD for a thousand tokens."""
    return haltgate.current_session().model_call(model, input_tokens=0, max_output_tokens=limit)


def ask_model() -> str:
    with model_call() as call:
        call.done(Usage(0, 100))
    return "ran"


@haltgate.guard(estimate="0.05")
def buy() -> str:
    return "ran"


@haltgate.guard
def read() -> str:
    return "ran"


@contextmanager
def waiting(function: Callable[[], str]) -> Iterator[Future[str]]:
    """Runs the block while `function` waits for a model call, which ends with the block."""
    haltgate.init(budget_usd="0.10")
    with ThreadPoolExecutor() as pool, model_call() as call:
        result = pool.submit(function)
        until(lambda: _waiting._line or result.done())
        assert not result.done(), result.result()
        yield result
        call.done(Usage(0, 100))


@pytest.mark.parametrize(("strict", "held"), [(False, "0.16384"), (True, "0.5")])
def test_only_a_strict_budget_holds_the_whole_limit(strict: bool, held: str) -> None:
    haltgate.init(budget_usd=1, strict=strict)
    with model_call(50_000) as call:
        remaining = haltgate.current_session().state().budget_remaining
        assert (call.max_output_tokens, Decimal(remaining or "NaN")) == (50_000, 1 - Decimal(held))


def test_strict_budget_needs_a_price(real_client: Haltgate) -> None:
    haltgate.init(budget_usd=10)
    with model_call(1, "unlisted"):
        pass
    with (
        haltgate.run(budget_usd=1, strict=True) as run,
        real_client.session(budget="1", strict=True) as session,
    ):
        for each in run, session:
            call = each.model_call("unlisted", input_tokens=1, max_output_tokens=1)
            with pytest.raises(haltgate.Denied, match="price"), call:
                pytest.fail("the block ran")


@pytest.fixture
def real_client(haltgate_node: Any) -> Iterator[Haltgate]:
    with Haltgate(haltgate_node.local_url, api_key=haltgate_node.api_key, timeout=30) as client:
        yield client


def test_strict_needs_a_budget(client: Haltgate) -> None:
    for start in haltgate.init, haltgate.run, client.session:
        with pytest.raises(ValueError, match="also set budget"):
            start(strict=True)
    with pytest.raises(TypeError, match="strict must be"):
        haltgate.init(budget_usd=1, strict="no")  # type: ignore[arg-type]


@pytest.mark.parametrize("function", [buy, ask_model])
def test_call_waits_for_a_running_model_call(function: Callable[[], str]) -> None:
    with waiting(function) as result:
        # The calls that fit are not delayed, and neither is a dry run.
        assert read() == "ran"
        with model_call(100) as small:
            small.not_started()
        with pytest.raises(Unavailable, match="BUDGET_HELD"):
            haltgate.current_session().ask("buy", {}, estimate="0.05", dry_run=True)
    assert result.result() == "ran"


def test_long_wait_is_explained_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    monkeypatch.setattr(_waiting, "_LONG_WAIT", 0)
    with waiting(buy):
        until(lambda: "run fewer calls at once" in caplog.text)
    assert caplog.text.count("run fewer calls at once") == 1


@pytest.mark.parametrize("function", [buy, ask_model])
def test_halt_ends_a_wait(function: Callable[[], str]) -> None:
    with waiting(function) as result:
        run = haltgate.current_session()
        assert run._approver
        run._approver.node.command("kill", "engage", f"session/{run.id}", "--reason=test")
        with pytest.raises(RunStopped, match="run_halted"):
            result.result(60)


def test_end_of_the_session_ends_a_wait() -> None:
    with waiting(buy) as result:
        haltgate.current_session().end()
        with pytest.raises(RunStopped, match="session_terminated"):
            result.result(60)


def test_agent_inside_a_priced_tool_does_not_wait_for_that_tool() -> None:
    haltgate.init(budget_usd="0.10")
    with pytest.raises(RunStopped, match="budget"):
        haltgate.guard("research", estimate="0.05")(ask_model)()


@pytest.mark.parametrize("function", [buy, ask_model])
def test_call_does_not_wait_forever_for_its_own_block(
    monkeypatch: pytest.MonkeyPatch, function: Callable[[], str]
) -> None:
    async def main() -> None:
        async with model_call() as call:
            with pytest.raises(Unavailable, match="after that block"):
                await asyncio.to_thread(function)
            call.not_started()
        # A synchronous call also blocks a model call of another task.
        await asyncio.create_task((call := model_call()).__aenter__())
        with pytest.raises(Unavailable, match="after that block"):
            function()
        await call.__aexit__(None, None, None)

    monkeypatch.setattr(_waiting, "_LONG_WAIT", 0)
    haltgate.init(budget_usd="0.10")
    asyncio.run(main())


def test_proxied_request_does_not_wait_for_its_own_block() -> None:
    haltgate.init(budget_usd="0.10")
    body = b'{"model": "gpt-5", "messages": [], "max_tokens": 8000}'
    with model_call(), pytest.raises(Unavailable, match="budget_held"):
        urlopen("http://127.0.0.1:1/v1/chat/completions", body, timeout=60)


def test_canceled_call_leaves_the_line(node: FakeNode, session: Session) -> None:
    async def main() -> None:
        task = asyncio.create_task(session.call("buy", {})._begin_async())
        await asyncio.to_thread(until, lambda: len(node.calls) > 2)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    node.handler = lambda request: problem_response("BUDGET_HELD", 429)
    asyncio.run(main())


def test_many_waiting_calls_ask_rarely_and_oldest_first(monkeypatch: pytest.MonkeyPatch) -> None:
    now, counts = 0.0, [0] * 300

    def start(number: int) -> Any:
        def ask() -> Any:
            counts[number] += 1
            raise Unavailable("held", reason="BUDGET_HELD")

        return _waiting.ask_until_decided(ask, bool)

    monkeypatch.setattr(_waiting, "monotonic", lambda: now)
    calls = [start(number) for number in range(300)]
    due = [number / 1000 for number in range(300)]
    while (now := min(due)) < 100:
        number = due.index(now)
        due[number] += next(calls[number]) + 1e-6
    for call in calls:
        call.close()
    assert sum(counts) / 100 < 50
    assert counts[0] > 5 * counts[10] > 25 * counts[-1] > 25


def test_time_in_the_queue_of_the_client_is_not_an_outage(clock: Any) -> None:
    cluster = client_logic.Cluster("unix:///node", None)
    response = Response(200, "application/json", b"{}")
    requests = [cluster.send(Request("GET", "/"), dict) for _ in range(60)]
    steps = [next(request) for request in requests]
    # The node answers one request per second, so the last one waits far longer than the timeout.
    for number, request in enumerate(requests):
        clock.return_value += 1
        for later in range(number, len(requests)):
            if not isinstance(steps[later], client_logic.Attempt):
                steps[later] = next(requests[later])
        with pytest.raises(StopIteration):
            request.send(response)
