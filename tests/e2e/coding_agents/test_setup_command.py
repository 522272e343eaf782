"""Tests `haltgate setup`, and the checks of `haltgate status check` that need no cluster.

The tests run the installed commands as the coding agents would. The real agents are in
`test_coding_agents.py`.
"""

from __future__ import annotations

import json
import os
import pty
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DisposableNode
from support.local_user import TIMEOUT, User
from support.paths import BINARY
from support.polling import until

from e2e.coding_agents.test_run_command import user as user  # noqa: PLC0414

FILES = {
    "claude-code": ".claude/settings.json",
    "codex": ".codex/hooks.json",
    "gemini": ".gemini/settings.json",
    "copilot": ".copilot/hooks/haltgate.json",
    "opencode": ".config/opencode/plugins/haltgate.js",
}
OTHER_HOOK = {"matcher": "Bash", "hooks": [{"type": "command", "command": "lint hook codex"}]}
COMBINED_HOOK = {"hooks": [{"type": "command", "command": "haltgate hook gemini && ./check.sh"}]}


def write(path: Path, contents: object) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    text = contents if isinstance(contents, str) else json.dumps(contents, indent=2) + "\n"
    path.write_bytes(text.encode())
    return path


def setup(user: User, *arguments: str) -> str:
    result = user.haltgate("setup", *arguments)
    assert result.returncode == 0, result.stderr
    return result.stdout


def snapshot(user: User) -> dict[Path, bytes | None]:
    """Returns every file and directory in the home directory, except for Haltgate's own."""
    paths = (path for path in user.home.rglob("*") if ".local" not in path.parts)
    return {path: path.read_bytes() if path.is_file() else None for path in paths}


def run_hook(user: User, tool: str, arguments: object, **variables: str) -> str:
    """Runs the installed hook of Claude Code. Returns its message, or "" if the tool may run."""
    settings = json.loads((user.home / FILES["claude-code"]).read_text())
    event = {
        "hook_event_name": "PreToolUse",
        "session_id": "one",
        "tool_use_id": os.urandom(8).hex(),
        "cwd": str(user.home / "project"),
        "tool_name": tool,
        "tool_input": arguments,
    }
    result = subprocess.run(
        ["/bin/sh", "-c", settings["hooks"]["PreToolUse"][-1]["hooks"][0]["command"]],
        input=json.dumps(event),
        env={"HOME": str(user.home), **variables},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert result.returncode in (0, 2), result.stderr
    return result.stderr if result.returncode else result.stdout if "deny" in result.stdout else ""


@pytest.mark.parametrize("agent", FILES)
def test_setup_is_idempotent_and_undo_leaves_nothing(user: User, agent: str) -> None:
    assert f"+++ {user.home / FILES[agent]}" in setup(user, agent, "--dry-run")
    assert not list(user.home.iterdir())

    output = setup(user, agent)
    for text in "+++ ", "approvals watch", "kill engage", f"setup {agent} --undo":
        assert text in output
    installed = snapshot(user)
    assert "+++" not in setup(user, agent)
    assert snapshot(user) == installed
    status_check = user.haltgate("status", "check")
    assert (status_check.returncode, status_check.stdout) == (0, "")

    setup(user, agent, "--undo")
    assert not snapshot(user)
    assert "nothing was changed" in setup(user, agent, "--undo")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{}",
        '{"z":1.50,"hooks":{"BeforeTool":[]},"a":"\\u00e9"}',
        '{\r\n\t// Keep this.\r\n\t"z": 1, /* And this. */\r\n\t"a": [1,2]\r\n}\r\n',
    ],
)
def test_undo_restores_the_same_bytes(user: User, text: str) -> None:
    file = write(user.home / FILES["gemini"], text)
    setup(user, "gemini")
    assert "hook gemini" in file.read_text()
    assert file.read_text().count("this.") == text.count("this.")
    setup(user, "gemini", "--undo")
    assert file.read_bytes() == text.encode()


def test_undo_after_an_edit_removes_the_hooks_key(user: User) -> None:
    file = write(user.home / FILES["claude-code"], {"a": 1})
    setup(user, "claude-code")
    write(file, {**json.loads(file.read_text()), "b": 2})
    setup(user, "claude-code", "--undo")
    assert json.loads(file.read_text()) == {"a": 1, "b": 2}


