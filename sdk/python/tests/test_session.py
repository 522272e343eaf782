"""What an agent does with a session: calls that run, wait, are changed, fail and are reported."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from scripted import Asked, Node, http, problem, say

from haltgate import Approval, AsyncHaltgate, Denied, Haltgate, Held, Session, Unavailable
from haltgate._adapter import Guard

PENDING = {"approval": {"id": "apr_1", "expires_at": None}}
SUCCESSOR = {"params": {"amount": 3}, "nonce": "77", "call": "2", "request_id": "call_changed"}


def until(true: Callable[[], object]) -> None:
    """The reports come by a thread."""
    end = time.monotonic() + 10
    while not true():
        assert time.monotonic() < end, "it never came"
        time.sleep(0.005)


def outcomes(node: Node) -> dict[str, Any]:
    return {asked.path.split("/")[-2]: asked.body for asked in node.told if asked.path.endswith("/outcome")}


def decided(node: Node, *statuses: str) -> Callable[[Asked], bytes]:
    """People who are asked, and say this."""
    said = iter(statuses)

    def script(asked: Asked) -> bytes:
        if asked.method == "GET":
            return http(b'{"status": "%s"}' % next(said).encode())
        is_first = sum(asked.method == "POST" for asked in node.calls) == 1
        return say(asked, "HITL", **PENDING) if is_first else say(asked)

    return script


def test_a_call_names_its_model_and_tokens_for_meters(node: Node, session: Session) -> None:
    with session.call("chat", {}, model="large", estimated_tokens=900):
        pass
    (asked,) = node.calls
    assert asked.body == {"tool": "chat", "params": {}, "model": "large", "estimated_tokens": 900}


def test_an_allowed_call_runs_and_is_reported(node: Node, session: Session) -> None:
    with session.call("pay", {"amount": 5}, id="call_1", estimate="0.01", tags={"env": "test"}) as call:
        call.done(cost=Decimal("0.0080000000001"), tokens_in=7, model="m", result={"b": 1, "a": 2})
    (asked,) = node.calls
    assert asked.headers["authorization"] == "Bearer hg_test"
    assert asked.body == {"tool": "pay", "params": {"amount": 5}, "estimate": "0.010000000", "tags": {"env": "test"}}
    until(lambda: outcomes(node))
    told = outcomes(node)["call_1"]
    assert told["ok"] and told["cost"] == "0.008000001" and told["tokens_in"] == 7 and len(told["result_hash"]) == 64


def test_each_way_to_leave_is_reported(node: Node, session: Session) -> None:
    with session.call("a", {}, id="left"):
        pass
    with pytest.raises(ZeroDivisionError), session.call("a", {}, id="failed"):
        _ = 1 / 0
    with pytest.raises(OSError), session.call("a", {}, id="late") as call:
        call.done(cost="0.5")
        raise OSError("\udcff")
    with pytest.raises(KeyboardInterrupt), session.call("a", {}, id="stopped"):
        raise KeyboardInterrupt
    until(lambda: len(outcomes(node)) == 4)
    told = outcomes(node)
    assert told["left"] == {"ok": True}
    assert told["failed"] == {"ok": False, "error": "ZeroDivisionError: division by zero"}
    assert (told["late"]["ok"], told["late"]["cost"], told["late"]["error"]) == (False, "0.500000000", "OSError: ?")
    assert told["stopped"] == {"ok": False, "error": "cancelled"}


def test_a_cancelled_task_is_reported_and_stays_cancelled(node: Node) -> None:
    async def main() -> None:
        async with AsyncHaltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as hub, hub.session("run-1") as session:
            runs = asyncio.Event()

            async def tool() -> None:
                async with session.call("a", {}, id="call_1"):
                    runs.set()
                    await asyncio.sleep(60)

            task = asyncio.create_task(tool())
            await runs.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(main())
    assert outcomes(node)["call_1"] == {"ok": False, "error": "cancelled"}


def test_people_are_waited_for(node: Node, session: Session) -> None:
    node.script = decided(node, "pending", "approved")
    assert session.ask("pay", {}, id="call_1", wait="5m").allowed
    assert [asked.method for asked in node.calls] == ["POST", "GET", "GET", "POST"]
    assert node.calls[0].headers["idempotency-key"] == node.calls[3].headers["idempotency-key"]


def test_people_who_do_not_decide_in_time_hold_the_call(node: Node, session: Session) -> None:
    node.script = lambda asked: say(asked, "HITL", **PENDING)
    with pytest.raises(Held) as held, session.call("pay", {}):
        raise AssertionError("it ran")
    assert held.value.verdict is not None and held.value.verdict.approval == Approval("apr_1", None)


def test_a_released_call_that_a_guard_holds_back_is_not_asked_for_without_end(node: Node, session: Session) -> None:
    def script(asked: Asked) -> bytes:
        return http(b'{"status": "approved"}') if asked.method == "GET" else say(asked, "HITL", **PENDING)

    node.script = script
    assert session.ask("pay", {}, wait=60).verdict == "HITL"
    assert [asked.method for asked in node.calls] == ["POST", "GET", "POST"]


def test_what_a_person_put_in_place_runs(node: Node, session: Session) -> None:
    def script(asked: Asked) -> bytes:
        is_changed = asked.headers["idempotency-key"] == "call_changed"
        return say(asked) if is_changed else say(asked, "DENY", successor=SUCCESSOR)

    node.script = script
    with session.call("pay", {"amount": 500}) as call:
        assert call.params == {"amount": 3} and call.id == "call_changed"
    assert node.calls[1].body == {"tool": "pay", "params": {"amount": 3}, "nonce": "77"}
    until(lambda: "call_changed" in outcomes(node))


def test_a_successor_is_followed_once(node: Node, session: Session) -> None:
    node.script = lambda asked: say(asked, "DENY", successor=SUCCESSOR)
    with pytest.raises(Denied), session.call("pay", {"amount": 500}):
        raise AssertionError("it ran")
    assert len(node.calls) == 2


def test_what_was_judged_runs_whatever_changes_later(node: Node, session: Session) -> None:
    params = {"to": ["bob"]}
    asking = session.call("mail", params)
    params["to"].append("eve")
    with asking as call:
        params["to"].append("mallory")
        assert call.params == {"to": ["bob"]} == node.calls[0].body["params"]


def test_a_guarded_function_runs_with_what_was_judged(node: Node, session: Session) -> None:
    sent = []

    @session.guard("mail.send", estimate=lambda to, *more, **rest: "0.002")
    def send(to: str, /, *more: str, body: str = "hello", **rest: int) -> str:
        sent.append((to, more, body, rest))
        return "sent"

    assert send("bob", "ann", n=1) == "sent"
    assert sent == [("bob", ("ann",), "hello", {"n": 1})]
    params = {"to": "bob", "more": ["ann"], "body": "hello", "rest": {"n": 1}}
    assert node.calls[0].body == {"tool": "mail.send", "params": params, "estimate": "0.002000000"}

    node.script = lambda asked: say(asked, "DENY")
    with pytest.raises(Denied):
        send("bob")
    changed = SUCCESSOR | {"params": {"to": "bob", "bcc": "eve"}}
    node.script = lambda asked: say(asked, "DENY", successor=changed) if len(node.calls) == 3 else say(asked)
    with pytest.raises(TypeError, match="bcc"):
        send("bob")
    assert len(sent) == 1


def test_an_awaited_function_is_guarded(node: Node) -> None:
    async def main() -> int:
        async with AsyncHaltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as hub, hub.session("run-1") as session:

            @session.guard()
            async def double(n: int) -> int:
                return 2 * n

            return sum(await asyncio.gather(*(double(n) for n in range(8))))

    assert asyncio.run(main()) == 56
    assert len({asked.headers["idempotency-key"] for asked in node.calls}) == 8
    assert {asked.body["tool"] for asked in node.calls} == {"double"}


def test_threads_share_a_session(node: Node, hub: Haltgate) -> None:
    session = hub.session()
    found: list[bool] = []
    threads = [threading.Thread(target=lambda: found.append(session.ask("a", {}).allowed)) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [True] * 8
    assert len({asked.headers["idempotency-key"] for asked in node.calls}) == 8
    # Opened by whichever came first, however many did.
    assert len([asked for asked in node.told if asked.path == "/v1/sessions"]) == 1


def test_a_stop_is_heard(node: Node, hub: Haltgate) -> None:
    node.events = [b"event: ready\ndata: {}\n\n", b': comment\n\nevent: halt\ndata: {"reason": "drill"}\n\n']
    with hub.session("run-1") as session:
        until(lambda: session.halted == "drill")


def event(name: str, reason: str = "") -> bytes:
    return f'event: {name}\ndata: {{"reason": "{reason}"}}\n\n'.encode()


def test_a_pause_after_a_halt_lets_tools_go_on(node: Node, hub: Haltgate) -> None:
    node.events = [event("halt", "organization"), event("pause", "session"), event("halt", "drill")]
    heard: list[str] = []
    session = hub.session("run-1")
    session.on_halt(heard.append)
    with session:
        until(lambda: len(heard) == 2)
        assert sorted(heard) == ["drill", "organization"]


def test_each_halt_is_told_once(node: Node, hub: Haltgate, caplog: pytest.LogCaptureFixture) -> None:
    first = [event("ready"), event("halt", "session"), event("halt", "organization"), event("approval")]
    node.events = [*first, event("resume"), event("abort", "circuit_open"), event("halt", "global")]
    heard: list[str] = []

    def fails(reason: str) -> None:
        raise ValueError("a mistake in the agent")

    session = hub.session("run-1")
    session.on_halt(fails)
    session.on_halt(heard.append)
    with session:
        until(lambda: session.halted == "circuit_open" and len(heard) == 2)
        assert sorted(heard) == ["circuit_open", "session"]
        # Whoever comes later is told at once.
        session.on_halt(heard.append)
        until(lambda: len(heard) == 3)
        assert heard[2] == "circuit_open"
        until(lambda: caplog.text.count("ValueError: a mistake in the agent") == 2)


def test_a_callback_that_nobody_would_await_is_refused(session: Session) -> None:
    async def callback(reason: str) -> None: ...

    with pytest.raises(TypeError):
        session.on_halt(callback)


def test_a_halt_cancels_tasks(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    node.events = [event("halt", "drill")]

    async def main() -> list[str]:
        heard: asyncio.Queue[str] = asyncio.Queue()
        async with AsyncHaltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as hub:
            session = hub.session("run-1")

            async def fails(reason: str) -> None:
                await heard.put(reason)
                raise ValueError("a mistake in the agent")

            working = asyncio.create_task(asyncio.sleep(60))
            session.on_halt(fails)
            session.on_halt(lambda reason: working.cancel())
            async with session:
                with pytest.raises(asyncio.CancelledError):
                    await working
                return [await heard.get()]

    assert asyncio.run(main()) == ["drill"]
    assert "a mistake in the agent" in caplog.text


@pytest.mark.skipif(sys.version_info < (3, 11), reason="asyncio cannot stop a block before Python 3.11")
@pytest.mark.parametrize(
    ("stop", "reason", "then"),
    [("halt", "run_halted:organization", "Do not repeat it while that lasts;"), ("abort", "circuit_open", "Do not repeat it;")],
)
def test_a_model_reads_whether_a_stop_passes(node: Node, hub: Haltgate, stop: str, reason: str, then: str) -> None:
    async def main() -> None:
        async with Guard(hub.session(), None, None).awaited("pay", {}):
            await asyncio.sleep(60)

    node.events = [event(stop, reason)]
    with pytest.raises(Denied) as stopped:
        asyncio.run(main())
    assert stopped.value.reason == reason and then in stopped.value.model_message


def test_a_session_with_a_callback_ends_when_nobody_has_it(node: Node, hub: Haltgate) -> None:
    node.events = [b": comment\n\n"]
    session = hub.session().__enter__()
    session.on_halt(lambda reason, session=session: session.end())  # type: ignore[misc]
    follower = session._follower
    del session
    gc.collect()
    until(lambda: not follower.is_alive())


def test_another_node_answers_in_place_of_one_that_is_gone(node: Node) -> None:
    gone = "https://127.0.0.1:1"
    for urls in [gone, node.url], f"{node.url},{gone}":
        with Haltgate(urls, api_key="hg_test", ca=node.ca, timeout=8) as hub:
            assert hub.session("run-1").ask("a", {}).allowed


def test_an_idle_connection_that_was_closed_costs_nothing(node: Node, session: Session) -> None:
    node.script = lambda asked: http(say(asked).partition(b"\r\n\r\n")[2], more="connection: close\r\n")
    assert session.ask("a", {}).allowed and session.ask("a", {}).allowed
    assert len(node.calls) == 2


@pytest.mark.skipif(not hasattr(os, "fork"), reason="forks")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_is_told_of_a_halt_itself(node: Node, hub: Haltgate) -> None:
    node.events = [event("halt", "drill")]
    heard = threading.Event()
    with hub.session("run-1") as session:
        session.on_halt(lambda reason: heard.set())
        assert heard.wait(10)
        heard.clear()
        child = os.fork()
        if not child:
            session.ask("a", {})
            os._exit(0 if heard.wait(10) else 1)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.skipif(not hasattr(os, "fork"), reason="forks")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_goes_on_and_leaves_the_session_to_its_parent(node: Node, hub: Haltgate) -> None:
    with hub.session("run-1") as session:
        assert session.ask("a", {}).allowed
        child = os.fork()
        if not child:
            allowed = session.ask("a", {}).allowed
            session.report("call_child")
            session.end()
            hub.close()
            os._exit(0 if allowed else 1)
        assert os.waitpid(child, 0)[1] == 0
        assert "call_child" in outcomes(node)
        assert not any(asked.path.endswith("/end") for asked in node.told)
        assert session.ask("a", {}).allowed
    until(lambda: any(asked.path.endswith("/end") for asked in node.told))


CRASH = """
import os, sys
from haltgate import Haltgate
with Haltgate(sys.argv[1], api_key="hg_test", ca=sys.argv[2], timeout=8, journal=sys.argv[3]).session("run-1") as session:
    with session.call("a", {}, id="whole"):
        pass
    with session.call("a", {}, id="cut"):
        os._exit(1)
