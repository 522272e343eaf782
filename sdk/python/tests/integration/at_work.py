"""One agent of a framework, at work until its input ends. `at_work.py FRAMEWORK AGENT`: a line for each tool that starts, with
the time that all processes of this machine share. The agent `slow` has one tool, which takes a minute."""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
import threading
import time
from contextlib import suppress
from itertools import count

from haltgate import Haltgate
from haltgate.testing.conformance import SLOW, Scene, Tools


class Told(Tools):
    def _run(self, name: str, amount: int) -> int:
        os.write(1, f"{time.monotonic()}\n".encode())
        return super()._run(name, amount)


def end() -> None:
    os.read(0, 1)
    os._exit(0)


framework, agent = sys.argv[1:]
threading.Thread(target=end, daemon=True).start()
player = importlib.import_module(f"haltgate.testing.conformance.{framework}")
session = Haltgate.from_env(timeout=20).session(f"{framework}-{agent}")
if agent == "slow":
    with suppress(Exception):
        asyncio.run(player.awaited(Scene(session, [("free", SLOW)], Told())))
    sys.exit()
for amount in count(100):
    player.blocking(Scene(session, [("free", amount)], Told()))
    # As a model would: those who are at work leave the others time to start.
    time.sleep(0.5)
