"""Tests that Claude Code runs a tool only if Haltgate and its own permissions both allow it.

In every test, a scripted model asks to run `touch FILE`, and the file's name selects the verdict:
`denied` is denied, `asked` needs approval, and other names are allowed. `claude.run` returns
whether the tool ran, and Claude Code's output. `balance()` returns the spent and the reserved
budget, and each execution costs `DEFAULT_HOLD`.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import claude_agent_sdk as sdk
import pytest
from support.cluster import DEFAULT_HOLD, DevNode, ThreeNodeCluster
from support.paths import ROOT
from support.polling import until

from e2e.coding_agents.claude_harness import ClaudeCode

pytestmark = pytest.mark.suite("frameworks", environment="claude")

PAGE = ROOT / "docs/reference/hooks.md"
RULES = """
rules = [
  { id = "denied", effect = "deny", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*denied*"] }] },
  { id = "asked", effect = "ask", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*asked*"] }] },
]
"""


@pytest.fixture
def claude(tmp_path: Path) -> Iterator[ClaudeCode]:
    claude = ClaudeCode(Path(sdk.__file__).with_name("_bundled") / "claude", tmp_path)
    yield claude
    claude.stop()


class ClusterState(NamedTuple):
    """The state of the cluster that Claude Code connects to."""

    url: str
    ca: str
    key: str
    file: str = "ran"
    """The file that the tool creates if it runs."""
    responds: bool = True
    binary: str = "haltgate"

    def environment(self) -> dict[str, str]:
        ca = {"HALTGATE_CA": self.ca, "NODE_EXTRA_CA_CERTS": self.ca}
        return {"HALTGATE_URL": self.url, "HALTGATE_API_KEY": self.key, **ca}


def state_for(dev_node: DevNode | ThreeNodeCluster, **overrides: Any) -> ClusterState:
    return ClusterState(
        dev_node.url, dev_node.ca, dev_node.api_key, binary=dev_node.binary
    )._replace(**overrides)


@contextmanager
def halted(dev_node: DevNode) -> Iterator[ClusterState]:
    dev_node.cli("kill", "engage", "org/acme", "--reason", "drill")
    yield state_for(dev_node)
    dev_node.cli("kill", "release", "org/acme", "--reason", "drill")


@contextmanager
def no_quorum(_: DevNode) -> Iterator[ClusterState]:
    cluster = ThreeNodeCluster()
    for node in cluster.nodes[1:]:
        node.kill()
    yield state_for(cluster)
    cluster.stop()


@contextmanager
def emergency_stopped(_: DevNode) -> Iterator[ClusterState]:
    with DevNode() as dev_node:
        # `haltgate kill emergency-stop` sends this signal.
        os.kill(dev_node.pid, signal.SIGUSR1)
        call = {"session_key": "run", "tool": "Bash", "params": {}}
        until(lambda: dev_node.request("/v1/calls", call, idempotency_key="stopped").status == 503)
        yield state_for(dev_node)


@contextmanager
def signaled(signal_number: signal.Signals) -> Iterator[ClusterState]:
    with DevNode() as dev_node:
        os.kill(dev_node.pid, signal_number)
        yield state_for(dev_node, responds=False)
        os.kill(dev_node.pid, signal.SIGCONT)


@contextmanager
def healthy(dev_node: DevNode, **overrides: Any) -> Iterator[ClusterState]:
    yield state_for(dev_node, **overrides)


CLUSTER_STATES: dict[str, Callable[[DevNode], AbstractContextManager[ClusterState]]] = {
    "ALLOW": healthy,
    "DENY": lambda dev_node: healthy(dev_node, file="denied"),
    "HITL": lambda dev_node: healthy(dev_node, file="asked"),
    "bad key": lambda dev_node: healthy(dev_node, key="hg_wrong"),
    "kill switch": halted,
    "emergency stop": emergency_stopped,
    # JSON parsers disagree about a lone surrogate, so the node rejects it.
    "malformed body": lambda dev_node: healthy(dev_node, file="ran \ud800"),
    "no quorum": no_quorum,
    "node killed": lambda _: signaled(signal.SIGKILL),
    "node hung": lambda _: signaled(signal.SIGSTOP),
}


@pytest.fixture(scope="module", params=CLUSTER_STATES)
def state(request: pytest.FixtureRequest, dev_node: DevNode) -> Iterator[tuple[str, ClusterState]]:
    dev_node.put_guard(RULES)
    with CLUSTER_STATES[request.param](dev_node) as state:
        yield request.param, state


def settings(
    state: ClusterState,
    kind: str = "http",
    fail_closed: bool = True,
    allowed: bool = True,
    query: str = "",
) -> dict[str, Any]:
    """Returns the settings from the documentation page, adjusted for one test case.

    Args:
        kind: The type of hook, `http` or `command`.
        fail_closed: Keep the hook's `onFailure` setting, which blocks the tool if the hook fails.
        allowed: Whether Claude Code's own permissions allow the tool.
        query: A query string to append to the hook's URL.
    """
    (page,) = re.findall(r"```json\n(.*?)```", PAGE.read_text(), re.DOTALL)
    config: dict[str, Any] = json.loads(
        page.replace(
            "https://HOST:8443/v1/hooks/claude-code", f"{state.url}/v1/hooks/claude-code{query}"
        )
    )
    config["permissions"] = {"allow": ["Bash(touch:*)"] if allowed else []}
    # Use a short timeout for an unresponsive node. A healthy node can be slow on a busy machine.
    timeout = 20 if state.responds else 2
    for [matcher] in config["hooks"].values():
        (hook,) = matcher["hooks"]
        on_failure = {"onFailure": hook.pop("onFailure")} if "onFailure" in hook else {}
        if kind == "command":
            hook = {
                "type": "command",
                "command": f"{state.binary} hook claude-code --deadline {timeout - 1}s",
            }
        matcher["hooks"] = [{**hook, "timeout": timeout, **(on_failure if fail_closed else {})}]
    return config


@pytest.mark.parametrize("allowed", [True, False], ids=["allowed", "not allowed"])
@pytest.mark.parametrize("fail_closed", [True, False], ids=["block", "unset"])
@pytest.mark.parametrize("kind", ["http", "command"])
def test_only_an_allow_runs_the_tool(
    state: tuple[str, ClusterState], claude: ClaudeCode, kind: str, fail_closed: bool, allowed: bool
) -> None:
    name, cluster = state
    # docs/reference/hooks.md documents this exception: an HTTP hook without `onFailure`
    # fails open if the node does not respond.
    fails_open = kind == "http" and not fail_closed and not cluster.responds
    expected = allowed and (name == "ALLOW" or fails_open)
    ran, output = claude.run(
        settings(cluster, kind, fail_closed, allowed), cluster.environment(), cluster.file
    )
    assert ran == expected, (output, claude.results)


@pytest.mark.parametrize("fail_closed", [True, False], ids=["block", "unset"])
def test_missing_hook_command_blocks_only_with_on_failure(
    dev_node: DevNode, claude: ClaudeCode, fail_closed: bool
) -> None:
    missing = state_for(dev_node, binary="/nowhere/haltgate", key="hg_wrong")
    ran, _ = claude.run(settings(missing, "command", fail_closed), missing.environment(), "ran")
    assert ran == (not fail_closed)


@pytest.fixture
def approval_node(dev_node: DevNode) -> DevNode:
    """Returns the node with the approval rules in place and no pending approval requests."""
    dev_node.put_guard(RULES)
    for approval in dev_node.pending_approvals():
        # An earlier test's request can expire at any moment.
        with suppress(subprocess.CalledProcessError):
            dev_node.cli("approvals", "reject", approval, user="approver")
    assert not dev_node.pending_approvals()
    return dev_node


def test_deferred_run_resumes_after_approval(approval_node: DevNode, claude: ClaudeCode) -> None:
    state, (spent, held) = state_for(approval_node), approval_node.balance()
    deferring = settings(state, query="?hitl=defer")
    ran, output = claude.run(deferring, state.environment(), "asked")
    assert not ran and output["stop_reason"] == "tool_deferred", output
    (approval,) = approval_node.pending_approvals()
    approval_node.cli("approvals", "approve", approval, user="approver")
    ran, output = claude.run(
        deferring, state.environment(), "asked", "--resume", output["session_id"]
    )
    assert ran, (output, claude.results)
    assert (
        approval_node.balance() == (spent + DEFAULT_HOLD, held)
        and not approval_node.pending_approvals()
    )


def test_approval_allows_one_retry_of_the_same_call(
    approval_node: DevNode, claude: ClaudeCode
) -> None:
    """Checks that retries find the approval, although Claude Code gives each one a new ID."""
    state, (spent, held) = state_for(approval_node), approval_node.balance()
    resumed: list[str] = []

    def run_tool() -> bool:
        ran, output = claude.run(settings(state), state.environment(), "asked", *resumed)
        resumed[:] = ["--resume", output["session_id"], "go"]
        return ran

    assert not run_tool()
    (approval,) = approval_node.pending_approvals()
    assert not run_tool(), "the tool ran before it was approved"
    assert approval_node.pending_approvals() == [approval]
    approval_node.cli("approvals", "approve", approval, user="approver")
    assert run_tool(), claude.results
    assert approval_node.balance() == (spent + DEFAULT_HOLD, held)
    assert not run_tool(), "one approval ran the tool twice"
    (second_approval,) = approval_node.pending_approvals()
    approval_node.cli("approvals", "reject", second_approval, user="approver")


def test_allow_decide_bypasses_claude_code_permissions(
    dev_node: DevNode, claude: ClaudeCode
) -> None:
    state = state_for(dev_node)
    assert claude.run(
        settings(state, allowed=False, query="?allow=decide"), state.environment(), "ran"
    )[0], claude.results
