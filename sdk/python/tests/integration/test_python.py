"""The SDK in processes that fork and die."""

from __future__ import annotations

import subprocess
import sys
from decimal import Decimal
from pathlib import Path

from people import NOTHING, TIRELESS, Site, until

from haltgate import Haltgate

START = """
import asyncio, os, sys
from haltgate import AsyncHaltgate, Haltgate
access = dict(endpoints=sys.argv[1], api_key=sys.argv[2], ca=sys.argv[3], timeout=60)
"""
CROWD = """
hub, awaited = Haltgate(**access), AsyncHaltgate(**access)
session, other = hub.session("crowd"), awaited.session("crowd")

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
hub._outbox.flush(60), awaited._hub.close(60)
for idle in hub._idle.values():
    for connection in idle:
        os.write(1, f"socket {os.fstat(connection._socket.fileno()).st_ino}\\n".encode())
"""
KILLED = """
with Haltgate(**access, journal=sys.argv[4] or None).session().call("pay", {}, estimate="0.25"):
    os.kill(os.getpid(), 9)
"""


def run(site: Site, code: str, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", START + code, site.url, site.api_key, site.ca, *words]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=120)


def test_forks_threads_and_tasks_share_no_id_and_no_connection(site: Site) -> None:
    site.guard(TIRELESS)
    spent, _ = site.money()
    said = run(site, CROWD).stdout.splitlines()
    assert len(set(said)) == len(said) > 200 == sum(line.startswith("call") for line in said)
    assert site.money() == (spent + Decimal("0.2"), NOTHING)


def test_the_next_start_reports_for_an_agent_that_was_killed(site: Site, tmp_path: Path) -> None:
    spent, held = site.money()
    assert run(site, KILLED, str(tmp_path)).returncode == -9
    assert site.money() == (spent, held + Decimal("0.25"))
    Haltgate(site.url, api_key=site.api_key, ca=site.ca, journal=tmp_path).close(60)
    assert site.money() == (spent + Decimal("0.25"), held)


def test_without_a_journal_its_hold_ends_as_the_guard_says(site: Site) -> None:
    site.guard("hold_ttl_seconds = 10")
    spent, held = site.money()
    assert run(site, KILLED, "").returncode == -9
    until(lambda: site.money() == (spent + Decimal("0.25"), held))