def test_link_mode_and_later_edits_are_kept(user: User) -> None:
    settings = {"z": 1, "env": {"TOKEN": "secret"}, "hooks": {"PreToolUse": [OTHER_HOOK]}, "a": 2}
    target = write(user.home / "dotfiles/claude.json", settings)
    original = target.read_text()
    target.chmod(0o640)
    link = user.home / FILES["claude-code"]
    link.parent.mkdir()
    link.symlink_to("../dotfiles/claude.json")

    assert "secret" not in setup(user, "claude-code")
    assert list(json.loads(target.read_text())) == list(settings)
    target.write_text(target.read_text().replace('"z": 1', '"z":   3'))
    setup(user, "claude-code", "--undo")

    assert target.read_text() == original.replace('"z": 1', '"z":   3')
    assert link.is_symlink()
    assert target.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize(
    ("agent", "name", "text"),
    [
        ("claude-code", FILES["claude-code"], '{"a": '),
        ("claude-code", FILES["claude-code"], "{} // Claude Code does not allow comments."),
        ("claude-code", FILES["claude-code"], '{"hooks": {}, "hooks": {}}'),
        ("gemini", FILES["gemini"], '{"hooks": {"BeforeTool": 1}}'),
        ("gemini", FILES["gemini"], "[]"),
        ("gemini", FILES["gemini"], json.dumps({"hooks": {"BeforeTool": [COMBINED_HOOK]}})),
        ("codex", ".codex/config.toml", "model = "),
        ("opencode", FILES["opencode"], "// The user wrote this plugin."),
    ],
)
def test_invalid_file_is_left_alone(user: User, agent: str, name: str, text: str) -> None:
    write(user.home / name, text)
    before = snapshot(user)
    result = user.haltgate("setup", agent)
    assert result.returncode == 2
    assert name in result.stderr
    assert snapshot(user) == before


@pytest.mark.parametrize(("answer", "status"), [(b"n\n", 1), (b"y\n", 0)])
def test_setup_asks_on_a_terminal(user: User, answer: bytes, status: int) -> None:
    keyboard, terminal = pty.openpty()
    os.write(keyboard, answer)
    command = [BINARY, "setup", "copilot"]
    result = subprocess.run(
        command, env=user.env, stdin=terminal, stdout=terminal, timeout=TIMEOUT, check=False
    )
    os.close(terminal)
    os.close(keyboard)
    assert result.returncode == status
    assert (user.home / FILES["copilot"]).exists() == (status == 0)


@pytest.mark.parametrize("indent", [None, 2])
def test_output_contains_no_secrets_from_the_settings(user: User, indent: int | None) -> None:
    commands = f"TOKEN=SECRET {BINARY} hook claude-code", "notify SECRET"
    hooks = [{"type": "command", "command": command} for command in commands]
    settings = {"hooks": {"PreToolUse": [{"hooks": hooks}]}, "env": {"TOKEN": "SECRET"}}
    write(user.home / FILES["claude-code"], json.dumps(settings, indent=indent))
    for options in [], ["--output=json"], ["--undo"]:
        output = setup(user, "claude-code", "--dry-run", *options)
        assert "hooks.PreToolUse" in output and "SECRET" not in output

    write(user.home / ".codex/config.toml", 'token = "SECRET')
    error = user.haltgate("setup", "codex", "--dry-run").stderr
    assert "line 1" in error and "SECRET" not in error


@pytest.mark.parametrize(
    "template",
    ["HALTGATE_API_KEY=SECRET {} hook claude-code", "{} hook claude-code --api-key SECRET"],
)
def test_api_key_is_not_copied_to_new_command_lines(user: User, template: str) -> None:
    hooks = [{"type": "command", "command": template.format(BINARY)}]
    settings = {"hooks": {"PreToolUse": [{"hooks": hooks}]}}
    write(user.home / FILES["claude-code"], json.dumps(settings))
    before = snapshot(user)
    error = user.haltgate("setup", "claude-code").stderr
    assert "contains an API key" in error and "SECRET" not in error
    assert snapshot(user) == before


