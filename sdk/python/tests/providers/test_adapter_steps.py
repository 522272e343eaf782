"""Tests the model steps of adapters, with and without requests that reach the proxy."""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import httpx
import pytest
from conformance._ledger import charges, spent
from support.model_server import ModelServer

import haltgate
from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.model_step import Step
from haltgate._models.call import warn_once

pytestmark = pytest.mark.suite("python", environment="providers")

ONE_CENT = haltgate.Usage(400, 900)


@pytest.fixture(scope="module")
def server() -> Iterator[ModelServer]:
    haltgate.init()
    with ModelServer() as server:
        yield server
    haltgate.shutdown()


def new_step() -> Step:
    return Step(Authorizer(None, None, None), "gpt-4o", agent="helper")


def ask(server: ModelServer, **options: Any) -> None:
    body = {"model": "gpt-4o", "messages": [], "max_tokens": 1200, **options}
    with new_step() as step, step.sending():
        httpx.post(f"{server.openai_url}/chat/completions", json=body)
        step.usage = ONE_CENT


def engage(run: haltgate.Run, mode: str) -> None:
    run._approver.node.command(
        "kill", "engage", f"session/{run.id}", f"--mode={mode}", "--reason=test"
    )


@pytest.mark.parametrize(
    ("limits", "steps"),
    [({"budget_usd": "0.004"}, 1), ({"budget_usd": "0.025"}, 3), ({"max_calls": 2}, 2)],
)
def test_model_without_http_is_charged_afterward_and_then_stopped(
    server: ModelServer, limits: Any, steps: int, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    with haltgate.run(**limits) as run:
        for _ in range(steps):
            with new_step() as step:
                step.usage = ONE_CENT
        with pytest.raises(haltgate.RunStopped), new_step():
            pytest.fail("the step started")
        assert spent(run) == steps * Decimal("0.01")
    assert caplog.text.count("charged only afterward") == 1


@pytest.mark.parametrize("cause", ["halt", "pause", "max_calls", "enclosing budget"])
def test_step_that_is_denied_after_it_was_sent_is_charged(server: ModelServer, cause: str) -> None:
    with haltgate.run(budget_usd=1) as outer, haltgate.run(max_calls=1) as run:
        with pytest.raises(haltgate.Denied), new_step() as step:
            step.usage = ONE_CENT
            if cause in ("halt", "pause"):
                engage(run, cause)
            else:
                payer, cost = (run, "0") if cause == "max_calls" else (outer, "1")
                with payer.call("buy", {}, estimate=cost):
                    pass
                payer.state()
        assert spent(run) == Decimal("0.01")


def test_failed_step_is_charged_its_usage(server: ModelServer) -> None:
    with haltgate.run() as run:
        with pytest.raises(OSError), new_step() as step:
            step.usage = ONE_CENT
            raise OSError
        assert spent(run) == Decimal("0.01")


def test_step_of_a_forbidden_model_does_not_start(server: ModelServer) -> None:
    with haltgate.run(allowed_models=["other"]), pytest.raises(haltgate.Denied), new_step():
        pytest.fail("the step started")


def test_pause_asks_for_approval_instead_of_stopping_the_run(server: ModelServer) -> None:
    with haltgate.run() as run:
        engage(run, "pause")
        with pytest.raises(haltgate.ApprovalPending), new_step():
            pytest.fail("the step started")


def test_request_counts_once_for_its_subagent(server: ModelServer) -> None:
    with haltgate.run() as run:
        for candidates in 2, 3, 1:
            ask(server, n=candidates)
        assert [charge["subagent"] for charge in charges(run)] == ["helper"] * 3
        assert run.state().calls == 3


def test_options_of_a_denied_request_do_not_deny_the_next(server: ModelServer) -> None:
    with haltgate.run(allowed_models=["gpt-4o"]):
        with pytest.raises(haltgate.Denied):
            ask(server, model="o1")
        ask(server)
