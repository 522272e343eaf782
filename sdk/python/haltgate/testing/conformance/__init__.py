"""The law of an adapter: what the *tool* did, in a real framework whose model is scripted.

`python -m haltgate.testing.conformance ADAPTER`. The modules beside this one play a scene in one framework each.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from haltgate._adapter import AnySession

TOOLS = ("free", "banned", "asked")
"""One may run, one may not, and about one people are asked."""
BROKEN, SLOW = 13, 60
"""Amounts at which a tool raises, and at which it takes a minute."""


class Tools:
    """The tools of an agent, which note each run."""

    def __init__(self) -> None:
        self.runs: list[tuple[str, Any]] = []
        self.started = threading.Event()

    def functions(self, awaited: bool) -> list[Callable[..., Any]]:
        return [self._awaited(name) if awaited else self._blocking(name) for name in TOOLS]

    def _blocking(self, name: str) -> Callable[..., Any]:
        def tool(amount: int) -> str:
            """Pays an amount."""
            if self._run(name, amount) == SLOW:
                time.sleep(SLOW)
            return f"paid {amount}"

        tool.__name__ = tool.__qualname__ = name
        # Frameworks look at the types themselves, not at their text.
        tool.__annotations__ = {"amount": int, "return": str}
        return tool

    def _awaited(self, name: str) -> Callable[..., Any]:
        async def tool(amount: int) -> str:
            """Pays an amount."""
            if self._run(name, amount) == SLOW:
                await asyncio.sleep(SLOW)
            return f"paid {amount}"

        tool.__name__ = tool.__qualname__ = name
        tool.__annotations__ = {"amount": int, "return": str}
        return tool

    def _run(self, name: str, amount: int) -> int:
        self.runs.append((name, amount))
        self.started.set()
        if amount == BROKEN:
            raise ValueError("the tool is broken")
        return amount


@dataclass
class Scene:
    """One run of an agent, whose model wants `calls` at once, reads what came of them, and ends."""

    session: AnySession
    calls: list[tuple[str, int]]
    """Tools and amounts."""
    tools: Tools = field(default_factory=Tools)
    wait: float | None = None
    """How long a call waits for people."""
    suspended: Callable[[], None] | None = None
    """Where set, a run is suspended while people decide, calls this, and is resumed."""
    meddled: int | None = None
    """The amount that something behind the guard puts in the place of the one that was judged."""
    read: list[str] = field(default_factory=list)
    """What the model read in the place of results."""
