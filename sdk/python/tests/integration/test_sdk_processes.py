"""Tests the SDK in processes that fork or are killed.

`dev_node.balance()` returns the spent and the held budget. An expired hold is charged in full. The
journal is a directory in which the SDK stores unsent reports.
"""

from __future__ import annotations

import subprocess
import sys
from decimal import Decimal
from pathlib import Path

import pytest
from support.cluster import NO_LOOP_DETECTION, ZERO, DevNode
from support.polling import until

from haltgate import Haltgate

pytestmark = pytest.mark.suite("slow-e2e")

PRELUDE = """
import asyncio, os, sys
from haltgate import AsyncHaltgate, Haltgate
options = dict(endpoints=sys.argv[1], api_key=sys.argv[2], ca=sys.argv[3], timeout=60)
"""
FORKING_AGENT = """
client, async_client = Haltgate(**options), AsyncHaltgate(**options)
session, other = client.session("shared"), async_client.session("shared")

def blocking():
    with session.call("read", {}, estimate="0.001") as call:
        os.write(1, f"call {call.id}\\n".encode())

async def task():
    async with other.call("read", {}, estimate="0.001") as call:
        os.write(1, f"call {call.id}\\n".encode())

async def work():
    await asyncio.gather(*(each for _ in range(20) for each in (task(), asyncio.to_thread(blocking))))

asyncio.run(work())
os.fork(), os.fork()
asyncio.run(work())
client._outbox.flush(60), async_client._transport.close(60)
for idle in client._idle.values():
    for connection in idle:
        os.write(1, f"socket {os.fstat(connection._socket.fileno()).st_ino}\\n".encode())
"""
KILLED_AGENT = """
with Haltgate(**options, journal=sys.argv[4] or None).session().call("pay", {}, estimate="0.25"):
    os.kill(os.getpid(), 9)
"""


def run(dev_node: DevNode, code: str, *args: str) -> subprocess.CompletedProcess[str]:
    command = [
        sys.executable,
        "-c",
        PRELUDE + code,
        dev_node.url,
        dev_node.api_key,
        dev_node.ca,
        *args,
    ]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=120, check=False)


def test_forks_threads_and_tasks_share_no_id_and_no_connection(dev_node: DevNode) -> None:
    dev_node.put_guard(NO_LOOP_DETECTION)
    spent, _ = dev_node.balance()
    lines = run(dev_node, FORKING_AGENT).stdout.splitlines()
    # The agent prints a line for each call ID and each socket, and no line may repeat. It makes 40
    # calls before it forks twice, and 40 in each of the four processes afterward.
    calls = sum(line.startswith("call") for line in lines)
    assert len(set(lines)) == len(lines) > 200 == calls
    assert dev_node.balance() == (spent + Decimal("0.2"), ZERO)


def test_next_process_reports_for_a_killed_agent(dev_node: DevNode, tmp_path: Path) -> None:
    spent, held = dev_node.balance()
    assert run(dev_node, KILLED_AGENT, str(tmp_path)).returncode == -9
    assert dev_node.balance() == (spent, held + Decimal("0.25"))
    Haltgate(dev_node.url, api_key=dev_node.api_key, ca=dev_node.ca, journal=tmp_path).close(60)
    assert dev_node.balance() == (spent + Decimal("0.25"), held)


def test_hold_expires_if_a_killed_agent_has_no_journal(dev_node: DevNode) -> None:
    dev_node.put_guard("calls.hold_ttl_seconds = 10")
    spent, held = dev_node.balance()
    assert run(dev_node, KILLED_AGENT, "").returncode == -9
    until(lambda: dev_node.balance() == (spent + Decimal("0.25"), held))
