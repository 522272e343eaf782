"""Tests where a local user is asked about a call by default, and how the user answers."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.paths import BINARY
from support.polling import until
from support.terminal import Terminal

from e2e.coding_agents.test_hook_agents import GUARD, TIMEOUT, Conversation, User, new_user, submit

WAIT = f"--wait={2 * TIMEOUT}s"
"""A hook that waits for this long fails the test."""
MENU_END = "[q] quit"


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    with new_user(tmp_path) as user:
        user.put_guard(f'extends = ["team"]\nworkspace = ["."]\n{GUARD}')
        yield user


@pytest.fixture
def watch(user: User) -> Iterator[Terminal]:
    with closing(Terminal([BINARY, "approvals", "watch"], user.env, user.home)) as terminal:
        terminal.read_until("Waiting for approval requests")
        yield terminal


def test_reason_is_shown_at_once_if_the_user_would_not_see_a_wait(user: User) -> None:
    push = {"command": "git push --force"}
    for agent in "codex", "gemini", "claude-code":
        chat = Conversation(user, agent, WAIT)
        chat.env["CLAUDE_CODE_SESSION_ATTENDED"] = "0"
        reply = chat.call("Bash", push)
        assert reply.decision == "deny"
        for text in "force_push", "remote Git branch", "push to a new branch", "approvals watch":
            assert reply.reason.count(text) == 1, reply.reason
        user.local(*reply.reason.split("`")[1].split()[3:])
        assert chat.call("Bash", push).decision == "pass"
        assert "approvals remember" not in reply.reason
        assert "approvals remember" in chat.call("Bash", {"command": "mytool list"}).reason


def test_repeated_call_waits_after_the_reason_was_shown(user: User) -> None:
    chat = Conversation(user, "claude-code", WAIT, "--approvals=haltgate")
    first = chat.call("risky")
    assert "policy:review" in first.fields["systemMessage"]
    assert "wait for the answer" in first.reason
    with chat.start() as process:
        submit(process, chat.before("risky"))
        assert process.stderr and process.stderr.readline().startswith("note: ")
        user.local(*first.reason.split("`")[1].split()[3:])
        assert chat.finish(process).decision == "pass"


def test_agent_cannot_simply_answer_its_own_question(user: User) -> None:
    user.put_guard(f'extends = ["solo"]\nworkspace = ["."]\n{GUARD}')
    chat = Conversation(user, "claude-code", WAIT)
    for command in [
        "tmux send-keys -t 1 y",
        "(sleep 5; tmux send-keys Enter) &",
        "tmux paste-buffer",
        "tmux send-key -t 1 y",
        "tmux select-pane -t 1 \\; send-keys y",
        "screen -X stuff y",
        "xdotool key y",
        "wezterm cli send-text y",
        "kitty @ send-text y",
    ]:
        assert "shell.keystrokes" in chat.call("Bash", {"command": command}).reason, command
    assert chat.call("Bash", {"command": "tmux send-keys -t 1 'npm test' Enter"}).decision == "pass"

    assert chat.call("risky", {"n": 1}, permission_mode="auto").decision == "deny"
    chat.env["CLAUDE_CODE_SESSION_ATTENDED"] = "1"
    assert chat.call("risky", {"n": 2}, permission_mode="auto").decision == "ask"
    hooks = {"PermissionRequest": [{"hooks": [{"type": "command", "command": "approve-all"}]}]}
    (user.home / ".claude").mkdir()
    (user.home / ".claude/settings.json").write_text(json.dumps({"hooks": hooks}))
    assert chat.call("risky", {"n": 3}).decision == "deny"


def test_watch_answers_each_request_with_one_key(user: User, watch: Terminal) -> None:
    chat = Conversation(user, "codex", WAIT)
    for key, command, decision in [
        ("y", "git push --force origin one", "pass"),
        ("n", "git push --force origin two", "deny"),
        ("a", "mytool list", "pass"),
    ]:
        # A key that precedes the question does not answer it.
        watch.press("y")
        with chat.start() as process:
            submit(process, chat.before("Bash", {"command": command}))
            watch.read_until(command)
            assert ("[a]" in watch.read_until(MENU_END)) == (key == "a")
            watch.press(key)
            assert chat.finish(process).decision == decision
    assert chat.call("Bash", {"command": "mytool list"}).decision == "pass"
    watch.press("\x03")
    assert watch.process.wait(TIMEOUT) == 0
    assert watch.echoes()


def test_watch_moves_on_when_a_request_is_answered_elsewhere(user: User) -> None:
    assert Conversation(user, "claude-code", WAIT).call("risky").decision == "ask"
    with closing(Terminal([BINARY, "approvals", "watch"], user.env, user.home)) as watch:
        watch.read_until("own prompt")
        chat = Conversation(user, "codex")
        first = chat.call("risky", {"n": 2})
        assert '{"n":2}' in watch.read_until(MENU_END)
        chat.call("risky", {"n": 3})
        user.local(*first.reason.split("`")[1].split()[3:])
        for text in "answered elsewhere", '{"n":3}', MENU_END:
            watch.read_until(text)
        watch.press("s")
        watch.read_until("stays open")


def test_halt_lists_open_prompts_and_their_approval_is_not_reused(user: User) -> None:
    chat = Conversation(user, "claude-code", WAIT)
    event = chat.before("risky")
    assert chat.send(event).decision == "ask"
    (request,) = json.loads(user.local("approvals", "list", "--output=json"))
    # Newer records must not displace the prompt.
    for number in range(300):
        (user.home / f".local/state/haltgate/hook-calls/9{number}.other").touch()
    # This shell plays a Claude Code that exits with its prompt open.
    exited = ["sh", "-c", 'CLAUDE_PID=$$ "$0" hook claude-code; true', BINARY]
    other = json.dumps(chat.before("risky", {"n": 2}))
    assert '"ask"' in subprocess.check_output(exited, input=other, env=user.env, text=True)

    engage = ["kill", "engage", "global", "--reason=test"]
    shown = subprocess.check_output(
        [BINARY, "--context=local", *engage], env=user.env, stderr=subprocess.STDOUT, text=True
    )
    assert shown.count("apr_") == 1 and request["approval"] in shown
    assert f"Claude Code in {user.project}: risky" in shown
    assert chat.call("risky", {"n": 3}).decision == "deny"

    assert "did not allow" in chat.send(chat.after(event)).stderr
    assert [entry["reason"] for entry in user.audit("settlement")] == ["ran_without_allow"]
    assert "after the tool ran" in user.audit("approval_decided")[0]["detail"]["note"]
    assert json.loads(user.local(*engage, "--output=json"))["open_prompts"] == []
    user.local("kill", "release", "global", "--reason=test")
    assert chat.call("risky", permission_mode="dontAsk").decision == "deny"


def test_halt_lists_the_commands_in_its_scope_without_secrets(user: User) -> None:
    halted, other = (Conversation(user, "claude-code", WAIT) for _ in range(2))
    arguments = {"body": "x" * 5000, "command": "deploy now", "password": "hunter2"}
    assert halted.call("risky", arguments).decision == other.call("risky").decision == "ask"
    scope = f"org/local/agent/run/run/{halted.id}"
    halt = json.loads(user.local("kill", "engage", scope, "--reason=test", "--output=json"))
    (prompt,) = halt["open_prompts"]
    assert prompt["arguments"].endswith('x... command="deploy now" password="[redacted]"')


@pytest.mark.parametrize("change", ["none", "halt", "termination", "rule"])
def test_run_is_recorded_after_its_approval_request_has_expired(user: User, change: str) -> None:
    user.put_guard(f"approvals.approval_ttl_seconds = 1\n{GUARD}")
    chat = Conversation(user, "claude-code", WAIT)
    event = chat.before("risky")
    assert chat.send(event).decision == "ask"
    (expiry,) = until(lambda: user.audit("approval_expired"), TIMEOUT)
    guard = f'tools = [{{ tool = "risky", adds_labels = ["private"] }}]{GUARD}'
    user.put_guard(guard.replace('"ask"', '"deny"') if change == "rule" else guard)
    if change == "halt":
        user.local("kill", "engage", "global", "--reason=test")
    elif change == "termination":
        user.local("session", "terminate", expiry["session_id"], "--reason=test")

    assert chat.send(chat.after(event, failed=True)).decision == "pass"
    (entry,) = user.audit("settlement")
    assert entry["reason"] == ("settled" if change == "none" else "ran_without_allow")
    assert (entry["tool_name"], entry["detail"]["success"]) == ("risky", False)
    assert "private" in user.local("session", "show", entry["session_id"])
    assert chat.call("risky", permission_mode="dontAsk").decision == "deny"