def test_home_variables_are_honored(user: User) -> None:
    names = "CLAUDE_CONFIG_DIR", "CODEX_HOME", "GEMINI_CLI_HOME", "COPILOT_HOME", "XDG_CONFIG_HOME"
    for agent, name in zip(FILES, names, strict=True):
        user.env[name] = str(user.home / name)
        assert f"+++ {user.home / name}/" in setup(user, agent, "--dry-run")


def test_undo_keeps_the_trust_of_codex_in_hooks_that_move(user: User) -> None:
    config = write(user.home / ".codex/config.toml", '# Mine.\nmodel = "m"\n')
    setup(user, "codex")
    file = user.home / FILES["codex"]
    hooks = json.loads(file.read_text())
    hooks["hooks"]["PreToolUse"].append(OTHER_HOOK)
    write(file, hooks)
    entry = '\n[hooks.state."{}:pre_tool_use:{}:0"]\ntrusted_hash = "sha256:mine"\n'
    config.write_text(config.read_text() + entry.format(file, 1))

    setup(user, "codex", "--undo")

    assert json.loads(file.read_text()) == {"hooks": {"PreToolUse": [OTHER_HOOK]}}
    assert config.read_text() == '# Mine.\nmodel = "m"\n' + entry.format(file, 0)


def test_hook_works_from_an_unusual_path_and_fails_closed_without_it(user: User) -> None:
    binary = user.home / "it's a $dir/haltgate"
    binary.parent.mkdir()
    shutil.copy(BINARY, binary)
    subprocess.run([binary, "setup", "claude-code"], env=user.env, cwd=user.home, check=True)
    assert not run_hook(user, "Bash", {"command": "ls"})
    assert "policy:" in run_hook(user, "Bash", {"command": "rm -rf /"})
    binary.unlink()
    assert "not found" in run_hook(user, "Bash", {"command": "ls"})
    assert "every tool is blocked" in user.haltgate("status", "check").stdout


def test_cluster_is_used_in_a_later_shell_and_its_key_stays_private(user: User) -> None:
    with DisposableNode.dev() as node:
        variables = {"HALTGATE_URL": f"https://{node.info['https']}", "HALTGATE_CA": str(node.ca)}
        user.env |= {**variables, "HALTGATE_API_KEY": node.api_key + "x"}
        assert "nothing was changed" in user.haltgate("setup", "claude-code").stderr
        assert not snapshot(user)

        user.env["HALTGATE_API_KEY"] = node.api_key
        assert user.haltgate("setup", "claude-code", "--preset=team").returncode == 2
        assert node.api_key not in setup(user, "claude-code")
        assert node.api_key not in (user.home / FILES["claude-code"]).read_text()
        [key_file] = user.state.glob("setup/*.key")
        assert key_file.stat().st_mode & 0o777 == 0o600

        for name in *variables, "HALTGATE_API_KEY":
            del user.env[name]
        assert "+++" not in setup(user, "claude-code")
        assert not run_hook(user, "Bash", {"command": "ls"})
        assert not user.is_node_running()
    setup(user, "claude-code", "--undo")
    assert not key_file.exists()


def test_preset_replaces_the_guard_and_a_later_setup_keeps_it(user: User) -> None:
    assert user.haltgate("setup", "codex", "--preset=sollo").returncode == 2
    assert not snapshot(user)
    setup(user, "codex", "--preset=repo")
    setup(user, "claude-code")
    assert "policy:" in run_hook(user, "Bash", {"command": "unknown-program"})


def test_project_gets_no_second_hook(user: User) -> None:
    user.env["CLAUDE_CONFIG_DIR"] = str(user.home / "user")
    setup(user, "claude-code", "--project")
    assert (user.home / ".claude/settings.local.json").exists()
    assert "checked twice" in user.haltgate("setup", "claude-code").stderr
    assert "checked twice" in user.haltgate("status", "check").stdout
    setup(user, "claude-code", "--project", "--undo")
    assert "already has" in user.haltgate("setup", "claude-code", "--project").stderr


