"""Runs `haltgate mcp` against a local node, with a minimal MCP client for each transport."""

from __future__ import annotations

import http.client
import json
import os
import queue
import shutil
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from support.mcp_server import HttpServer, Message
from support.paths import BINARY

TIMEOUT = 120
"""The time after which a test gives up, in seconds."""
AGENT = "org/local/agent/run"
SERVER = str(Path(__file__).with_name("mcp_server.py"))


def text(response: Message) -> str:
    """Returns the text of a tool's result or of an error."""
    if "error" in response:
        return str(response["error"]["message"])
    return str(response["result"]["content"][0]["text"])


def is_error(response: Message) -> bool:
    return bool(response["result"].get("isError"))


class Home:
    """A user with an empty home directory, and with the local node that is created in it."""

    def __init__(self, path: Path) -> None:
        self.project = path / "project"
        self.project.mkdir()
        self.env = {"PATH": os.environ["PATH"], "HOME": str(path), "HALTGATE_IDLE_TIMEOUT": "1m"}

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [BINARY, *arguments]
        return subprocess.run(
            command,
            env=self.env,
            cwd=self.project,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def local(self, *arguments: str) -> Any:
        process = self.run("--output=json", "--context=local", *arguments)
        assert process.returncode == 0, process.stderr
        return json.loads(process.stdout)

    def close(self) -> None:
        """Stops the node and deletes its data, for which it reserves about 100 MB."""
        self.run("local-node", "stop")
        shutil.rmtree(Path(self.env["HOME"], ".local"), ignore_errors=True)

    def put_guard(self, guard: str) -> None:
        (self.project / "guard.toml").write_text(guard)
        self.local("guard", "set", AGENT, str(self.project / "guard.toml"))

    @contextmanager
    def halt(self) -> Iterator[None]:
        self.local("kill", "engage", AGENT, "--reason", "test")
        try:
            yield
        finally:
            self.local("kill", "release", AGENT, "--reason", "test")


class Proxy:
    """A proxy with its own server name and session, in front of the scripted server."""

    def __init__(
        self, home: Home, directory: Path, *options: str, name: str = "", **env: str
    ) -> None:
        self.home, self.directory = home, directory
        # Random letters could spell `db`, which would make the server count as a database.
        self.name = name or str(uuid.uuid4().int)[-8:]
        self.run = uuid.uuid4().hex
        self.notifications: list[Message] = []
        self._inbox: queue.Queue[Message] = queue.Queue()
        self._responses: list[Message] = []
        self._last_id = 0
        (directory / "received").touch()
        self.process = subprocess.Popen(
            self._command(*options),
            env={**home.env, "CLAUDE_CODE_SESSION_ID": self.run, **env},
            cwd=home.project,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._connect()

    def _command(self, *options: str) -> list[str]:
        return [BINARY, "mcp", "--name", self.name, *options, *self._server_arguments()]

    def _server_arguments(self) -> list[str]:
        return ["--", sys.executable, SERVER, str(self.directory)]

    def _connect(self) -> None:
        def read() -> None:
            assert self.process.stdout
            for line in self.process.stdout:
                self._inbox.put(json.loads(line))

        threading.Thread(target=read, daemon=True).start()

    def write(self, line: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(line.encode() + b"\n")
        self.process.stdin.flush()

    def close(self) -> None:
        self.process.terminate()
        self.process.wait(TIMEOUT)

    def send(self, method: str, **params: Any) -> int:
        self._last_id += 1
        request = {"jsonrpc": "2.0", "method": method, "params": params, "id": self._last_id}
        self.write(json.dumps(request))
        return self._last_id

    def cancel(self, request_id: int) -> None:
        message = {"method": "notifications/cancelled", "params": {"requestId": request_id}}
        self.write(json.dumps({"jsonrpc": "2.0", **message}))

    def response(self, request_id: object) -> Message:
        while True:
            for response in self._responses:
                if response["id"] == request_id:
                    self._responses.remove(response)
                    return response
            self._receive()

    def notification(self) -> Message:
        while not self.notifications:
            self._receive()
        return self.notifications.pop(0)

    def _receive(self) -> None:
        message = self._inbox.get(timeout=TIMEOUT)
        (self.notifications if "method" in message else self._responses).append(message)

    def request(self, method: str, **params: Any) -> Message:
        return self.response(self.send(method, **params))

    def call(self, tool: str, **arguments: Any) -> Message:
        return self.request("tools/call", name=tool, arguments=arguments)

    def received(self, method: str = "tools/call") -> list[Message]:
        """Returns the parameters of the messages with this method that reached the server."""
        lines = (self.directory / "received").read_text().split("\n")[:-1]
        messages = [json.loads(line) for line in lines]
        return [message["params"] for message in messages if message.get("method") == method]

    def session(self) -> str:
        return f"{AGENT}/run/{self.run}"


class WrappedServer(Proxy):
    """Starts a server from Claude Code's settings."""

    def _command(self, *options: str) -> list[str]:
        settings = json.loads(Path(self.home.env["HOME"], ".claude.json").read_text())
        server = settings["mcpServers"][self.name]
        return [server["command"], *server["args"]]

    def _connect(self) -> None:
        super()._connect()
        client = {"name": "test", "version": "1"}
        self.request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client)
        self.write('{"jsonrpc": "2.0", "method": "notifications/initialized"}')


class HttpProxy(Proxy):
    """Sends each message in its own thread, so that the tests are the same as for stdio."""

    def _server_arguments(self) -> list[str]:
        self.server = HttpServer(self.directory)
        return ["--listen", "127.0.0.1:0", "--upstream", self.server.url]

    def _connect(self) -> None:
        assert self.process.stdout
        self.address = self.process.stdout.readline().decode().split("/")[2]

    def post(self, body: str, headers: dict[str, str]) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT)
        headers = {"content-type": "application/json", "mcp-session-id": "session-1", **headers}
        connection.request("POST", "/mcp", body.encode(), headers)
        return connection.getresponse()

    def write(self, line: str) -> None:
        def exchange() -> None:
            for received in self.post(line, {}):
                if (data := received.removeprefix(b"data: ")).startswith(b"{"):
                    self._inbox.put(json.loads(data))

        threading.Thread(target=exchange, daemon=True).start()

    def close(self) -> None:
        super().close()
        self.server.close()
