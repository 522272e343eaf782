"""Tests the statements in SECURITY.md about TLS versions, keys and call parameters."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import secrets
import socket
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.cluster import DisposableNode
from support.paths import BINARY

from haltgate import Haltgate


@pytest.mark.parametrize("port", ["grpc", "https"])
def test_node_requires_tls_1_3(port: str) -> None:
    with DisposableNode.dev() as node:
        host, number = node.info[port].split(":")

        def handshake(version: ssl.TLSVersion) -> str | None:
            context = ssl.create_default_context(cafile=node.ca)
            context.maximum_version = version
            clients = node.directory / "clients"
            context.load_cert_chain(clients / "agent.crt", clients / "agent.key")
            connection = socket.create_connection((host, int(number)), timeout=20)
            with context.wrap_socket(connection, server_hostname=host) as stream:
                return stream.version()

        assert handshake(ssl.TLSVersion.TLSv1_3) == "TLSv1.3"
        with pytest.raises(ssl.SSLError):
            handshake(ssl.TLSVersion.TLSv1_2)


@pytest.fixture
def logged_node(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Starts a node with its data and a debug log in `tmp_path`, and yields its addresses."""
    command = ["setpriv", "--pdeathsig", "KILL", BINARY, "dev", str(tmp_path)]
    with (
        (tmp_path / "process.log").open("w") as log,
        subprocess.Popen(
            [*command, "--base-port", "0", "--output", "json"],
            stdout=subprocess.PIPE,
            stderr=log,
            env={**os.environ, "HALTGATE_LOG_LEVEL": "debug"},
        ) as dev,
    ):
        assert dev.stdout
        yield json.loads(dev.stdout.readline())
        dev.terminate()


def test_keys_and_text_parameters_are_not_stored_logged_or_exported(
    logged_node: dict[str, str], tmp_path: Path
) -> None:
    tool, parameter, password = (secrets.token_hex(16) for _ in range(3))
    url, api_key = f"https://{logged_node['https']}", logged_node["key"]
    with (
        Haltgate(url, api_key=api_key, ca=logged_node["ca"], timeout=20) as client,
        client.session() as session,
        session.call(tool, {"password": password, "query": parameter}),
    ):
        pass

    def cli(arguments: str) -> bytes:
        script = f'. ./env; "$0" {arguments}'
        return subprocess.check_output(["sh", "-c", script, BINARY], cwd=tmp_path)

    def error(path: str, key: str, body: str, status: int) -> bytes:
        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        request = urllib.request.Request(url + path, body.encode(), headers)
        context = ssl.create_default_context(cafile=logged_node["ca"])
        with pytest.raises(urllib.error.HTTPError) as raised:
            urllib.request.urlopen(request, context=context, timeout=20)
        with raised.value as response:
            assert response.code == status
            return response.read()

    call = json.dumps({"session_key": "run", "tool": tool, "params": {"query": parameter}})
    places = {
        "error for malformed JSON": error("/v1/calls", api_key, call[:-1], 400),
        "error for a wrong key": error("/v1/calls", api_key + "a", call, 401),
        "error of the admin API": error("/v1/admin/halts/list", api_key, "{}", 403),
    }
    cli("cluster backup backup")
    cli("audit export --to export.jsonl")
    signing_key = tmp_path / "data-1/audit.key"
    patterns = "data-1/**/*", "backup/**/*", "export.jsonl"
    for path in {path for pattern in patterns for path in tmp_path.glob(pattern)} - {signing_key}:
        # The node is running, so a temporary file can disappear before it is read.
        with contextlib.suppress(FileNotFoundError):
            if path.is_file():
                places[str(path)] = path.read_bytes()
    places["audit log"] = cli("audit tail org/acme --no-follow --output json")
    places["keys"] = cli("audit key list --output json") + cli("access api-key list --output json")
    places["process log"] = (tmp_path / "process.log").read_bytes()
    with urllib.request.urlopen(f"http://{logged_node['http']}/metrics", timeout=20) as response:
        places["metrics"] = response.read()

    def find(value: bytes) -> list[str]:
        return [name for name, content in places.items() if value in content]

    # The tool name is stored, so finding it shows that the search covers the call's records.
    found = find(tool.encode())
    assert "audit log" in found and any("/log/" in name for name in found), found
    assert {".state", ".jsonl"} <= {Path(name).suffix for name in found}, found
    assert b"DEBUG" in places["process log"]
    # A development node records the arguments of every call, without their secrets.
    assert {Path(name).parent.name for name in find(parameter.encode())} <= {"arguments"}
    seed = signing_key.read_text().strip()
    pem_lines = (tmp_path / "node-1.key").read_text().splitlines()[1:-1]
    for name, value in {
        "password": password.encode(),
        "API key": api_key.split("_", 2)[2].encode(),
        "signing key in hexadecimal": seed.encode(),
        "signing key": bytes.fromhex(seed),
        "TLS key in Base64": pem_lines[0].encode(),
        "TLS key": base64.b64decode("".join(pem_lines)),
    }.items():
        assert find(value) == [], name
