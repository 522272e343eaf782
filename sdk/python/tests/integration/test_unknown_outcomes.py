"""Tests unresolved calls and aborts with real nodes and real agent processes."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Generator, Iterator
from decimal import Decimal
from pathlib import Path

import pytest
from support.cluster import NO_LOOP_DETECTION, ZERO, ClusterAdmin, DevNode, ThreeNodeCluster
from support.paths import BINARY
from support.polling import until

from haltgate import AsyncHaltgate, Denied, Haltgate, Session

GUARD = 'calls.unresolved = "block"\ntools = [{ tool = "balance", read_only = true }]\n'
PAYING_AGENT = """
import sys
from haltgate import Haltgate
url, key, ca, journal = sys.argv[1:]
client = Haltgate(url, api_key=key, ca=ca, timeout=60, journal=journal or None)
with client.session("invoices").call("pay", {"invoice": 7}, estimate="0.25"):
    print("paying", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def dev() -> Iterator[DevNode]:
    with DevNode() as node:
        yield node


def kill_during_payment(node: DevNode | ThreeNodeCluster, journal: str = "") -> None:
    command = [sys.executable, "-c", PAYING_AGENT, node.url, node.api_key, node.ca, journal]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as agent:
        assert agent.stdout and agent.stdout.readline() == b"paying\n"
        agent.kill()


def attempt(session: Session, tool: str, invoice: int = 7) -> str:
    """Makes a call, and returns `ran` or the reason for its denial."""
    try:
        with session.call(tool, {"invoice": invoice}):
            return "ran"
    except Denied as denied:
        return denied.reason


def states(admin: ClusterAdmin) -> list[str]:
    return [call["state"] for call in admin.cli("session", "unresolved")]


def reconcile(admin: ClusterAdmin, user: str = "admin") -> None:
    (call,) = admin.cli("session", "unresolved")
    options = "--outcome=executed", "--reason=the bank confirms it"
    admin.cli("session", "reconcile", call["session"], str(call["call"]), *options, user=user)


def test_killed_payment_blocks_writes_on_every_node(cluster: ThreeNodeCluster) -> None:
    def on_node(address: str, *tools: str) -> list[str]:
        client = Haltgate(f"https://{address}", api_key=cluster.api_key, ca=cluster.ca, timeout=60)
        with client, client.session() as session:
            return [attempt(session, tool) for tool in tools]

    cluster.put_guard(f"{GUARD}calls.hold_ttl_seconds = 2")
    kill_during_payment(cluster)
    until(lambda: states(cluster) == ["not_reported"])
    cluster.put_guard(GUARD)
    blocked = ["unresolved_execution", "unresolved_execution", "ran"]
    for address in cluster.https:
        assert on_node(address, "pay", "mail", "balance") == blocked
    with pytest.raises(subprocess.CalledProcessError):
        reconcile(cluster, user="approver")
    del cluster.https[cluster.kill_leader()]
    for address in cluster.https:
        assert on_node(address, "pay", "mail", "balance") == blocked
    reconcile(cluster)
    for index, address in enumerate(cluster.https):
        assert on_node(address, f"pay{index}") == ["ran"]
    export, keys = cluster.directory / "audit.jsonl", cluster.directory / "keys.json"
    keys.write_text(json.dumps(cluster.cli("audit", "key", "list")))
    until(lambda: cluster.cli("audit", "export", f"--to={export}") and "pay1" in export.read_text())
    subprocess.run([BINARY, "audit", "verify", export, f"--keys={keys}", "--replay"], check=True)


@pytest.mark.parametrize(("mode", "other"), [("block", "ran"), ("serialize", "outcome_pending")])
def test_payment_is_not_repeated_before_its_hold_expires(
    dev: DevNode, mode: str, other: str
) -> None:
    dev.put_guard(NO_LOOP_DETECTION + GUARD.replace("block", mode))
    kill_during_payment(dev)
    with Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60) as client:
        for key in "invoices", "another-run":
            assert attempt(client.session(key), "pay") == "outcome_pending"
        assert attempt(client.session(), "pay", invoice=8) == other
        until(lambda: states(dev) == ["running"])
        reconcile(dev)
        # Consecutive calls do not fail because their reports are sent in the background.
        session = client.session()
        assert {attempt(session, "pay") for _ in range(20)} == {"ran"}


def test_journal_and_tool_can_report_an_unknown_outcome(dev: DevNode, tmp_path: Path) -> None:
    dev.put_guard(GUARD)
    kill_during_payment(dev, str(tmp_path))
    with Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60, journal=tmp_path) as client:
        until(lambda: states(dev) == ["reported_unknown"])
        reconcile(dev)
        session = client.session()
        with session.call("pay", {}) as call:
            call.unknown()
        assert attempt(session, "mail") == "unresolved_execution"


def test_abort_cancels_only_one_call_and_charges_its_cost(dev: DevNode) -> None:
    async def main() -> None:
        client = AsyncHaltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60)
        async with (
            client,
            client.session() as session,
            session.call("outer", {}, estimate="0") as outer,
        ):
            with pytest.raises(Denied, match="aborted_by_operator"):
                async with session.call("export", {}, estimate="0.50") as call:
                    call.done(cost="0.20")
                    listed = dev.cli("session", "calls", session.id)
                    assert [each["tool"] for each in listed] == ["outer", "export"]
                    dev.cli("session", "abort", session.id, "2", "--reason=too slow")
                    await asyncio.sleep(60)
            await asyncio.sleep(0)
            assert (outer.aborted, session.halted) == (None, None)

    asyncio.run(main())
    until(lambda: dev.balance() == (Decimal("0.20"), ZERO))


