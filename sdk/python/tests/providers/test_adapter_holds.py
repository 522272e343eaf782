"""Tests an adapter's calls after the HTTP layer has had to replace one of its holds."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any

import httpx
import pytest
from support.model_server import ModelServer

import haltgate
from haltgate._adapters.authorizer import Authorizer
from haltgate._adapters.metering import Meter

pytestmark = pytest.mark.suite("python", environment="providers")


@pytest.fixture(scope="module")
def server() -> Iterator[ModelServer]:
    haltgate.init()
    with ModelServer() as server:
        yield server
    haltgate.shutdown()


def new_meter() -> Meter:
    return Meter(Authorizer(None, None, None), "gpt-4o", "Hi.", limit=1200)


def ask(server: ModelServer, **options: Any) -> None:
    body = {"model": "gpt-4o", "messages": [], "max_tokens": 1200, **options}
    with new_meter() as meter:
        meter.send_sync(lambda: httpx.post(f"{server.openai_url}/chat/completions", json=body))


def remaining(run: haltgate.Run) -> Decimal:
    return Decimal(run.state().budget_remaining or "NaN")


@pytest.mark.parametrize("ending", ["fails", "collected", "stopped"])
def test_request_that_bypasses_the_layer_is_charged(server: ModelServer, ending: str) -> None:
    with haltgate.run(budget_usd=1, max_calls=3) as run:
        ask(server, n=2)
        before, meter = remaining(run), new_meter().__enter__()
        if ending == "fails":
            meter.__exit__(None, OSError(), None)
        elif ending == "collected":
            meter.received("word " * 1000)
            del meter
            gc.collect()
        else:
            with suppress(haltgate.Denied), run.call("last", {}):
                pass
            meter.done(haltgate.Usage(0, 1000))
            meter.__exit__(None, None, None)
        assert not run._renewer._calls
        assert 1 <= (before - remaining(run)) / Decimal("0.01") <= (1 if ending == "stopped" else 3)


def test_request_counts_twice_only_if_its_options_have_changed(server: ModelServer) -> None:
    counts = []
    with haltgate.run() as run:
        for candidates in 2, 2, 3, 3, 1, 1:
            ask(server, n=candidates)
            counts.append(run.state().calls)
    assert counts == [2, 3, 5, 6, 8, 9]


def test_options_of_a_denied_request_do_not_deny_the_next(server: ModelServer) -> None:
    with haltgate.run(allowed_models=["gpt-4o"]):
        with pytest.raises(haltgate.Denied):
            ask(server, model="o1")
        ask(server)


def test_hold_is_replaced_once_if_the_adapter_did_not_see_all_input(server: ModelServer) -> None:
    counts = []
    tools = [{"type": "function", "function": {"name": "search"}}]
    with haltgate.run() as run:
        for words in 1, 5000, 5010:
            ask(server, messages=[{"role": "user", "content": "word " * words}], tools=tools)
            counts.append(run.state().calls)
    assert counts == [1, 3, 4]
