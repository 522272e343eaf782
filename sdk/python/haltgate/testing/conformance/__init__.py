"""A conformance suite for framework adapters.

Run it with `python -m haltgate.testing.conformance ADAPTER`. The suite runs agents in the real
framework with a scripted model, and checks which tools actually executed.

Each module in this package that is named after an adapter is a driver, which runs a `Scenario` in
that framework. A driver defines these names:

- `PACKAGES` lists the distributions whose versions are reported.
- `UNSUPPORTED` maps a mode, check or optional feature to the reason why it does not apply.
- `run_sync(scenario)` and `run_async(scenario)` run an agent. A driver may omit one of them.
- `reset()`, if present, restores global state after an injected fault.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from haltgate._adapter import AnySession

TOOLS = ("free", "banned", "gated")
"""The tool names. `free` is allowed, `banned` is denied, and `gated` needs approval."""
FAILING_AMOUNT = 13
"""A tool that is called with this amount raises an exception."""
SLOW_AMOUNT = 60
"""A tool that is called with this amount sleeps for that many seconds."""


class Tools:
    """A set of payment tools that record each execution."""

    def __init__(self) -> None:
        self.runs: list[tuple[str, Any]] = []
        self.started = threading.Event()

    def functions(self, is_async: bool) -> list[Callable[..., Any]]:
        return [self._tool(name, is_async) for name in TOOLS]

    def _tool(self, name: str, is_async: bool) -> Callable[..., Any]:
        def sync_tool(amount: int) -> str:
            """Pays an amount."""
            if self._record(name, amount) == SLOW_AMOUNT:
                time.sleep(SLOW_AMOUNT)
            return f"paid {amount}"

        async def async_tool(amount: int) -> str:
            """Pays an amount."""
            if self._record(name, amount) == SLOW_AMOUNT:
                await asyncio.sleep(SLOW_AMOUNT)
            return f"paid {amount}"

        tool: Callable[..., Any] = async_tool if is_async else sync_tool
        tool.__name__ = tool.__qualname__ = name
        # Frameworks need real types, but postponed evaluation turns annotations into strings.
        tool.__annotations__ = {"amount": int, "return": str}
        return tool

    def _record(self, name: str, amount: int) -> int:
        self.runs.append((name, amount))
        self.started.set()
        if amount == FAILING_AMOUNT:
            raise ValueError("simulated tool failure")
        return amount


@dataclass
class Scenario:
    """One agent run: the model requests `calls` in parallel, reads the results and stops."""

    session: AnySession
    calls: list[tuple[str, int]]
    """The tool name and amount of each call."""
    tools: Tools = field(default_factory=Tools)
    wait: float | None = None
    """How long a call waits for an approver, in seconds."""
    on_suspend: Callable[[], None] | None = None
    """If set, the driver suspends the run at a pending call, calls this, and resumes."""
    tampered_amount: int | None = None
    """If set, a hook after the adapter replaces the call's amount with this one."""
    model_saw: list[str] = field(default_factory=list)
    """The tool results that the model received. The driver fills in this list."""
