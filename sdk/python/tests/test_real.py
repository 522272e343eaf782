"""The SDK against a real node."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from test_session import until

from haltgate import AsyncHaltgate, Denied, Haltgate, Held, Unavailable
from haltgate._http import Request
from haltgate.testing import Node

BINARY = os.environ.get("HALTGATE_BIN") or shutil.which("haltgate")
pytestmark = pytest.mark.skipif(not BINARY, reason="needs a haltgate on the PATH, or HALTGATE_BIN")


@pytest.fixture(scope="module")
def real() -> Iterator[Node]:
    with Node.dev() as node:
        yield node


@pytest.fixture
def hub(real: Node) -> Iterator[Haltgate]:
    with Haltgate(real.url, api_key=real.api_key, ca=real.ca, timeout=20) as hub:
        yield hub


def cli(node: Node, *words: str, who: str = "admin") -> Any:
    """What a person does by the command line."""
    person = [f"--{end}={node.folder}/clients/{who}.{file}" for end, file in [("cert", "crt"), ("key", "key")]]
    remote = [f"--endpoints={node.told['grpc']}", f"--ca={node.ca}", *person]
    done = subprocess.run([node.binary, *words, *remote, "--output=json"], stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout)


def spent(node: Node) -> Decimal:
    (account,) = (account for account in cli(node, "budget", "show") if account["scope"] == "org/acme")
    assert account["held"] == "0.00"
    return Decimal(account["spent"])


def guard(node: Node, scope: str, text: str) -> None:
    (node.folder / "guard.toml").write_text(text)
    cli(node, "guard", "put", scope, str(node.folder / "guard.toml"))


def test_a_call_is_charged_at_its_cost(real: Node, hub: Haltgate) -> None:
    before = spent(real)
    with hub.session("charged") as session:
        with session.call("search", {"query": "raft"}, estimate="0.50") as call:
            call.done(cost="0.008")
        assert session.ask("search", {"query": "paxos"}, estimate="0.25", id="call_2").allowed
        session.report("call_2", ok=False, error="timed out", cost="0")
    hub.close(within=30)
    assert spent(real) - before == Decimal("0.008")


def test_a_socket_of_the_machine_needs_no_authority(real: Node) -> None:
    with Haltgate(real.local_url, api_key=real.api_key, timeout=20) as hub, hub.session("local") as session:
        assert session.ask("search", {}).allowed

    async def ask() -> bool:
        async with AsyncHaltgate(real.local_url, api_key=real.api_key, timeout=20) as hub, hub.session("local") as session:
            return (await session.ask("search", {})).allowed

    assert asyncio.run(ask())
    with Haltgate(real.local_url, api_key="hg_nobody", timeout=20) as hub, pytest.raises(Unavailable):
        hub.session().ask("search", {})


def test_a_certificate_says_who_asks_as_well_as_a_key(real: Node) -> None:
    agent = real.folder / "clients/agent"
    with Haltgate(real.url, cert=f"{agent}.crt", key=f"{agent}.key", ca=real.ca, timeout=20) as hub, hub.session() as session:
        assert session.ask("search", {}).allowed


def test_a_run_that_is_named_again_is_not_ended_by_the_end_before(real: Node, hub: Haltgate, monkeypatch: pytest.MonkeyPatch) -> None:
    late: list[Request] = []
    with Haltgate(real.url, api_key=real.api_key, ca=real.ca, timeout=20) as other:
        monkeypatch.setattr(other._outbox, "put", late.append)
        with other.session("again") as first:
            pass
        with hub.session("again") as second:
            other._send(*late)
            assert second.ask("search", {}).allowed and second.id != first.id


def test_budgets_and_guards_deny(real: Node, hub: Haltgate) -> None:
    with hub.session() as session, pytest.raises(Denied) as denied, session.call("pay", {}, estimate="100"):
        raise AssertionError("it ran")
    assert denied.value.reason == "organization_quota_exceeded" and "tell the user" in denied.value.model_message
    guard(real, "org/acme/guard/readers", 'agents = ["*"]\nallowed_tools = ["search"]\n')
    with hub.session(guard="readers") as session:
        assert session.ask("search", {}).allowed
        assert session.ask("pay", {}).reason == "escalation:tool_not_allowed"


def test_reported_labels_count_for_the_next_call(real: Node, hub: Haltgate, monkeypatch: pytest.MonkeyPatch) -> None:
    guard(
        real,
        "org/acme/guard/wary",
        """agents = ["*"]
        rules = [{ id = "wary", tools = ["send"], given.labels = [{ label = "untrusted" }] }]
        model_prices = [{ model = "m", price = { input_usd = 1.0, output_usd = 1.0, cached_input_usd = 0.1 } }]""",
    )
    # However late the background is.
    monkeypatch.setattr(hub._outbox, "put", lambda *_: None)
    session = hub.session(guard="wary")
    with session.call("read", {}) as call:
        call.done(labels=["untrusted"], model="m", tokens_in=1_000, tokens_cached=1_000)
    assert session.ask("send", {}).reason == "policy:wary"
    assert cli(real, "session", "show", session.id)["budget_spent_usd"] == 0.0001
    with session.call("read", {}, estimate="0") as call:
        call.done(labels="misspelt")
    with pytest.raises(Unavailable, match="misspelt"):
        session.ask("search", {})


CRASH = """
import os, sys
from haltgate import Haltgate
session = Haltgate(sys.argv[1], api_key=sys.argv[2], ca=sys.argv[3], timeout=20, journal=sys.argv[4] or None).session("crashed")
with session.call("pay", {"amount": 1}, id=sys.argv[5]):
    os._exit(7)
