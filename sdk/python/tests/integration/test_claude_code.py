"""Claude Code: whatever else happens, only an ALLOW runs the tool, and only where Claude Code's own settings allow it, too."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from claude import Claude
from people import BINARY, PRICE, Site, Three, until

sdk = pytest.importorskip("claude_agent_sdk", reason="needs the Claude Code that claude-agent-sdk carries")

PAGE = Path(__file__).parents[4] / "docs/integrations/claude-code.md"
RULES = """
rules = [
  { id = "denied", effect = "deny", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*denied*"] }] },
  { id = "asked", effect = "ask", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*asked*"] }] },
]
"""


@pytest.fixture
def claude(tmp_path: Path) -> Iterator[Claude]:
    claude = Claude(Path(sdk.__file__).with_name("_bundled") / "claude", tmp_path)
    yield claude
    claude.stop()


class State(NamedTuple):
    """What Claude Code meets: a node, or what is left of one."""

    url: str
    ca: str
    key: str
    file: str = "ran"
    """What the tool would touch."""
    answers: bool = True
    binary: str = "haltgate"

    def environment(self) -> dict[str, str]:
        ca = {"HALTGATE_CA": self.ca, "NODE_EXTRA_CA_CERTS": self.ca}
        return {"HALTGATE_URL": self.url, "HALTGATE_API_KEY": self.key, **ca}


def of(site: Site | Three, **more: Any) -> State:
    return State(site.url, site.ca, site.api_key, binary=site.binary)._replace(**more)


@contextmanager
def halted(site: Site) -> Iterator[State]:
    site.cli("kill", "engage", "org/acme", "--reason", "drill")
    yield of(site)
    site.cli("kill", "release", "org/acme", "--justification", "drill")


@contextmanager
def no_quorum(_: Site) -> Iterator[State]:
    three = Three()
    for node in three.nodes[1:]:
        node.kill()
    yield of(three)
    three.stop()


@contextmanager
def stopped(_: Site) -> Iterator[State]:
    with Site() as site:
        # As `haltgate panic` does.
        os.kill(site.pid, signal.SIGUSR1)
        question = {"session_key": "run", "tool": "Bash", "params": {}}
        until(lambda: site.ask("/v1/calls", question, idempotency_key="stopped").status == 503)
        yield of(site)


@contextmanager
def struck(how: signal.Signals) -> Iterator[State]:
    with Site() as site:
        os.kill(site.pid, how)
        yield of(site, answers=False)
        os.kill(site.pid, signal.SIGCONT)


@contextmanager
def stands(site: Site, **more: Any) -> Iterator[State]:
    yield of(site, **more)


STATES: dict[str, Callable[[Site], AbstractContextManager[State]]] = {
    "ALLOW": stands,
    "DENY": lambda site: stands(site, file="denied"),
    "HITL": lambda site: stands(site, file="asked"),
    "bad key": lambda site: stands(site, key="hg_wrong"),
    "kill switch": halted,
    "emergency stop": stopped,
    # Half of a character: no JSON that two readers read alike.
    "malformed body": lambda site: stands(site, file="ran \ud800"),
    "no quorum": no_quorum,
    "node killed": lambda _: struck(signal.SIGKILL),
    "node hung": lambda _: struck(signal.SIGSTOP),
}


@pytest.fixture(scope="module", params=STATES)
def state(request: pytest.FixtureRequest, site: Site) -> Iterator[tuple[str, State]]:
    site.guard(RULES)
    with STATES[request.param](site) as state:
        yield request.param, state


def settings(state: State, kind: str = "http", closed: bool = True, allowed: bool = True, query: str = "") -> dict[str, Any]:
    """Those of the page, but for what a row changes."""
    (page,) = re.findall(r"```json\n(.*?)```", PAGE.read_text(), re.DOTALL)
    made: dict[str, Any] = json.loads(
        page.replace("https://HOST:8443/v1/hooks/claude-code", f"{state.url}/v1/hooks/claude-code{query}")
    )
    made["permissions"] = {"allow": ["Bash(touch:*)"] if allowed else []}
    # A node that hangs is not worth a long wait; one that answers may be slow on a busy machine.
    patience = 20 if state.answers else 2
    for [matcher] in made["hooks"].values():
        (hook,) = matcher["hooks"]
        on_failure = {"onFailure": hook.pop("onFailure")} if "onFailure" in hook else {}
        if kind == "command":
            hook = {"type": "command", "command": f"{state.binary} hook claude-code --deadline {patience - 1}s"}
        matcher["hooks"] = [{**hook, "timeout": patience, **(on_failure if closed else {})}]
    return made


@pytest.mark.parametrize("allowed", [True, False], ids=["allowed", "not allowed"])
@pytest.mark.parametrize("closed", [True, False], ids=["block", "unset"])
@pytest.mark.parametrize("kind", ["http", "command"])
def test_only_an_allow_runs_the_tool(state: tuple[str, State], claude: Claude, kind: str, closed: bool, allowed: bool) -> None:
    name, stands = state
    # The exception that docs/integrations/claude-code.md names: no answer, and nothing that says what this means.
    open = kind == "http" and not closed and not stands.answers
    expected = allowed and (name == "ALLOW" or open)
    ran, said = claude.run(settings(stands, kind, closed, allowed), stands.environment(), stands.file)
    assert ran == expected, (said, claude.results)


@pytest.mark.parametrize("closed", [True, False], ids=["block", "unset"])
def test_a_command_that_is_gone_stops_nothing_unless_it_shall(site: Site, claude: Claude, closed: bool) -> None:
    gone = of(site, binary="/nowhere/haltgate", key="hg_wrong")
    ran, _ = claude.run(settings(gone, "command", closed), gone.environment(), "ran")
    assert ran == (not closed)


@pytest.fixture
def asking(site: Site) -> Site:
    """With no question open."""
    site.guard(RULES)
    for approval in site.open():
        site.cli("approvals", "reject", approval, who="approver")
    return site


def test_a_run_that_was_put_off_goes_on_once_people_agree(asking: Site, claude: Claude) -> None:
    stands, (spent, held) = of(asking), asking.money()
    put_off = settings(stands, query="?hitl=defer")
    ran, said = claude.run(put_off, stands.environment(), "asked")
    assert not ran and said["stop_reason"] == "tool_deferred", said
    (approval,) = asking.open()
    asking.cli("approvals", "approve", approval, who="approver")
    ran, said = claude.run(put_off, stands.environment(), "asked", "--resume", said["session_id"])
    assert ran, (said, claude.results)
    assert asking.money() == (spent + PRICE, held) and not asking.open()


def test_an_approval_runs_the_same_call_once(asking: Site, claude: Claude) -> None:
    """Claude Code has a new id for each call, and the model is free to try again."""
    stands, (spent, held) = of(asking), asking.money()
    resumed: list[str] = []

    def ask() -> bool:
        ran, said = claude.run(settings(stands), stands.environment(), "asked", *resumed)
        resumed[:] = ["--resume", said["session_id"], "go"]
        return ran

    assert not ask()
    (approval,) = asking.open()
    assert not ask(), "nobody has decided"
    assert asking.open() == [approval]
    asking.cli("approvals", "approve", approval, who="approver")
    assert ask(), claude.results
    assert asking.money() == (spent + PRICE, held)
    assert not ask(), "it was approved once"
    (again,) = asking.open()
    asking.cli("approvals", "reject", again, who="approver")


def test_a_person_who_decides_in_time_is_waited_for(asking: Site, claude: Claude) -> None:
    stands = of(asking)

    def approve() -> None:
        (approval,) = until(asking.open)
        asking.cli("approvals", "approve", approval, who="approver")

    with ThreadPoolExecutor() as people:
        approved = people.submit(approve)
        assert claude.run(settings(stands, query="?wait=18s"), stands.environment(), "asked")[0], claude.results
        approved.result()


def test_an_allow_can_decide_alone(site: Site, claude: Claude) -> None:
    stands = of(site)
    assert claude.run(settings(stands, allowed=False, query="?allow=decide"), stands.environment(), "ran")[0], claude.results


def test_what_dev_prints_works_when_pasted(site: Site, claude: Claude, tmp_path: Path) -> None:
    folder = tmp_path / "dev"
    command = ["setpriv", "--pdeathsig", "KILL", BINARY, "dev", str(folder), "--memory", "--base-port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dev:
        assert dev.stdout
        printed = ""
        while not printed.endswith("}]}]}}"):
            line = dev.stdout.readline()
            assert line, "it ended"
            printed += line.strip() if printed or line.lstrip().startswith('{"hooks"') else ""
        told = dict(re.findall(r"export (\w+)='(.*)'", (folder / "agent-env").read_text()))
        pasted, allowed = json.loads(printed), ["--allowedTools", "Bash(touch:*)", "--", "go"]
        told["NODE_EXTRA_CA_CERTS"] = told["HALTGATE_CA"]
        assert claude.run(pasted, told, "ran", *allowed)[0], claude.results
        assert not claude.run(pasted, {**told, "HALTGATE_API_KEY": "hg_wrong"}, "ran", *allowed)[0]
        dev.terminate()
        dev.wait()
        assert not claude.run(pasted, told, "ran", *allowed)[0]
