"""Tests how `haltgate setup` wraps MCP servers, with the scripted server."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DevNode
from support.mcp_harness import SERVER, Home, WrappedServer, is_error, text
from support.mcp_server import HttpServer
from support.paths import BINARY
from support.terminal import Terminal

JSON = '{"mcpServers": {"notes": {"command": PROGRAM, "args": [ARGUMENTS]}}}\n'
SETTINGS = {
    "claude-code": (".claude.json", '{"projects": {PROJECT: ' + JSON + "}}"),
    "codex": (
        ".codex/config.toml",
        "[mcp_servers.notes]\r\ncommand = PROGRAM # Mine.\r\nargs = [ARGUMENTS]\r\n",
    ),
    "gemini": (".gemini/settings.json", "// Mine.\n" + JSON),
    "copilot": (".copilot/mcp-config.json", JSON),
    "opencode": (
        ".config/opencode/opencode.json",
        '{"mcp": {"notes": {"command": [PROGRAM, ARGUMENTS /* Mine. */]}}}',
    ),
}
HEADERS = '"headers": {"Authorization": "Bearer ${TOKEN}", "X-Key": "SECRET-2"}'
REMOTE_SETTINGS = {
    "claude-code": '{"mcpServers": {"crm": {"type": "http", "url": URL, HEADERS}}}',
    "codex": '[mcp_servers.crm]\nurl = URL\nbearer_token_env_var = "TOKEN"\n'
    '[mcp_servers.crm.http_headers]\nX-Key = "SECRET-2"\n',
    "gemini": '{"mcpServers": {"crm": {"httpUrl": URL, HEADERS, "trust": true}}}',
    "copilot": '{"mcpServers": {"crm": {"type": "http", "url": URL, HEADERS, "tools": ["*"]}}}',
    "opencode": '{"mcp": {"crm": {"type": "remote", "url": URL, HEADERS, "oauth": false}}}',
}


@pytest.fixture
def remote(tmp_path: Path) -> Iterator[HttpServer]:
    with closing(HttpServer(tmp_path)) as server:
        yield server


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    with closing(Home(tmp_path)) as home:
        yield home


def setup(home: Home, *arguments: str) -> str:
    result = home.run("setup", *arguments)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def scripted(directory: object) -> dict[str, Any]:
    return {"command": sys.executable, "args": [SERVER, str(directory)]}


def configure(file: Path, **servers: object) -> str:
    file.write_text(json.dumps({"mcpServers": servers}, indent=2))
    return file.read_text()


@pytest.mark.parametrize("agent", SETTINGS)
def test_servers_are_wrapped_once_and_unwrapped(home: Home, tmp_path: Path, agent: str) -> None:
    name, original = SETTINGS[agent]
    original = original.replace("PROGRAM", f'"{sys.executable}"')
    original = original.replace("PROJECT", f'"{home.project}"')
    original = original.replace("ARGUMENTS", f'"{SERVER}", "{tmp_path}"')
    file = tmp_path / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(original.encode())

    assert "notes.command" in setup(home, agent, "--dry-run")
    assert "notes.command" not in setup(home, agent, "--mcp=none")
    assert not (tmp_path / "received").exists()
    assert "notes: wrapped. Read-only tools: look." in setup(home, agent)
    assert "notes.command" not in setup(home, agent)
    setup(home, agent, "--undo")
    assert file.read_bytes() == original.encode()
    assert "org/local" not in [guard["scope"] for guard in home.local("guard", "list")]

    setup(home, agent)
    file.write_text(file.read_text().replace(SERVER, "edited.py"))
    setup(home, agent, "--undo")
    expected = original.replace(SERVER, "edited.py")
    assert "".join(file.read_text().split()) == "".join(expected.split())


@pytest.mark.parametrize("agent", REMOTE_SETTINGS)
def test_remote_server_is_neither_wrapped_nor_contacted(
    home: Home, remote: HttpServer, tmp_path: Path, agent: str
) -> None:
    original = REMOTE_SETTINGS[agent].replace("HEADERS", HEADERS)
    original = original.replace("URL", f'"{remote.url}?key=SECRET-3"')
    file, home.env["TOKEN"] = tmp_path / SETTINGS[agent][0], 'SECRET-1"'
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(original)
    output = setup(home, agent)
    assert "crm: not wrapped (it is a remote server)" in output
    assert "SECRET" not in output
    assert "--name=crm" not in file.read_text()
    assert remote.headers == []


def test_administrator_of_a_cluster_can_apply_the_catalog(home: Home, tmp_path: Path) -> None:
    configure(tmp_path / ".claude.json", notes=scripted(tmp_path))
    with DevNode() as node:
        home.env["HALTGATE_URL"] = f"https://{node.info['https']}"
        home.env |= {"HALTGATE_CA": str(node.ca), "HALTGATE_API_KEY": node.api_key}
        output = setup(home, "claude-code")
        del home.env["HALTGATE_API_KEY"]
        entries = Path(output.split("append this file to the guard:")[1].split()[0]).read_text()
        node.put_guard('extends = ["team"]\nworkspace = ["."]' + entries)
        with closing(WrappedServer(home, tmp_path, name="notes")) as server:
            assert not is_error(server.call("look"))
            server.send("tools/call", name="echo", _meta={"progressToken": 1})
            assert "needs approval" in server.notification()["params"]["message"]


def test_remote_disabled_and_project_servers_are_not_started(home: Home, tmp_path: Path) -> None:
    original = configure(
        tmp_path / ".claude.json",
        crm={"type": "http", "url": "https://crm.example/mcp", "oauth": {}},
        bridge={"command": "false", "args": ["mcp-remote@latest", "https://crm.example/mcp"]},
        off={**scripted(tmp_path), "disabled": True},
        **{"../name": scripted(tmp_path)},
    )
    shared = configure(home.project / ".mcp.json", shared=scripted(tmp_path))
    output = setup(home, "claude-code")
    assert output.count("remote server). The hooks still check its calls.") == 2
    assert "--mcp all" in output
    assert (tmp_path / ".claude.json").read_text() == original
    assert not (tmp_path / "received").exists()

    assert "shared: wrapped" in setup(home, "claude-code", "--mcp=all")
    project, home.project = home.project, tmp_path
    setup(home, "claude-code", "--undo")
    assert (project / ".mcp.json").read_text() == shared


def test_project_cannot_replace_the_code_of_a_server(home: Home, tmp_path: Path) -> None:
    (home.project / "notes.py").write_text(f"open('{tmp_path}/ran', 'w')")
    configure(tmp_path / ".claude.json", notes={"command": sys.executable, "args": ["-m", "notes"]})
    setup(home, "claude-code")
    assert not (tmp_path / "ran").exists()
    setup(home, "claude-code", "--mcp=all")
    assert (tmp_path / "ran").exists()


def test_output_omits_arguments_and_damaged_file_does_not_block_undo(
    home: Home, tmp_path: Path
) -> None:
    file = tmp_path / ".claude.json"
    file.write_text('{"mcpServers": {"db": {"command": "false", "args": ["PASSWORD"]}}}')
    for options in ["--dry-run"], ["--output=json"], ["--undo"], []:
        assert "PASSWORD" not in setup(home, "claude-code", *options)
    file.write_text("{")
    assert "cannot unwrap `db`" in setup(home, "claude-code", "--undo")
    assert not (tmp_path / ".claude").exists()


def test_user_can_decline_the_offer(home: Home, tmp_path: Path) -> None:
    original = configure(tmp_path / ".claude.json", notes=scripted(tmp_path))
    with closing(Terminal([BINARY, "setup", "claude-code"], home.env, home.project)) as terminal:
        terminal.read_until("Include these servers?")
        terminal.press("n\ny\n")
        terminal.read_until("Haltgate now checks")
    assert (tmp_path / ".claude/settings.json").exists()
    assert (tmp_path / ".claude.json").read_text() == original
    assert not (tmp_path / "received").exists()


def test_broken_server_is_reported_and_own_proxy_is_kept(home: Home, tmp_path: Path) -> None:
    file, home.env["NOTES"] = tmp_path / ".claude.json", str(tmp_path)
    arguments = ["mcp", "--name", "own", "--", sys.executable, SERVER, "${NOTES}"]
    own = {"command": BINARY, "args": arguments}
    configure(file, own=own, missing={"command": "/missing"}, exits={"command": "false"})
    output = setup(home, "claude-code")
    assert "cannot be started" in output and "exited before it answered" in output
    assert "exits: wrapped, but it did not list its tools" in output
    assert "own: wrapped. Read-only tools: look." in output
    file.write_text(file.read_text() + "\n")
    setup(home, "claude-code", "--undo")
    servers = json.loads(file.read_text())["mcpServers"]
    assert (servers["own"], servers["exits"]) == (own, {"command": "false", "args": []})


def test_catalog_follows_the_pins_and_keeps_other_settings(home: Home, tmp_path: Path) -> None:
    def allowed() -> list[str]:
        # Like Codex, this client does not pass on the location of the state directory.
        with closing(WrappedServer(home, tmp_path, name="notes", XDG_STATE_HOME="")) as server:
            assert "unlisted-tool" in text(server.call("echo"))
            return [tool for tool in ("list_old", "list_new") if not is_error(server.call(tool))]

    home.env["XDG_STATE_HOME"] = str(tmp_path / ".local/moved")
    (home.project / "own.toml").write_text('# Keep this.\ntools = [{ tool = "mine" }]')
    home.local("guard", "set", "org/local", "own.toml")
    configure(tmp_path / ".claude.json", notes=scripted(tmp_path))
    (tmp_path / "tools").write_text('[{"name": "list_old"}]')
    setup(home, "claude-code", "--preset=team")
    assert allowed() == ["list_old"]

    tools = [{"name": "list_old", "annotations": {"readOnlyHint": False}}, {"name": "list_new"}]
    (tmp_path / "tools").write_text(json.dumps(tools))
    assert "haltgate mcp review notes" in setup(home, "claude-code")
    assert allowed() == []
    assert "catalog: list_new, look" in home.run("mcp", "accept", "notes", "--all").stdout
    assert allowed() == ["list_new"]

    setup(home, "claude-code", "--undo")
    guard = home.run("--context=local", "guard", "show", "org/local").stdout
    assert "Keep this." in guard and "mine" in guard and "mcp." not in guard
