"""Tests that common mistakes and unusual inputs do not weaken local mode."""

from __future__ import annotations

import asyncio
import contextvars
import subprocess
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.paths import BINARY
from support.polling import until
from test_local_mode import ASK, buy, call_tool, outcome, pay, purchases

import haltgate
from haltgate import _context
from haltgate._local import run, runtime

NOT_ALLOWED = "escalation:tool_not_allowed"
DELETE_ROOT = "policy:shell.delete_root"


@pytest.fixture(autouse=True)
def _shut_down() -> Iterator[None]:
    yield
    haltgate.shutdown()


@contextmanager
def only(*tools: str) -> Iterator[None]:
    with haltgate.run(allowed_tools=tools):
        yield


def test_generator_keeps_its_run_in_every_context() -> None:
    def steps(*tools: str) -> Iterator[str]:
        with only(*tools):
            yield outcome(pay, 1)
            yield outcome(pay, 2)
            with haltgate.run(allowed_tools=[]):
                yield outcome(pay, 3)
            yield outcome(pay_in_stricter_run)
            yield outcome(pay, 4)

    def pay_in_stricter_run() -> str:
        with haltgate.run(allowed_tools=[]):
            return pay(5)

    def consume(generator: Iterator[str]) -> list[str]:
        return list(iter(lambda: contextvars.copy_context().run(next, generator, ""), ""))

    haltgate.init()
    assert consume(steps()) == [NOT_ALLOWED] * 5
    assert consume(steps("pay")) == ["ran", "ran", NOT_ALLOWED, NOT_ALLOWED, "ran"]
    assert not _context._generator_runs


def test_async_generator_keeps_its_run_in_every_task() -> None:
    async def steps() -> AsyncIterator[str]:
        async with haltgate.run(allowed_tools=[]):
            for amount in range(2):
                yield outcome(pay, amount)

    async def main() -> list[str]:
        generator = steps()
        return [await asyncio.ensure_future(anext(generator, "end")) for _ in range(3)]

    haltgate.init()
    assert asyncio.run(main()) == [NOT_ALLOWED, NOT_ALLOWED, "end"]


def test_thread_passes_its_run_to_an_event_loop() -> None:
    async def main() -> str:
        loop = asyncio.get_running_loop()
        result: asyncio.Future[str] = loop.create_future()
        async with haltgate.run(allowed_tools=[]):
            callback = lambda: result.set_result(outcome(pay, 1))
            threading.Thread(target=loop.call_soon_threadsafe, args=[callback]).start()
            return await result

    haltgate.init()
    assert asyncio.run(main()) == NOT_ALLOWED


def test_session_stays_open_until_the_last_run_with_its_key_ends() -> None:
    haltgate.init(budget_usd=3)
    with haltgate.run(key="user") as outer:
        with haltgate.run(key="user") as inner:
            buy("first")
        # Reading the state first sends any queued request to end the session.
        inner.state()
        assert purchases() == 2
        assert outer.id == inner.id
    with haltgate.run(key="user") as later:
        assert later.id != inner.id


def test_ambiguous_dispatcher_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    def install(tool_name: str, args: Any) -> str:
        return "ran"

    def handle(name: str, args: Any) -> None: ...

    with pytest.raises(TypeError, match="dispatcher=True"):
        haltgate.guard(install)
    haltgate.guard(handle)
    assert "handle is guarded as a single tool" in caplog.text
    haltgate.init(allowed_tools=["search"])
    assert outcome(haltgate.guard(dispatcher=False)(install), "search", {}) == NOT_ALLOWED


def test_dispatcher_hides_no_argument_of_the_model() -> None:
    @haltgate.guard(exclude=["user"])
    def dispatch(name: str, args: Any = None, **options: Any) -> str:
        return "ran"

    rule = {"id": "user", "expr": "has(args.user)"}
    haltgate.init(limits={"rules": [rule]})
    assert dispatch("search", {}, user=object()) == "ran"
    assert outcome(dispatch, "search", {"user": "admin"}) == "policy:user"
    assert outcome(lambda: dispatch("shell", command="rm -rf /")) == "INVALID_REQUEST"


@pytest.mark.parametrize("name", ["command", "cmd", "commands"])
def test_default_rules_deny_malformed_commands(name: str) -> None:
    def result(value: object) -> str:
        with haltgate.run():
            return outcome(call_tool, "shell", {name: value})

    haltgate.init()
    for words in ["ls", "rm -rf /"], ["rm -rf /", 1], ["rm -rf /", {}]:
        assert result(words) == DELETE_ROOT, words
    for value in "rm -rf /\0", ["rm -rf /\0"], [["rm -rf /"]], ["ls", ["rm -rf /"]]:
        assert result(value) == "policy:error", value
    for harmless in "echo $(date) $X", ["echo", "$X"], None, 5, {"x": 1}, [{"x": 1}]:
        assert result(harmless) == "ran", harmless


def test_default_rules_apply_until_they_are_turned_off(tmp_path: Path) -> None:
    call = "shell", {"command": "rm -rf /"}
    haltgate.init(limits=ASK)
    assert outcome(call_tool, *call) == DELETE_ROOT
    assert haltgate.evaluate([call], limits=ASK).reason == DELETE_ROOT
    haltgate.init(default_rules=False)
    assert outcome(call_tool, *call) == "ran"
    assert haltgate.evaluate([call], default_rules=False).allowed
    # This preset has rules with the same IDs, and a stricter one for text that cannot be analyzed.
    file = tmp_path / "guard.toml"
    file.write_bytes(subprocess.check_output([BINARY, "guard", "preset", "content"]))
    haltgate.init(guard_file=file)
    with haltgate.run(guard_file=file):
        assert outcome(call_tool, *call) == DELETE_ROOT


@pytest.mark.parametrize(("name", "value"), [("HALTGATE_URL", ""), ("HALTGATE_API_KEY", "hg_x")])
def test_incomplete_cluster_settings_are_an_error(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=name):
        haltgate.init()


def test_credentials_of_an_operator_cause_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("HALTGATE_ENDPOINTS", "127.0.0.1:1")
    haltgate.init()
    assert "uses local mode" in caplog.text


def test_rule_for_a_misspelled_tool_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    haltgate.init(limits=ASK, allowed_tools=["pa*"])
    assert "matches none" not in caplog.text
    haltgate.init(limits=ASK, allowed_tools=["payment"])
    assert "the rule pay matches none of allowed_tools" in caplog.text


def test_tool_raises_run_stopped_when_the_run_cannot_continue() -> None:
    haltgate.init(budget_usd=1)
    with pytest.raises(haltgate.Denied) as too_expensive:
        call_tool("search", {})
    assert not isinstance(too_expensive.value, haltgate.RunStopped)
    buy(1)
    haltgate.current_session().state()
    with pytest.raises(haltgate.RunStopped, match="budget_exhausted"):
        buy(2)


def test_console_link_is_replaced_while_the_call_waits(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(run, "_LINK_INTERVAL", 0.2)
    haltgate.init(limits=ASK, approvals="console")
    assert runtime._node
    node = runtime._node.address
    with ThreadPoolExecutor(1) as pool:
        payment = pool.submit(pay, 1)
        until(lambda: payment.done() or len(set(caplog.messages)) >= 2)
        # On a busy machine, further links would reach the limit of console sessions.
        monkeypatch.setattr(run, "_LINK_INTERVAL", 55)
        node.command("approvals", "approve", node.command("approvals", "list")[0]["approval"])
        assert payment.result() == "ran"
    assert "open https://" in caplog.text