@pytest.mark.parametrize("has_stream", [True, False])
def test_deadline_aborts_a_call(
    dev: DevNode, has_stream: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    dev.put_guard(f"{GUARD}calls.call_deadline_seconds = 1")
    with Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60) as client:
        if not has_stream:
            monkeypatch.setattr(client, "_connect", None)
        session = client.session()
        # A tool that finishes all the same has a known outcome.
        with session.call("pay", {}) as call:
            assert until(lambda: call.aborted) == "deadline_exceeded"
            assert states(dev) == ["deadline_exceeded"]
        until(lambda: not states(dev))

        @session.guard()
        async def transfer() -> None:
            await asyncio.sleep(60)

        with pytest.raises(Denied, match="deadline_exceeded"):
            asyncio.run(transfer())
        assert attempt(session, "mail") == "unresolved_execution"


@pytest.mark.parametrize("keeps_reading", [True, False])
def test_abort_closes_a_generator(dev: DevNode, keeps_reading: bool) -> None:
    dev.put_guard(GUARD)
    with Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60) as client:
        session, events = client.session(), []

        @session.guard()
        def export() -> Generator[None, None, None]:
            try:
                yield
                events.append("continued")
            finally:
                events.append("closed")

        pages = export()
        next(pages)
        dev.cli("session", "abort", session.id, "1", "--reason=test")
        until(lambda: session._aborts.reasons)
        if keeps_reading:
            with pytest.raises(Denied, match="aborted_by_operator"):
                next(pages)
        else:
            pages.close()
        assert events == ["closed"]
        client.close(60)
        assert attempt(session, "mail") == "unresolved_execution"


@pytest.mark.parametrize("is_waiting", [True, False])
def test_abort_stops_an_async_generator_but_not_its_consumer(
    dev: DevNode, is_waiting: bool
) -> None:
    client = AsyncHaltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60)
    session, events = client.session(), []

    async def abort() -> None:
        dev.cli("session", "abort", session.id, "1", "--reason=test")
        await asyncio.to_thread(until, lambda: session._aborts.reasons)

    @session.guard()
    async def export() -> AsyncIterator[None]:
        try:
            yield
            if is_waiting:
                await abort()
                await asyncio.sleep(60)
            events.append("continued")
        finally:
            events.append("closed")

    async def main() -> None:
        async with client, session:
            pages = export()
            await anext(pages)
            if not is_waiting:
                await abort()
            with pytest.raises(Denied, match="aborted_by_operator"):
                await anext(pages)
            assert events == ["closed"]

    asyncio.run(main())


def test_kill_list_shows_an_open_circuit_until_it_is_reset(dev: DevNode) -> None:
    dev.put_guard("max_total_calls = 1")
    with Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60) as client:
        session = client.session("job")
        assert [attempt(session, tool) for tool in "ab"] == ["ran", "global_limit"]
    (row,) = dev.cli("kill", "list")
    assert (row["scope"], row["state"]) == ("org/acme/agent/bot-1/run/job", "circuit_open")
    dev.cli("resume", row["session"], "--reason=fixed")
    assert dev.cli("kill", "list") == []


def test_delegation_does_not_evade_the_block(dev: DevNode) -> None:
    dev.put_guard(GUARD)
    with Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60) as client:
        parent = client.session()
        with parent.delegate(tools=["pay"], ttl="10m") as child:
            assert child.ask("pay", {}).allowed
        until(lambda: states(dev) == ["not_reported"])
        assert attempt(parent, "mail") == "unresolved_execution"
        with parent.delegate(tools=["pay", "balance"], ttl="10m") as child:
            assert attempt(child, "pay") == "unresolved_execution"
            assert attempt(child, "balance") == "ran"


@pytest.mark.parametrize(
    ("name", "fields", "is_blocked"),
    [
        ("PostToolUseFailure", {"error": "stopped", "is_interrupt": True}, True),
        ("PostToolUse", {"tool_response": {"interrupted": True}}, True),
        ("PostToolUseFailure", {"error": "exit 1", "is_interrupt": False}, False),
    ],
)
def test_interruption_in_a_hook_event_is_an_unknown_outcome(
    dev: DevNode, name: str, fields: dict[str, object], is_blocked: bool, tmp_path: Path
) -> None:
    def send(name: str, call: str, **fields: object) -> str:
        event = {"session_id": "run", "tool_name": "Bash", "tool_input": {"command": "make"}}
        body = {**event, **fields, "hook_event_name": name, "tool_use_id": call}
        cluster = {"HALTGATE_URL": dev.local_url, "HALTGATE_API_KEY": dev.api_key}
        hook = subprocess.run(
            [BINARY, "hook", "claude-code", "--wait=0s"],
            input=json.dumps(body),
            env={"HOME": str(tmp_path), **cluster},
            capture_output=True,
            text=True,
            check=False,
        )
        return hook.stdout + hook.stderr

    dev.put_guard(GUARD)
    send("PreToolUse", "first")
    send(name, "first", **fields)
    assert ("unresolved_execution" in send("PreToolUse", "second")) == is_blocked
