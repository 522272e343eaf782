"""Tests the kill switch with agents running in five real frameworks."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from support.cluster import DEFAULT_HOLD, NO_LOOP_DETECTION, ZERO, DevNode
from support.polling import until

if TYPE_CHECKING:
    from typing_extensions import Self

pytestmark = pytest.mark.suite("frameworks")

# The name of each framework's driver module, and the name of its virtual environment.
FRAMEWORKS = {
    "langchain": "langchain",
    "openai_agents": "openai-agents",
    "pydantic_ai": "pydantic-ai",
    "crewai": "crewai",
    "google_adk": "google-adk",
}
AGENTS_PER_FRAMEWORK = 4
FREE_MODELS = 'prices.model_prices = [{ model = "*", price = { input_usd = 0, output_usd = 0 } }]'
ENVIRONMENTS = Path(sys.prefix).parent


class Agent:
    """An agent process. `started` collects the times at which its tools start."""

    def __init__(self, dev_node: DevNode, framework: str, number: int | str) -> None:
        self.name = f"{framework}-{number}"
        variables = {
            "HALTGATE_URL": dev_node.url,
            "HALTGATE_CA": dev_node.ca,
            "HALTGATE_API_KEY": dev_node.api_key,
            # The worker imports the package `conformance`.
            "PYTHONPATH": str(Path(__file__).parents[1]),
        }
        command = [
            str(ENVIRONMENTS / FRAMEWORKS[framework] / "bin/python"),
            str(Path(__file__).with_name("agent_worker.py")),
            framework,
            str(number),
        ]
        self._process = subprocess.Popen(
            command,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self.started: list[float] = []
        threading.Thread(target=self._read_start_times, daemon=True).start()

    def _read_start_times(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            # Ignore anything else that the framework prints.
            if line.replace(".", "", 1).strip().isdigit():
                self.started.append(float(line))

    def starts_after(self, moment: float) -> list[float]:
        """Returns the tool starts after `moment`, in seconds since that moment."""
        return [started - moment for started in self.started if started > moment]

    @property
    def exit_status(self) -> int | None:
        return self._process.poll()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()


@pytest.fixture
def agents(dev_node: DevNode) -> Iterator[list[Agent]]:
    dev_node.set_budget("org/acme", "unlimited")
    dev_node.put_guard(NO_LOOP_DETECTION)
    with ExitStack() as stack:
        yield [
            stack.enter_context(Agent(dev_node, framework, number))
            for framework in FRAMEWORKS
            for number in range(AGENTS_PER_FRAMEWORK)
        ]


def test_running_tools_are_canceled_if_possible_and_reported(dev_node: DevNode) -> None:
    dev_node.put_guard(FREE_MODELS)
    with ExitStack() as stack:
        slow = [stack.enter_context(Agent(dev_node, framework, "slow")) for framework in FRAMEWORKS]
        until(lambda: all(agent.started for agent in slow), 180)
        dev_node.cli("kill", "engage", "org/acme", "--reason", "drill")
        stack.callback(dev_node.cli, "kill", "release", "org/acme", "--reason", "drill")
        until(
            lambda: [agent.name for agent in slow if agent.exit_status is None] == ["crewai-slow"],
            20,
        )
        # The balance is the spent and the reserved budget. Each call reserves `DEFAULT_HOLD`. The
        # four canceled tools have been reported and charged, and the other one is still running.
        assert dev_node.balance() == (4 * DEFAULT_HOLD, DEFAULT_HOLD)
        # CrewAI tools run to completion, as docs/reference/integrations.md states.
        until(lambda: dev_node.balance() == (5 * DEFAULT_HOLD, ZERO), 90)


def test_no_tool_starts_after_the_engage_command_returns(
    dev_node: DevNode, agents: list[Agent]
) -> None:
    def all_running_tools(since: float) -> bool:
        assert not [agent.name for agent in agents if agent.exit_status is not None]
        return all(agent.starts_after(since) for agent in agents)

    until(lambda: all_running_tools(0), 180)
    for _ in range(3):
        dev_node.cli("kill", "engage", "org/acme", "--reason", "drill")
        stopped = time.monotonic()
        # The agents keep requesting verdicts during this time.
        time.sleep(3)
        late = {
            agent.name: agent.starts_after(stopped)
            for agent in agents
            if agent.starts_after(stopped)
        }
        assert not late, late
        dev_node.cli("kill", "release", "org/acme", "--reason", "drill")
        released = time.monotonic()
        until(lambda since=released: all_running_tools(since), 60)
