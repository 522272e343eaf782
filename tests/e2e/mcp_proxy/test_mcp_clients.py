"""Runs the official MCP clients and the conformance tool through `haltgate mcp`.

`MCP_NODE_PACKAGES` names the directory in which `make test SUITE=mcp` has installed the npm
packages.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from mcp import Client, StdioServerParameters
from support.mcp_harness import TIMEOUT, Home
from support.paths import BINARY
from support.polling import until

pytestmark = pytest.mark.suite("mcp")

HERE = Path(__file__).parent
PACKAGES = Path(os.environ["MCP_NODE_PACKAGES"])
PROGRAMS = PACKAGES / "node_modules/.bin"
GUARD = """
rules = [
  { id = "never", tools = ["mcp.notes.forbidden"] },
  { id = "payment", tools = ["mcp.notes.pay"], effect = "ask" },
]
"""
PROXY = [BINARY, "mcp", "--name=notes", f"--wait={TIMEOUT}s"]
# Checks that pass only with the proxy, because it checks headers that the server does not.
STRICTER_CHECKS = {
    "localhost-host-rebinding-rejected",
    "sep-2575-http-server-header-mismatch-400",
    "tasks-headers-reject-mismatched-method",
}


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    home = Home(tmp_path)
    yield home
    home.close()


@pytest.fixture
def stack(home: Home) -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def start_server(stack: ExitStack, *command: str) -> str:
    """Starts an HTTP server that takes its port from `PORT` or `{port}`, and returns its URL."""
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]
    process = subprocess.Popen(
        [word.format(port=port) for word in command],
        env={**os.environ, "PORT": str(port)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    stack.enter_context(process)
    stack.callback(os.killpg, process.pid, signal.SIGKILL)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    until(is_listening)
    return f"http://127.0.0.1:{port}/mcp"


def start_proxy(stack: ExitStack, home: Home, upstream: str) -> str:
    options = ["--listen", "127.0.0.1:0", "--upstream", upstream]
    process = subprocess.Popen([*PROXY, *options], env=home.env, stdout=subprocess.PIPE)
    stack.enter_context(process)
    stack.callback(process.terminate)
    assert process.stdout
    return process.stdout.readline().decode().split()[-1]


def use_python_client(home: Home, mode: str, target: list[str]) -> dict[str, Any]:
    async def use() -> dict[str, Any]:
        stdio = StdioServerParameters(command=target[0], args=target[1:], env=home.env)
        async with Client(stdio if target[1:] else target[0], mode=mode) as client:

            async def call(name: str, **arguments: Any) -> list[object]:
                result = await client.call_tool(name, arguments)
                return [result.is_error, result.content[0].text]

            return {
                "revision": client.protocol_version,
                "tools": [tool.name for tool in (await client.list_tools()).tools],
                "echo": await call("echo", message="hello"),
                "forbidden": await call("forbidden"),
                "pay": await call("pay", amount=5),
                "note": (await client.read_resource("note://first")).contents[0].text,
            }

    return asyncio.run(use())


def use_typescript_client(home: Home, mode: str, target: list[str]) -> dict[str, Any]:
    # Node finds packages relative to the script.
    script = shutil.copy(HERE / "mcp_sdk_client.mjs", PACKAGES)
    output = subprocess.check_output(["node", script, mode, *target], env=home.env, timeout=TIMEOUT)
    return dict(json.loads(output))


@pytest.mark.parametrize("use_client", [use_python_client, use_typescript_client])
@pytest.mark.parametrize("transport", ["stdio", "http"])
@pytest.mark.parametrize(("mode", "revision"), [("auto", "2026-07-28"), ("legacy", "2025-11-25")])
def test_official_client_works_through_the_proxy(
    home: Home, stack: ExitStack, use_client: Any, transport: str, mode: str, revision: str
) -> None:
    home.put_guard(GUARD)
    log = home.project / "log"
    server = [sys.executable, str(HERE / "mcp_sdk_server.py"), str(log)]
    if transport == "stdio":
        target = [*PROXY, "--", *server]
    else:
        target = [start_proxy(stack, home, start_server(stack, *server, "{port}"))]
    with ThreadPoolExecutor() as executor:
        client = executor.submit(use_client, home, mode, target)
        pending = until(lambda: client.done() or home.local("approvals", "list"))
        assert not client.done(), client.result()
        assert log.read_text().split() == ["echo"]
        home.local("approvals", "approve", pending[0]["approval"])
        results = client.result()
    is_error, denial = results.pop("forbidden")
    assert is_error and "policy:never" in denial
    assert results == {
        "revision": revision,
        "tools": ["echo", "forbidden", "pay"],
        "echo": [False, "hello"],
        "pay": [False, "paid 5"],
        "note": "a note",
    }
    assert log.read_text().split() == ["echo", "pay"]


def run_conformance(url: str, revision: str, directory: Path) -> dict[tuple[str, str], list[str]]:
    """Returns the statuses of each check, by scenario and check ID."""
    command = [PROGRAMS / "conformance", "server", "--url", url, "--requirements", revision]
    subprocess.run([*command, "-o", directory], capture_output=True, check=False)
    statuses: dict[tuple[str, str], list[str]] = {}
    for file in directory.glob("*/checks.json"):
        scenario = re.sub(r"-\d{4}-\d\d-\d\dT.*", "", file.parent.name)
        for check in json.loads(file.read_text()):
            if check["status"] != "INFO":
                statuses.setdefault((scenario, check["id"]), []).append(check["status"])
    return statuses


@pytest.mark.parametrize(
    ("server", "revision"),
    [("everything", "2025-11-25"), ("everything", "2026-07-28"), ("python", "2026-07-28")],
)
def test_conformance_results_are_the_same_with_the_proxy(
    home: Home, stack: ExitStack, server: str, revision: str
) -> None:
    command = {
        "everything": [str(PROGRAMS / "mcp-server-everything"), "streamableHttp"],
        "python": [sys.executable, str(HERE / "mcp_sdk_server.py"), os.devnull, "{port}"],
    }[server]
    if server == "python":
        # The tool calls dozens of tools that this server lacks, which would trip the breaker.
        home.put_guard("breakers.failure_excess_threshold = 0")
    url = start_server(stack, *command)
    direct = run_conformance(url, revision, home.project / "direct")
    proxied = run_conformance(start_proxy(stack, home, url), revision, home.project / "proxied")
    for name, results in ("direct", direct), ("proxied", proxied):
        totals = Counter(status for statuses in results.values() for status in statuses)
        print(f"\n{server} {revision} {name}: {dict(totals)}")
    assert ["SUCCESS"] in direct.values()
    differences = {
        key: (direct.get(key), proxied.get(key))
        for key in direct.keys() | proxied.keys()
        if direct.get(key) != proxied.get(key)
        and not (key[1] in STRICTER_CHECKS and proxied.get(key) == ["SUCCESS"])
    }
    assert differences == {}
