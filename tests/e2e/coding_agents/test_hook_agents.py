"""Tests `haltgate hook` with the events of each coding agent, against the local node.

The events have the fields that the real agents were observed to send.
"""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DisposableNode
from support.paths import BINARY, ROOT

pytestmark = pytest.mark.starts_first


TIMEOUT = 120
"""The time after which a test gives up, in seconds."""

AGENTS = ["claude-code", "codex", "gemini", "copilot", "opencode"]
SHELLS = dict(zip(AGENTS, ["Bash", "Bash", "run_shell_command", "bash", "bash"], strict=True))
EVENT_NAMES = {
    "claude-code": ("PreToolUse", "PostToolUse"),
    "codex": ("PreToolUse", "PostToolUse"),
    "gemini": ("BeforeTool", "AfterTool"),
    "opencode": ("tool.execute.before", "tool.execute.after"),
}
PLUGIN = ROOT / "crates/coding-agents/src/agents/opencode/plugin.js"
GUARD = """
rules = [
    { id = "never", effect = "deny", tools = ["forbidden", "mcp.my-notes.erase"] },
    { id = "review", effect = "ask", tools = ["risky"] },
    { id = "patch", effect = "deny", tools = ["apply_patch"], expr = "args.input == 'secret'" },
]
"""


@dataclass
class Reply:
    """What the hook answered, interpreted as the coding agent would."""

    agent: str
    status: int
    stdout: str
    stderr: str

    @property
    def fields(self) -> dict[str, Any]:
        fields: dict[str, Any] = json.loads((self.stdout.splitlines() or ["{}"])[-1])
        return {**fields, **fields.get("hookSpecificOutput", {})}

    @property
    def decision(self) -> str:
        """Returns `pass`, `deny` or `ask`, and checks that the agent understands the reply."""
        key = "decision" if self.agent in ("gemini", "opencode") else "permissionDecision"
        assert ("hookSpecificOutput" in self.stdout) <= (self.agent in ("claude-code", "codex"))
        decision: str = self.fields.get(key, "pass")
        if self.agent == "opencode":
            assert decision != "pass", "the plugin needs an explicit answer"
            decision = decision.replace("allow", "pass")
        assert decision != "allow", "this would skip the agent's own permission prompt"
        assert self.status == 0 or (self.status == 2 and decision == "deny" and self.stderr), self
        assert self.agent != "codex" or "continue" not in self.fields, "Codex would run the tool"
        return decision

    @property
    def reason(self) -> str:
        return str(self.fields.get("reason") or self.fields["permissionDecisionReason"])


class User:
    """A user with a home directory of their own, and no Haltgate variables."""

    def __init__(self, home: Path) -> None:
        self.home, self.project = home, home / "project"
        self.project.mkdir()
        self.env = {"PATH": os.environ["PATH"], "HOME": str(home)}

    def local(self, *arguments: str) -> str:
        command = [BINARY, "--context=local", *arguments]
        return subprocess.check_output(command, env=self.env, text=True, timeout=TIMEOUT)

    def stop_node(self) -> None:
        subprocess.run([BINARY, "local-node", "stop"], env=self.env, timeout=TIMEOUT, check=True)

    def put_guard(self, text: str) -> None:
        (self.home / "guard.toml").write_text(text)
        self.local("guard", "set", "org/local/agent/run", str(self.home / "guard.toml"))

    def audit(self, *kinds: str) -> list[dict[str, Any]]:
        path = self.home / "audit.jsonl"
        self.local("audit", "export", "--to", str(path))
        entries = (json.loads(line).get("entry", {}) for line in path.read_text().splitlines())
        return [entry for entry in entries if entry.get("kind") in kinds]