"""


def test_a_tool_in_which_an_agent_crashed_does_not_run_again(real: Node, tmp_path: Path) -> None:
    for id, journal in ("unsaid", None), ("said", tmp_path):
        crash = [sys.executable, "-c", CRASH, real.url, real.api_key, real.ca, str(journal or ""), id]
        assert subprocess.run(crash).returncode == 7
        with Haltgate(real.url, api_key=real.api_key, ca=real.ca, timeout=20, journal=journal) as hub:
            with pytest.raises(Denied), hub.session("crashed").call("pay", {"amount": 1}, id=id):
                raise AssertionError("it ran again")
    # What nobody reported is held until its session ends, and other tests count the money.
    with Haltgate(real.url, api_key=real.api_key, ca=real.ca, timeout=20) as hub:
        with hub.session("crashed"):
            pass
        hub.close(within=60)


ASKS = 'agents = ["*"]\nrules = [{ id = "pay", effect = "ask", tools = ["pay"] }]\n'


def decide(node: Node, *how: str) -> None:
    """An approver's answer to the one question that is open."""

    def pending() -> list[str]:
        listed = cli(node, "approvals", "list", who="approver")
        return [approval["approval"] for approval in listed if approval["status"] == "pending"]

    until(pending)
    (approval,) = pending()
    cli(node, "approvals", how[0], approval, *how[1:], who="approver")


def test_what_people_approved_runs(real: Node, hub: Haltgate) -> None:
    guard(real, "org/acme/guard/asking", ASKS)
    with hub.session(guard="asking") as session:
        with pytest.raises(Held), session.call("pay", {"amount": 1}, id="held"):
            raise AssertionError("it ran")
        decide(real, "approve")
        with session.call("pay", {"amount": 1}, id="held") as call:
            assert call.verdict is not None and call.verdict.reason == "hitl_transition:approve"
        person = threading.Thread(target=decide, args=(real, "reject"))
        person.start()
        with pytest.raises(Denied, match="hitl_transition:reject"), session.call("pay", {"amount": 2}, wait="2m"):
            raise AssertionError("it ran")
        person.join()


