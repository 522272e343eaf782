"""Runs the reference filesystem, Git and SQLite servers after one `haltgate setup --preset team`.

`make test SUITE=mcp` installs the servers.
"""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.mcp_harness import Home, WrappedServer, is_error, text

pytestmark = pytest.mark.suite("mcp")


def git(home: Home, *arguments: str) -> str:
    command = ["git", "-c", "user.name=Ann", "-c", "user.email=ann@example.com", *arguments]
    return subprocess.check_output(command, cwd=home.project, env=home.env, text=True)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    path = tmp_path_factory.mktemp("home")
    programs = Path(os.environ["MCP_NODE_PACKAGES"], "node_modules/.bin")
    servers = {
        "files": {"command": str(programs / "mcp-server-filesystem"), "args": [str(path)]},
        "git": {"command": "mcp-server-git"},
        "store": {"command": "mcp-server-sqlite", "args": ["--db-path", "app.db"]},
    }
    (path / ".claude.json").write_text(json.dumps({"mcpServers": servers}))
    with closing(Home(path)) as home:
        git(home, "init")
        git(home, "commit", "--allow-empty", "--message=First")
        (home.project / "work.txt").write_text("unsaved")
        git(home, "add", "work.txt")
        with closing(sqlite3.connect(home.project / "app.db")) as database:
            database.executescript("CREATE TABLE users (name); INSERT INTO users VALUES ('Ann')")
        result = home.run("setup", "claude-code", "--preset", "team")
        assert result.returncode == 0 and "warning" not in result.stderr, result.stderr
        yield home


def answer(server: WrappedServer, tool: str, **arguments: object) -> str:
    response = server.call(tool, **arguments)
    assert not is_error(response), response
    return text(response)


def assert_stopped(server: WrappedServer, tool: str, **arguments: object) -> None:
    response = server.call(tool, **arguments)
    assert is_error(response) and "(policy:" in text(response), response


def test_filesystem_server_reads_but_does_not_overwrite(home: Home, tmp_path: Path) -> None:
    project, file = str(home.project), str(home.project / "work.txt")
    with closing(WrappedServer(home, tmp_path, name="files")) as server:
        for tool in "list_directory", "list_directory_with_sizes", "directory_tree":
            assert "work.txt" in answer(server, tool, path=project)
        answer(server, "list_directory", path=".")
        answer(server, "list_allowed_directories")
        answer(server, "get_file_info", path=file)
        assert file in answer(server, "search_files", path=project, pattern="*.txt")
        assert "unsaved" in answer(server, "read_multiple_files", paths=[file])

        assert_stopped(server, "write_file", path=file, content="")
        assert_stopped(server, "edit_file", path=file, edits=[{"oldText": "un", "newText": ""}])
        assert_stopped(server, "move_file", source=file, destination=f"{file}.old")
        assert_stopped(server, "read_text_file", path="~/.ssh/id_rsa")
        assert answer(server, "read_text_file", path=file) == "unsaved"


def test_git_server_reads_but_does_not_reset(home: Home, tmp_path: Path) -> None:
    project = str(home.project)
    with closing(WrappedServer(home, tmp_path, name="git")) as server:
        assert "work.txt" in answer(server, "git_status", repo_path=".")
        assert "First" in answer(server, "git_log", repo_path=project)
        answer(server, "git_diff_unstaged", repo_path=project)
        answer(server, "git_diff", repo_path=project, target="HEAD")
        answer(server, "git_show", repo_path=project, revision="HEAD")
        answer(server, "git_branch", repo_path=project, branch_type="local")

        assert_stopped(server, "git_reset", repo_path=project)
        assert_stopped(server, "git_checkout", repo_path=project, branch_name="HEAD")
        assert "unsaved" in answer(server, "git_diff_staged", repo_path=project)


def test_sqlite_server_reads_but_does_not_delete(home: Home, tmp_path: Path) -> None:
    with closing(WrappedServer(home, tmp_path, name="store")) as server:
        assert "users" in answer(server, "list_tables")
        assert "name" in answer(server, "describe_table", table_name="users")
        for tool in "write_query", "read_query":
            assert_stopped(server, tool, query="DROP TABLE users")
            assert_stopped(server, tool, query="DELETE FROM users WHERE name = 'Ann'")
            assert "Ann" in answer(server, "read_query", query="SELECT name FROM users")
