"""Tests that Claude Code runs a tool only if Haltgate and its own permissions both allow it.

In every test, a scripted model asks to run `touch FILE`, and the file's name selects the verdict:
`denied` is denied, `asked` needs approval, and other names are allowed. `claude.run` returns
whether the tool ran, and Claude Code's output. `balance()` returns the spent and the reserved
budget, and each execution costs `DEFAULT_HOLD`.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import claude_agent_sdk as sdk
import pytest
from support.cluster import DEFAULT_HOLD, DevNode, ThreeNodeCluster
from support.polling import until

from e2e.coding_agents.claude_harness import ClaudeCode

pytestmark = pytest.mark.suite("frameworks", environment="claude")

RULES = """
rules = [
  { id = "denied", effect = "deny", tools = ["Bash"], expr = "glob(args.command, '*denied*')" },
  { id = "asked", effect = "ask", tools = ["Bash"], expr = "glob(args.command, '*asked*')" },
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
        return {"HALTGATE_URL": self.url, "HALTGATE_API_KEY": self.key, "HALTGATE_CA": self.ca}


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


def settings(state: ClusterState, fail_closed: bool = True, allowed: bool = True) -> dict[str, Any]:
    """Returns Claude Code's settings for one test case.

    Args:
        fail_closed: Add the setting `onFailure`, which blocks the tool if the hook fails.
        allowed: Whether Claude Code's own permissions allow the tool.
    """
    # Use a short timeout for an unresponsive node. A healthy node can be slow on a busy machine.
    timeout = 20 if state.responds else 2
    command = f"{state.binary} hook claude-code --wait 0s --deadline {timeout - 1}s"
    hook = {"type": "command", "command": command, "timeout": timeout}
    before = {**hook, "onFailure": "block"} if fail_closed else hook
    hooks = {"PreToolUse": before, "PostToolUse": hook, "PostToolUseFailure": hook}
    return {
        "permissions": {"allow": ["Bash(touch:*)"] if allowed else []},
        "hooks": {event: [{"matcher": "*", "hooks": [each]}] for event, each in hooks.items()},
    }


@pytest.mark.parametrize("allowed", [True, False], ids=["allowed", "not allowed"])
@pytest.mark.parametrize("fail_closed", [True, False], ids=["block", "unset"])
def test_only_an_allow_runs_the_tool(
    state: tuple[str, ClusterState], claude: ClaudeCode, fail_closed: bool, allowed: bool
) -> None:
    name, cluster = state
    expected = allowed and name == "ALLOW"
    ran, output = claude.run(
        settings(cluster, fail_closed, allowed), cluster.environment(), cluster.file
    )
    assert ran == expected, (output, claude.results)


@pytest.mark.parametrize("fail_closed", [True, False], ids=["block", "unset"])
def test_missing_hook_command_blocks_only_with_on_failure(
    dev_node: DevNode, claude: ClaudeCode, fail_closed: bool
) -> None:
    missing = state_for(dev_node, binary="/nowhere/haltgate", key="hg_wrong")
    ran, _ = claude.run(settings(missing, fail_closed), missing.environment(), "ran")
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
