"""The kill switch as agents feel it: real frameworks at work, one stop for all of them."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from people import NOTHING, PRICE, TIRELESS, Site, until

FRAMEWORKS = {
    "langchain": "langchain",
    "openai_agents": "openai-agents",
    "pydantic_ai": "pydantic-ai",
    "crewai": "crewai",
    "google_adk": "google-adk",
}
EACH = 4
PLACES = Path(sys.prefix).parent
pytestmark = pytest.mark.skipif(
    not all((PLACES / place).exists() for place in FRAMEWORKS.values()), reason="needs five frameworks: `make surface`"
)


class Agent:
    """An agent at work. Its tools start at `started`."""

    def __init__(self, site: Site, framework: str, number: int | str) -> None:
        self.name = f"{framework}-{number}"
        access = {"HALTGATE_URL": site.url, "HALTGATE_CA": site.ca, "HALTGATE_API_KEY": site.api_key}
        command = [str(PLACES / FRAMEWORKS[framework] / "bin/python"), str(Path(__file__).with_name("at_work.py")), framework, str(number)]
        self._process = subprocess.Popen(
            command, env=os.environ | access, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        self.started: list[float] = []
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            # Frameworks print, too.
            if line.replace(".", "", 1).strip().isdigit():
                self.started.append(float(line))

    def after(self, moment: float) -> list[float]:
        return [started - moment for started in self.started if started > moment]

    @property
    def ended(self) -> int | None:
        return self._process.poll()

    def __enter__(self) -> Agent:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.communicate()


@pytest.fixture
def agents(site: Site) -> Iterator[list[Agent]]:
    site.cli("budget", "set", "org/acme", "unlimited")
    site.guard(TIRELESS)
    with ExitStack() as stack:
        yield [stack.enter_context(Agent(site, framework, number)) for framework in FRAMEWORKS for number in range(EACH)]


def test_what_runs_is_cancelled_where_it_can_be_and_reported(site: Site) -> None:
    with ExitStack() as stack:
        slow = [stack.enter_context(Agent(site, framework, "slow")) for framework in FRAMEWORKS]
        until(lambda: all(agent.started for agent in slow), 180)
        site.cli("kill", "engage", "org/acme", "--reason", "drill")
        stack.callback(site.cli, "kill", "release", "org/acme", "--justification", "drill")
        until(lambda: [agent.name for agent in slow if agent.ended is None] == ["crewai-slow", "google_adk-slow"], 20)
        assert site.money() == (3 * PRICE, 2 * PRICE)
        # Those two run to their end, as COVERAGE.md says.
        until(lambda: site.money() == (5 * PRICE, NOTHING), 90)


def test_no_tool_starts_after_the_kill_switch_returned(site: Site, agents: list[Agent]) -> None:
    def all_work(since: float) -> bool:
        assert not [agent.name for agent in agents if agent.ended is not None]
        return all(agent.after(since) for agent in agents)

    until(lambda: all_work(0), 180)
    for _ in range(3):
        site.cli("kill", "engage", "org/acme", "--reason", "drill")
        stopped = time.monotonic()
        # They go on asking.
        time.sleep(3)
        late = {agent.name: agent.after(stopped) for agent in agents if agent.after(stopped)}
        assert not late, late
        site.cli("kill", "release", "org/acme", "--justification", "drill")
        until(lambda since=time.monotonic(): all_work(since), 60)