def test_what_people_put_in_place_runs(real: Node, hub: Haltgate) -> None:
    guard(real, "org/acme/guard/asking", ASKS)
    with hub.session(guard="asking") as session:
        person = threading.Thread(target=decide, args=(real, "modify", '--params={"amount": 3}'))
        person.start()
        try:
            with session.call("pay", {"amount": 500}, wait="2m") as call:
                assert call.params == {"amount": 3}
        finally:
            person.join()


def test_a_kill_is_seen_at_once(real: Node, hub: Haltgate) -> None:
    with hub.session("killed") as session:
        assert session.ask("search", {}).allowed
        heard: list[str] = []
        session.on_halt(heard.append)
        cli(real, "kill", "engage", "org/acme", "--reason", "drill")
        with pytest.raises(Denied) as denied, session.call("search", {}):
            raise AssertionError("it ran")
        assert denied.value.reason == "run_halted:organization"
        until(lambda: session.halted == "run_halted:organization")
        # Also by one that comes later.
        late = hub.session("killed").__enter__()
        until(lambda: late.halted)
        cli(real, "kill", "release", "org/acme", "--justification", "drill")
        until(lambda: not session.halted and not late.halted)
        assert session.ask("search", {}).allowed
    # Its own end is no halt.
    until(lambda: not session._follower.is_alive())
    assert heard == ["run_halted:organization"]


@pytest.fixture
def parallel(real: Node) -> None:
    """So many calls of one tool at once look like one whose runs nobody reports."""
    guard(real, "default", "breakers = { unreported_calls = 0 }")


@pytest.mark.usefixtures("parallel")
def test_fifty_threads(real: Node, hub: Haltgate) -> None:
    before, allowed = spent(real), set()
    session = hub.session()

    def agent(number: int) -> None:
        for turn in range(4):
            with session.call("search", {"query": f"{number} {turn}"}, estimate="0.001") as call:
                allowed.add(call.id)
                call.done(cost="0.0001", result=call.id)

    with ThreadPoolExecutor(50) as agents:
        list(agents.map(agent, range(50)))
    session.end()
    hub.close(within=60)
    assert len(allowed) == 200
    assert spent(real) - before == Decimal("0.02")


@pytest.mark.usefixtures("parallel")
def test_two_hundred_tasks(real: Node) -> None:
    before = spent(real)

    async def main() -> int:
        async with AsyncHaltgate(real.url, api_key=real.api_key, ca=real.ca, timeout=20) as hub:
            session = hub.session()

            @session.guard("search", estimate="0.0001")
            async def search(query: int) -> int:
                await asyncio.sleep(0)
                return query

            found = sum(await asyncio.gather(*(search(query) for query in range(200))))
            session.end()
            await hub.close(within=60)
            return found

    assert asyncio.run(main()) == sum(range(200))
    assert spent(real) - before == Decimal("0.02")


def test_nothing_runs_once_the_node_is_killed() -> None:
    began: list[float] = []
    ended: list[BaseException] = []
    with Node.dev() as node, Haltgate(node.url, api_key=node.api_key, ca=node.ca) as hub:
        session = hub.session()

        def agent(number: int) -> None:
            try:
                for turn in range(10_000):
                    with session.call("search", {"query": f"{number} {turn}"}, estimate="0.0001") as call:
                        began.append(time.monotonic())
                        call.done(result=call.id)
                        time.sleep(0.01)
            except BaseException as error:
                ended.append(error)

        threads = [threading.Thread(target=agent, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        until(lambda: len(began) > 20)
        os.kill(node.pid, signal.SIGKILL)
        killed = time.monotonic()
        for thread in threads:
            thread.join()
        assert time.monotonic() - killed < 3
        # An answer that was on its way may have arrived.
        assert max(began) - killed < 0.25
        assert [type(error) for error in ended] == [Unavailable] * 8
        shutil.rmtree(Path(f"/dev/shm/haltgate-dev-{node.told['grpc'].rpartition(':')[2]}"), ignore_errors=True)
