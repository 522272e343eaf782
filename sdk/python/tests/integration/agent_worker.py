"""Runs one agent in a framework until standard input closes.

Usage: `agent_worker.py FRAMEWORK AGENT`. Each time a tool starts, the script prints
`time.monotonic()`, which is comparable across processes. The agent named `slow` runs a single tool
that takes a minute.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
import threading
import time
from contextlib import suppress
from itertools import count
from typing import Any

from conformance import SLOW_AMOUNT, Scenario, Tools

from haltgate import Haltgate, RunStopped


class LoggingTools(Tools):
    def record(self, name: str, **arguments: Any) -> Any:
        os.write(1, f"{time.monotonic()}\n".encode())
        return super().record(name, **arguments)


def exit_when_stdin_closes() -> None:
    os.read(0, 1)
    os._exit(0)


framework, agent = sys.argv[1:]
threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
driver = importlib.import_module(f"conformance.{framework}")
session = Haltgate.from_env(timeout=20).session(f"{framework}-{agent}")
if agent == "slow":
    with suppress(Exception):
        asyncio.run(driver.run_async(Scenario(session, [("free", SLOW_AMOUNT)], LoggingTools())))
    sys.exit()
# Start at 100, because some smaller amounts make the test tool fail or sleep.
for amount in count(100):
    with suppress(RunStopped):
        driver.run_sync(Scenario(session, [("free", amount)], LoggingTools()))
    # Pause as a real model would, which also leaves CPU time for other agents to start.
    time.sleep(0.5)