class Conversation:
    """One session of a coding agent. Without options, approvals are answered in Haltgate."""

    def __init__(self, user: User, agent: str, *options: str) -> None:
        self.user, self.agent = user, agent
        self.options = options or ("--approvals=haltgate",)
        self.id, self.env = str(uuid.uuid4()), dict(user.env)
        self._numbers = itertools.count()

    def before(self, tool: str, arguments: Any = None, **fields: Any) -> dict[str, Any]:
        arguments, cwd = arguments or {"n": 1}, str(self.user.project)
        if self.agent == "copilot":
            event = {"sessionId": self.id, "toolName": tool, "toolArgs": arguments}
            return {**event, "cwd": cwd, **fields}
        event = {"session_id": self.id, "tool_name": tool, "tool_input": arguments, "cwd": cwd}
        if self.agent != "gemini":
            event["tool_use_id"] = f"call_{next(self._numbers)}"
        name = EVENT_NAMES[self.agent][0]
        return {**event, "hook_event_name": name, "permission_mode": "default", **fields}

    def after(self, before: dict[str, Any], *, failed: bool = False) -> dict[str, Any]:
        if self.agent == "copilot":
            result = {"toolResult": {"resultType": "success", "textResultForLlm": "ok"}}
            return {**before, **({"error": "no such file"} if failed else result)}
        event = {**before, "hook_event_name": EVENT_NAMES[self.agent][1], "tool_response": "ok"}
        failures: dict[str, dict[str, Any]] = {
            "claude-code": {"hook_event_name": "PostToolUseFailure", "error": "no such file"},
            "gemini": {"tool_response": {"error": {"message": "no such file"}}},
            "opencode": {"error": "no such file"},
        }
        return {**event, **(failures.get(self.agent, {}) if failed else {})}

    @contextmanager
    def start(self, *options: str) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(
            [BINARY, "hook", self.agent, *self.options, *options],
            env=self.env,
            cwd=self.user.project,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def finish(self, process: subprocess.Popen[str], text: str | None = None) -> Reply:
        stdout, stderr = process.communicate(text, TIMEOUT)
        return Reply(self.agent, process.returncode, stdout, stderr)

    def send(self, event: dict[str, Any] | str, *options: str) -> Reply:
        with self.start(*options) as process:
            return self.finish(process, event if isinstance(event, str) else json.dumps(event))

    def call(self, tool: str, arguments: Any = None, **fields: Any) -> Reply:
        return self.send(self.before(tool, arguments, **fields))

    @contextmanager
    def waiting(self) -> Iterator[tuple[subprocess.Popen[str], str]]:
        """Starts a call that needs approval. Yields its process and its approval request."""
        watch = [BINARY, "--context=local", "approvals", "watch", "--output=json"]
        watchers = self.user.home / ".local/state/haltgate/approval-watchers"
        watchers.mkdir(mode=0o700, exist_ok=True)
        with (
            (watchers / self.id).open("w") as registration,
            self.start(f"--wait={TIMEOUT}s") as process,
            subprocess.Popen(watch, env=self.env, stdout=subprocess.PIPE, text=True) as watcher,
        ):
            try:
                # The hook takes this lock to mean that `approvals watch` runs in a terminal.
                fcntl.flock(registration, fcntl.LOCK_EX)
                submit(process, self.before("risky"))
                assert watcher.stdout
                approval = next(json.loads(line) for line in watcher.stdout if self.is_own(line))
            finally:
                watcher.kill()
            yield process, approval["approval"]

    def is_own(self, text: str) -> bool:
        sessions = json.loads(self.user.local("session", "list", "--output=json"))
        return any(row["session"] in text for row in sessions if self.id in json.dumps(row))

    def history(self) -> list[str]:
        """Returns the session's verdicts, approvals and outcomes from the audit log."""
        entries = self.user.audit("verdict", "approval_decided", "settlement")
        sessions = set(filter(self.is_own, {entry["session_id"] for entry in entries}))
        return [
            outcome(entry["detail"]) if entry["kind"] == "settlement" else entry["reason"]
            for entry in entries
            if entry["session_id"] in sessions
        ]


def outcome(settlement: dict[str, Any]) -> str:
    """Describes the detail of a settlement, which must have been charged in full."""
    assert settlement["uncharged_nanos"] == settlement["overdraft_nanos"] == 0
    return "success true" if settlement["success"] else "success false"


def submit(process: subprocess.Popen[str], event: dict[str, Any]) -> None:
    """Sends an event without waiting for the reply."""
    assert process.stdin
    with process.stdin as stdin:
        json.dump(event, stdin)
    process.stdin = None


@contextmanager
def new_user(home: Path) -> Iterator[User]:
    user = User(home)
    try:
        yield user
    finally:
        user.stop_node()


@pytest.fixture(scope="module")
def user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[User]:
    with new_user(tmp_path_factory.mktemp("home")) as user:
        user.put_guard(GUARD)
        yield user


@pytest.fixture(params=AGENTS)
def chat(request: pytest.FixtureRequest, user: User) -> Conversation:
    return Conversation(user, request.param)


def test_calls_are_decided_and_paired_with_their_outcomes(chat: Conversation) -> None:
    first, second = chat.before("read", {"n": 1}), chat.before("read", {"n": 2})
    for event in first, second, chat.after(second, failed=True), chat.after(first):
        reply = chat.send(event)
        assert (reply.decision, reply.stderr) == ("pass", "")
    denied = chat.call("forbidden")
    assert denied.decision == "deny" and "policy:never" in denied.reason
    assert "continue" not in denied.fields
    # Codex does not say whether a tool failed.
    outcomes = ["success true" if chat.agent == "codex" else "success false", "success true"]
    assert chat.history() == [*["within_thresholds"] * 2, *outcomes, "policy:never"]


def test_denial_names_the_command_whose_approval_runs_the_call_once(chat: Conversation) -> None:
    denied = chat.call("risky")
    assert denied.decision == "deny"
    command = denied.reason.split("`")[1].split()
    assert command[:3] == ["haltgate", "--context", "local"]
    chat.user.local(*command[3:])
    assert [chat.call("risky").decision for _ in range(2)] == ["pass", "deny"]


@pytest.mark.parametrize(("answer", "decision"), [("approve", "pass"), ("reject", "deny")])
def test_hook_waits_for_the_approver(chat: Conversation, answer: str, decision: str) -> None:
    with chat.waiting() as (process, approval):
        chat.user.local("approvals", answer, approval)
        reply = chat.finish(process)
    assert reply.decision == decision
    if chat.agent in ("copilot", "opencode"):
        progress = json.loads(reply.stdout.splitlines()[0])
        assert progress["type"] == "progress" and approval in progress["message"]


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux uses notify-send")
def test_waiting_call_is_announced_on_the_desktop(user: User, tmp_path: Path) -> None:
    program, pipe = tmp_path / "notify-send", tmp_path / "notification"
    os.mkfifo(pipe)
    program.write_text(f'#!/bin/sh\necho "$@" > {pipe}')
    program.chmod(0o755)
    chat = Conversation(user, "codex")
    chat.env.update(DISPLAY=":0", PATH=str(tmp_path))
    with chat.waiting() as (_, approval):
        shown = subprocess.check_output(["cat", pipe], text=True, timeout=TIMEOUT)
    assert f"haltgate --context local approvals approve {approval}" in shown


def test_wait_survives_a_crash_of_the_node(user: User) -> None:
    chat = Conversation(user, "gemini")
    with chat.waiting() as (process, approval):
        with (user.home / ".local/state/haltgate/node.pid").open() as file:
            os.kill(int(file.read()), signal.SIGKILL)
        user.local("approvals", "approve", approval)
        assert chat.finish(process).decision == "pass"


def test_signal_blocks_the_tool(chat: Conversation) -> None:
    with chat.waiting() as (process, _):
        process.terminate()
        reply = chat.finish(process)
    assert reply.decision == "deny" and "signal" in reply.reason


def test_deadline_blocks_the_tool_while_the_hook_waits_for_a_lock(chat: Conversation) -> None:
    with (chat.user.home / ".local/state/haltgate/setup.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        reply = chat.send(chat.before("read"), "--deadline=100ms")
    assert reply.decision == "deny" and "in time" in reply.reason


def test_deadline_blocks_the_tool_if_the_input_never_ends(chat: Conversation) -> None:
    with chat.start("--deadline=100ms") as process:
        process.wait(TIMEOUT)
        assert chat.finish(process).decision == "deny"


def test_failure_to_start_the_runtime_blocks_the_tool() -> None:
    # No thread can have a stack of this size.
    environment = os.environ | {"RUST_MIN_STACK": str(2**60)}
    command = [BINARY, "hook", "codex"]
    result = subprocess.run(
        command, env=environment, input=b"", capture_output=True, timeout=TIMEOUT, check=False
    )
    assert b"cannot start the async runtime" in result.stderr
    assert result.returncode == 2


def test_closed_output_blocks_the_tool(chat: Conversation) -> None:
    with chat.start() as process:
        assert process.stdout
        process.stdout.close()
        submit(process, chat.before("forbidden"))
        assert process.wait(TIMEOUT) == 2


def test_invalid_events_block_the_tool_in_every_agent(chat: Conversation) -> None:
    other = Conversation(chat.user, "codex" if chat.agent == "gemini" else "gemini")
    valid = json.dumps(chat.before("read"))
    repeated = valid[:-1] + ', "tool_name": "x", "toolName": "x"}'
    for text in "", "{}", "[]", valid[:-1], repeated, json.dumps(other.before("read")):
        reply = chat.send(text)
        assert (reply.decision, reply.status) == ("deny", 2), text
    unrelated = {"hook_event_name": "SessionStart", "session_id": "s", "sessionId": "s"}
    assert chat.send(unrelated).decision == "pass"


def test_empty_session_id_blocks_the_tool(chat: Conversation) -> None:
    chat.id = ""
    assert chat.send(chat.before("read")).decision == "deny"


@pytest.mark.parametrize("mebibytes", [1, 64])
def test_oversized_call_is_blocked(chat: Conversation, mebibytes: int) -> None:
    reply = chat.call("write", {"text": "x" * (mebibytes << 20)})
    assert reply.decision == "deny" and f"{mebibytes} MiB" in reply.reason


def test_failure_blocks_a_call_but_not_its_result(chat: Conversation) -> None:
    chat.env["HALTGATE_API_KEY"] = "hg_without_url"
    event = chat.before("read")
    before, after = chat.send(event), chat.send(chat.after(event))
    assert before.decision == "deny" and "HALTGATE_URL" in before.reason
    assert after.decision == "pass" and "not recorded" in after.stderr


def test_tool_names_and_arguments_are_normalized(user: User) -> None:
    gemini, copilot = Conversation(user, "gemini"), Conversation(user, "copilot")
    context = {"server_name": "my-notes", "tool_name": "erase"}
    assert "policy:never" in gemini.call("mcp_my-notes_erase", mcp_context=context).reason
    (user.home / ".codex").mkdir()
    (user.home / ".codex/config.toml").write_text('[mcp_servers.my-notes]\ncommand = "notes"')
    assert "policy:never" in Conversation(user, "codex").call("mcp__my_notes__erase").reason
    for arguments in "secret", '{"input": "secret"}':
        assert "policy:patch" in copilot.call("apply_patch", arguments).reason


@pytest.mark.parametrize("agent", ["claude-code", "copilot"])
def test_approval_in_the_agents_prompt_is_recorded_only_if_the_tool_ran(
    user: User, agent: str
) -> None:
    chat = Conversation(user, agent, "--approvals=client")
    declined, accepted = chat.before("risky", {"n": 1}), chat.before("risky", {"n": 2})
    assert [chat.send(event).decision for event in (declined, accepted)] == ["ask", "ask"]
    reply = chat.send({**chat.after(accepted), "cwd": "/changed/by/the/call"})
    assert (reply.decision, reply.stderr) == ("pass", "")
    approved = ["approve", "hitl_transition:approve", "success true"]
    assert chat.history() == ["policy:review", "policy:review", *approved]
    assert "permission prompt" in user.audit("approval_decided")[-1]["detail"]["note"]
    assert chat.call("risky", {"n": 2}).decision == "ask"
    assert chat.call("forbidden").decision == "deny"


@pytest.mark.parametrize(
    ("agent", "fields"),
    [
        ("codex", {}),
        ("gemini", {}),
        ("opencode", {}),
        ("claude-code", {"permission_mode": "unknown"}),
        ("claude-code", {"turn_id": "sent by Codex"}),
    ],
)
def test_unsafe_prompt_is_not_used(user: User, agent: str, fields: dict[str, str]) -> None:
    reply = Conversation(user, agent, "--approvals=client").call("risky", **fields)
    assert reply.decision == "deny" and "approvals approve" in reply.reason


def test_prompt_cannot_replace_the_approvers_of_a_level(tmp_path: Path) -> None:
    with new_user(tmp_path) as user:
        user.put_guard(
            'tools = [{tool = "pay", level = 1}]\nrisk.levels = [{level = 1, approvers = 2}]'
        )
        chat = Conversation(user, "claude-code", "--approvals=client")
        for reply in [chat.call("pay") for _ in range(3)]:
            assert reply.decision == "deny" and "approvals approve" in reply.reason
        # A repeated call finds the request on which the approvers vote.
        assert len(json.loads(user.local("approvals", "list", "--output=json"))) == 1


def test_prompt_cannot_lift_a_pause(tmp_path: Path) -> None:
    with new_user(tmp_path) as user:
        user.put_guard(GUARD)
        chat = Conversation(user, "claude-code", "--approvals=client")
        assert chat.call("risky").decision == "ask"
        user.local("kill", "engage", "global", "--mode=pause", "--reason=test")
        assert [chat.call(tool).decision for tool in ("risky", "read", "read")] == ["deny"] * 3


def test_concurrent_hooks_start_the_node_and_a_halt_survives_its_restart(tmp_path: Path) -> None:
    with new_user(tmp_path) as user:
        chats = [Conversation(user, agent) for agent in AGENTS]

        def call_all(command: str) -> list[Reply]:
            with ExitStack() as stack:
                started = [(chat, stack.enter_context(chat.start())) for chat in chats]
                for chat, process in started:
                    submit(process, chat.before(SHELLS[chat.agent], {"command": command}))
                return [chat.finish(process) for chat, process in started]

        assert [reply.decision for reply in call_all("ls")] == ["pass"] * 5
        assert [reply.decision for reply in call_all("rm -rf /")] == ["deny"] * 5
        user.local("kill", "engage", "global", "--reason=test")
        user.stop_node()
        replies = call_all("ls")
        assert all(reply.decision == "deny" and "run_halted" in reply.reason for reply in replies)
        ending = [reply.agent for reply in replies if reply.fields.get("continue") is False]
        assert ending == ["claude-code", "gemini", "opencode"]


@pytest.mark.parametrize("agent", ["claude-code", "codex"])
def test_workspace_does_not_follow_the_model(tmp_path: Path, agent: str) -> None:
    with new_user(tmp_path) as user:
        chat = Conversation(user, agent)
        chat.env["CLAUDE_PROJECT_DIR"] = str(user.project)
        assert chat.call("Bash", {"command": "rm -rf build"}).decision == "pass"
        assert chat.call("Bash", {"command": "rm -rf build"}, cwd="/srv/other").decision == "deny"


def test_cluster_is_used_with_a_key_file_and_never_with_the_agents_prompt(tmp_path: Path) -> None:
    with DisposableNode.dev() as node:
        user, key = User(tmp_path), tmp_path / "key"
        (tmp_path / "guard.toml").write_text(GUARD)
        put = '. "$1/env" && "$0" guard set org/acme guard.toml'
        subprocess.run(["sh", "-c", put, node.binary, node.directory], cwd=tmp_path, check=True)
        key.write_text(f"{node.api_key}\n")
        url = f"--url=https://{node.info['https']}"
        options = [url, f"--ca={node.ca}", f"--api-key-file={key}", "--approvals=client"]
        for agent in AGENTS:
            chat = Conversation(user, agent, *options)
            assert chat.call("read").decision == "pass"
            assert "`haltgate approvals approve " in chat.call("risky").reason
            if agent in ("claude-code", "codex", "gemini"):
                reply = chat.send(chat.before("risky", {"n": 2}), f"--wait={2 * TIMEOUT}s")
                assert "policy:review" in reply.reason and "wait for the answer" in reply.reason
        key.write_text("hg_wrong")
        assert chat.call("read").decision == "deny"
    assert not (tmp_path / ".local/state/haltgate/node.pid").exists()


def test_hook_joins_the_enclosing_run_without_its_variables(user: User) -> None:
    (user.home / "limits.toml").write_text('allowed_tools = ["other"]')
    chat = Conversation(user, "codex")
    run = [BINARY, "run", "--guard", str(user.home / "limits.toml"), "--"]
    hook = ["env", "-i", f"HOME={user.home}", BINARY, "hook", "codex"]
    event = json.dumps(chat.before("read"))
    process = subprocess.run(
        [*run, *hook], input=event, env=user.env, capture_output=True, text=True, check=False
    )
    assert process.returncode == 2 and "tool_not_allowed" in process.stdout
    assert chat.send(event).decision == "pass"


@pytest.mark.parametrize(
    ("command", "tool", "expected"),
    [
        ([BINARY, "hook", "opencode"], "read", "ran"),
        ([BINARY, "hook", "opencode"], "forbidden", "policy:never"),
        (["/nowhere/haltgate"], "read", "could not check"),
        (["true"], "read", "could not check"),
        (["echo", "garbage"], "read", "could not check"),
        (["sh", "-c", """echo '{"decision": "allow"}'; kill -9 $$"""], "read", "SIGKILL"),
    ],
)
def test_opencode_plugin_throws_unless_the_hook_allows(
    user: User, command: list[str], tool: str, expected: str
) -> None:
    plugin = PLUGIN.read_text().replace('["haltgate", "hook", "opencode"]', json.dumps(command))
    driver = f"""
        const hooks = await HaltgatePlugin({{ client: {{}}, directory: "/srv/app" }});
        const call = {{ tool: "{tool}", sessionID: "{uuid.uuid4()}", callID: "1" }};
        await hooks["tool.execute.before"](call, {{ args: {{}} }})
            .then(() => console.log("ran"), (error) => console.log(error.message));
    """
    node = ["node", "--input-type=module"]
    output = subprocess.check_output(node, input=plugin + driver, env=user.env, text=True)
    assert expected in output and (expected == "ran") == (output == "ran\n")
