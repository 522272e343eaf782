"""Starts `haltgate sidecar` for tests."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from support.paths import BINARY
from support.sp1_client import Frames, Message, unix_socket

HMAC_KEY = b"k" * 32
OWN_UID = f"uids = [{os.geteuid()}]"


@dataclass
class Sidecar:
    process: subprocess.Popen[bytes]
    directory: Path

    def frames(self, key: bytes | None = HMAC_KEY) -> Frames:
        return Frames(self.directory / "frames", key)

    def connect(self) -> closing[HTTPConnection]:
        connection = HTTPConnection("localhost")
        connection.sock = unix_socket(self.directory / "http")
        return closing(connection)

    def http(self, path: str, body: object = None) -> Any:
        with self.connect() as connection:
            data = body if body is None or isinstance(body, bytes) else json.dumps(body)
            connection.request("GET" if body is None else "POST", path, data)
            return read_response(connection)

    def wait_path(self, body: Message) -> str:
        """Makes a call that needs approval, and returns the path that waits for it."""
        response = self.http("/pre_exec", body)
        assert response["decision"] == "HITL", response
        return f"/hitl_wait/{response['hitl_token']}"


def read_response(connection: HTTPConnection) -> Any:
    response = connection.getresponse()
    assert response.status == 200
    return json.load(response)


def agent(name: str, peers: str = OWN_UID) -> str:
    return f'[[agents]]\nid = "{name}"\n{peers}\nhmac_key_file = "key"\n'


@contextmanager
def start(url: str, key: str, config: str, *options: str) -> Iterator[Sidecar]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "key").write_bytes(HMAC_KEY + b"\n")
        (directory / "config").write_text(config)
        files = ["--config=config", "--socket=http", "--frame-socket=frames"]
        command = [BINARY, "sidecar", f"--url={url}", f"--api-key={key}", *files, *options]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout and b"listening" in process.stdout.readline()
                yield Sidecar(process, directory)
            finally:
                process.kill()
