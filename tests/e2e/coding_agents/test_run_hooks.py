"""Tests that exactly one integration evaluates each tool call under `haltgate run`."""

from __future__ import annotations

import json
import sys
from typing import Any

import pytest
from support.local_user import User
from support.model_server import Reply, ToolCall
from support.paths import BINARY

from e2e.coding_agents.test_run_command import user as user  # noqa: PLC0414
from e2e.coding_agents.test_setup_command import FILES, setup, snapshot

# This program treats its settings, its hooks and its model requests as Claude Code does.
CLAUDE_CODE = """
import subprocess
files = [os.path.expanduser("~/.claude/settings.json")]
files += [b for a, b in zip(sys.argv, sys.argv[1:]) if a == "--settings"]
layers = [json.load(open(file)) for file in files if os.path.exists(file) and "--bare" not in sys.argv]

def fire(name, **fields):
    event = json.dumps({"hook_event_name": name, "session_id": "one", "cwd": os.getcwd(), **fields})
    for layer in layers:
        for group in layer.get("hooks", {}).get(name, []):
            subprocess.run(group["hooks"][0]["command"], shell=True, input=event, text=True)

def request(headers):
    body = {"model": "gpt-4o", "max_tokens": 9, "messages": [{"role": "user", "content": "Hi"}]}
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()

fire("SessionStart")
request({"user-agent": "claude-cli/2", "x-claude-code-session-id": "one"})
fire("PreToolUse", tool_name="Bash", tool_input={"command": "ls"}, tool_use_id="call")
if "--with-children" in sys.argv:
    request({"user-agent": "claude-cli/2", "x-claude-code-session-id": "without-hooks"})
    request({"user-agent": "a script that the agent has started"})
"""


def evaluators(user: User, *command: str, tool: str = "Bash") -> list[str]:
    """Runs a command, and returns the integration that requested each verdict for a tool."""
    user.server.script = Reply(tool_calls=[ToolCall(tool, {"command": "ls"})])
    result = user.haltgate("run", *command)
    assert result.returncode == 0, result.stderr
    user.haltgate("--context=local", "audit", "export", "--to", str(user.state / "audit.jsonl"))
    log = (user.state / "audit.jsonl").read_text().splitlines()
    entries: list[dict[str, Any]] = [json.loads(line).get("entry", {}) for line in log]
    verdicts = [entry for entry in entries if entry.get("kind") == "verdict"]
    assert len({entry["session_id"] for entry in verdicts}) == 1
    calls = [entry for entry in verdicts if entry["tool_name"] == tool]
    return ["proxy" if entry["request_id"].startswith("proxy:") else "hook" for entry in calls]


def test_run_adds_hooks_without_changing_any_file(user: User) -> None:
    claude = user.install("claude", CLAUDE_CODE)
    before = snapshot(user)
    assert evaluators(user, "--", claude) == ["hook"]
    assert snapshot(user) == before


@pytest.mark.parametrize("name", ["claude", "script"])
def test_hooks_from_setup_are_the_only_evaluator(user: User, name: str) -> None:
    setup(user, "claude-code")
    assert evaluators(user, "--", user.install(name, CLAUDE_CODE)) == ["hook"]


@pytest.mark.parametrize("name", ["claude", "script"])
def test_proxy_evaluates_if_hooks_are_turned_off(user: User, name: str) -> None:
    setup(user, "claude-code")
    assert evaluators(user, "--", user.install(name, CLAUDE_CODE), "--bare") == ["proxy"]


def test_run_says_when_it_cannot_enable_hooks(user: User) -> None:
    result = user.haltgate("run", "--", user.install("claude", ""), "--bare")
    assert result.stderr.startswith("note: hooks cannot be enabled because of --bare")


def test_proxy_evaluates_other_sessions_and_programs(user: User) -> None:
    claude = user.install("claude", CLAUDE_CODE)
    assert evaluators(user, "--", claude, "--with-children") == ["hook", "proxy", "proxy"]


def test_proxy_evaluates_a_session_that_is_resumed_without_hooks(user: User) -> None:
    setup(user, "claude-code")
    claude = user.install("claude", CLAUDE_CODE)
    assert evaluators(user, "--", "sh", "-c", f"{claude}; {claude} --bare") == ["hook", "proxy"]


def test_proxy_evaluates_if_only_the_hook_before_the_tool_is_missing(user: User) -> None:
    setup(user, "claude-code")
    file = user.home / FILES["claude-code"]
    file.write_text(file.read_text().replace('"PreToolUse"', '"Stop"'))
    assert evaluators(user, "--", user.install("script", CLAUDE_CODE)) == ["proxy"]


def test_no_tool_checks_adds_no_hooks(user: User) -> None:
    assert evaluators(user, "--no-tool-checks", "--", user.install("claude", CLAUDE_CODE)) == []


@pytest.mark.parametrize(
    ("tool", "expected"),
    [("mcp__files__read", []), ("mcp__other__read", ["proxy"]), ("read", ["proxy"])],
)
def test_proxy_leaves_the_tools_of_a_running_mcp_proxy_to_it(
    user: User, tool: str, expected: list[str]
) -> None:
    server = """import sys
for _ in sys.stdin: print('{"jsonrpc": "2.0", "id": 1, "result": {}}', flush=True)"""
    command = [BINARY, "mcp", "--name=files", "--", sys.executable, "-c", server]
    script = f"""
import subprocess
with subprocess.Popen({command}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as mcp:
    print('{{"jsonrpc": "2.0", "id": 1, "method": "ping"}}', file=mcp.stdin, flush=True)
    assert mcp.stdout.readline()
    ask()
"""
    assert evaluators(user, "--", user.install("script", script), tool=tool) == expected