def test_hook_skips_only_the_servers_that_the_same_haltgate_guards(user: User) -> None:
    guard = write(user.home / "guard.toml", 'rules = [{id = "all", effect = "deny"}]')
    setup(user, "claude-code", "--guard", str(guard))
    echo = 'for _ in open(0): print(\'{"jsonrpc":"2.0","id":1,"result":{}}\', flush=True)'

    def wrapped(name: str, *options: str) -> dict[str, Any]:
        arguments = ["mcp", f"--name={name}", *options, "--", sys.executable, "-c", echo]
        return {"command": BINARY, "args": arguments}

    impostor = write(user.home / "project/haltgate", "")
    impostor.chmod(0o755)
    key = write(user.home / "key", "hg_a_b")
    elsewhere = [f"--url=unix://{user.home}/other", f"--api-key-file={key}"]
    running = {name: wrapped(name) for name in ("wrapped", "plain", "impostor", "redefined")}
    running["elsewhere"] = wrapped("elsewhere", *elsewhere)
    servers = {
        **running,
        "plain": {"command": "server"},
        "impostor": {**wrapped("impostor"), "command": str(impostor)},
        "not-started": wrapped("not-started"),
        "renamed": wrapped("wrapped"),
        "wrapped__too": {"command": "server"},
    }
    write(user.home / ".claude.json", {"mcpServers": servers})
    write(user.home / "project/.mcp.json", {"mcpServers": {"redefined": {"command": "server"}}})

    def skipped() -> list[str]:
        return [name for name in servers if not run_hook(user, f"mcp__{name}__read", {})]

    with ExitStack() as stack:
        for server in running.values():
            proxy = subprocess.Popen(
                [server["command"], *server["args"]],
                env=user.env,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(proxy)
            print('{"jsonrpc": "2.0", "id": 1, "method": "ping"}', file=proxy.stdin, flush=True)
            assert proxy.stdout and proxy.stdout.readline()
        until(lambda: len(list(user.state.glob("mcp-proxies/[0-9]*"))) == len(running))
        assert skipped() == ["wrapped"]
    assert skipped() == []


@pytest.mark.parametrize(
    ("agent", "name", "old", "new", "problem"),
    [
        ("claude-code", "", '"onFailure": "block",', "", "fails open"),
        ("claude-code", "", "|| exit 2", "|| true", "fails open"),
        ("claude-code", "", '"hooks": {', '"disableAllHooks": true, "hooks": {', "is disabled"),
        ("claude-code", "", '"hooks": [', '"matcher": "Edit", "hooks": [', "only the tools"),
        ("codex", "", "90s", "80s", "has not trusted it"),
        ("codex", ".codex/config.toml", "trusted_", "enabled = false\ntrusted_", "is disabled"),
        ("gemini", "", " || exit 2", "", "fails open"),
        ("gemini", "", "150000", "150", "its timeout of 150ms"),
        ("gemini", "", '"hooks": {', '"hooks" {', "cannot read"),
        ("copilot", "", '"timeoutSec": 150', '"timeoutSec": 30', "its timeout of 30s"),
        ("opencode", "", "throw new", "new", "was altered"),
    ],
)
def test_status_check_reports_a_damaged_hook_with_its_fix(
    user: User, agent: str, name: str, old: str, new: str, problem: str
) -> None:
    setup(user, agent)
    file = user.home / (name or FILES[agent])
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))

    result = user.haltgate("status", "check", "--output=json")

    assert result.returncode == 1
    [finding] = json.loads(result.stdout)
    assert problem in finding["problem"]
    command = finding["fix"].split("`")[-2].split()
    if command[0] == "haltgate":
        assert user.haltgate(*command[1:]).returncode == 0
        assert user.haltgate("status", "check").returncode == 0
    else:
        assert str(file) in command


def test_status_check_reports_a_guard_that_describes_none_of_the_tools(user: User) -> None:
    guard = write(user.home / "guard.toml", '[[tools]]\ntool = "shell"')
    setup(user, "claude-code", "--guard", str(guard))
    assert user.haltgate("status", "check").returncode == 0
    assert not run_hook(user, "Bash", {"command": "rm -rf /"})
    output = user.haltgate("status", "check").stdout
    assert "describes none of the tools that it calls (Bash)" in output
    assert "`haltgate --context local guard set org/local/agent/run FILE`" in output
    setup(user, "claude-code", "--preset=solo")
    assert user.haltgate("status", "check").returncode == 0