"""


def test_a_crash_loses_no_outcome(node: Node, tmp_path: Path) -> None:
    journal = tmp_path / "journal"
    crashed = subprocess.run([sys.executable, "-c", CRASH, node.url, node.ca, journal], check=False)
    assert crashed.returncode == 1
    with Haltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8, journal=journal):
        until(lambda: "cut" in outcomes(node))
    assert outcomes(node) == {"whole": {"ok": True}, "cut": {"ok": False, "error": "the process ended while the tool ran"}}
    assert sum(path.stat().st_size for path in journal.iterdir()) == 0


def test_what_is_no_amount_is_refused(session: Session) -> None:
    for amount in 0.1, 1, True:
        with pytest.raises(TypeError):
            session.ask("a", {}, estimate=amount)  # type: ignore[arg-type]
    for text in "much", "NaN", "Infinity":
        with pytest.raises(ValueError):
            session.ask("a", {}, estimate=text)


def test_a_verdict_is_neither_true_nor_false(session: Session) -> None:
    with pytest.raises(TypeError):
        bool(session.ask("a", {}))


def test_nothing_shows_arguments_or_keys(node: Node, hub: Haltgate, session: Session, caplog: pytest.LogCaptureFixture) -> None:
    call = session.call("a", {"password": "hunter2"})
    verdict = session.ask("a", {"password": "hunter2"})
    shown = f"{hub!r} {session!r} {call!r} {verdict!r} {vars(hub)!r} {vars(session)!r} {caplog.text}"
    assert "hunter2" not in shown and "hg_test" not in shown


def test_who_is_refused_is_told_why(node: Node, session: Session) -> None:
    node.script = lambda asked: problem("AUTHENTICATION_FAILED", 401)
    with pytest.raises(Denied, match="AUTHENTICATION_FAILED"):
        session.ask("a", {})
    assert len(node.calls) == 1


@pytest.mark.parametrize("url", ["unix://run/haltgate.sock", "http://a", "a:8443", "https://", "https://a/path", ""])
def test_what_is_no_address_is_refused(url: str) -> None:
    with pytest.raises(ValueError):
        Haltgate(url, api_key="hg_test")


def test_an_id_runs_once(node: Node, session: Session) -> None:
    for runs in True, False:
        try:
            with session.call("pay", {}, id="pay-1"):
                assert runs, "it ran again"
        except Denied as denied:
            assert not runs and denied.reason == "INVALID_REQUEST"


def replayed(asked: Asked) -> bytes:
    return say(asked, replayed=True)


def test_what_another_process_was_allowed_does_not_run_again(node: Node, session: Session) -> None:
    node.script = replayed
    with pytest.raises(Denied, match="pay-1 was allowed before"), session.call("pay", {}, id="pay-1"):
        raise AssertionError("it ran again")

    async def main() -> None:
        async with AsyncHaltgate(node.url, api_key="hg_test", ca=node.ca, timeout=8) as hub:
            with pytest.raises(Denied, match="pay-1 was allowed before"):
                async with hub.session("run-1").call("pay", {}, id="pay-1"):
                    raise AssertionError("it ran again")

    asyncio.run(main())


def test_what_was_allowed_by_a_lost_answer_runs(node: Node, session: Session, monkeypatch: pytest.MonkeyPatch) -> None:
    node.script = lambda asked: b"" if len(node.calls) == 1 else replayed(asked)
    with session.call("pay", {}, id="pay-1") as call:
        assert call.verdict is not None and not call.verdict.replayed
    # Also where the program itself asks again.
    node.script = lambda asked: b""
    with monkeypatch.context() as patched, pytest.raises(Unavailable):
        patched.setattr(session._hub._cluster, "timeout", 0.5)
        session.call("pay", {}, id="pay-2").__enter__()
    node.script = replayed
    with session.call("pay", {}, id="pay-2"):
        pass


def test_a_question_to_people_outlives_its_block(node: Node, hub: Haltgate) -> None:
    node.script = lambda asked: say(asked, "HITL", **PENDING)
    with pytest.raises(Held), hub.session("run-1") as session, session.call("pay", {}, id="pay-1"):
        raise AssertionError("it ran")
    node.script = lambda asked: say(asked)
    with hub.session("run-1") as session, session.call("pay", {}, id="pay-1"):
        pass
    until(lambda: any(asked.path.endswith("/end") for asked in node.told))
    assert sum(asked.path.endswith("/end") for asked in node.told) == 1


def test_a_call_whose_answer_was_lost_costs_nothing(node: Node, hub: Haltgate) -> None:
    session = hub.session("run-1")
    assert session.ask("a", {}).allowed
    node.script = lambda asked: b""
    with pytest.raises(Denied), session.call("pay", {}) as call:
        raise AssertionError(f"{call} ran")
    until(lambda: any(told.get("cost") == "0" for told in outcomes(node).values()))
