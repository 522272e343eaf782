"""Damages a real node's ALLOW on its way to the hook, the proxies and the sidecar."""

from __future__ import annotations

import copy
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.client import HTTPResponse
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingUnixStreamServer
from typing import Any

import pytest
from support.cluster import NO_LOOP_DETECTION, DevNode
from support.issuer import MockIssuer
from support.model_server import ModelServer
from support.proxy_process import ProxyProcess, upstream_settings
from support.sp1_client import encode, unix_socket

from e2e.guarantees import call_paths as paths

# The field numbers of `PreExecResponse`. If a field occurs twice, its last value counts.
VERDICT, REASON, UNKNOWN_FIELD = 3, 100, 999
VALID_REASON = encode({REASON: "within_thresholds"})
DEFECTS: dict[str, dict[int, Any]] = {
    "no verdict": {VERDICT: 0, REASON: "fine"},
    "unknown verdict": {VERDICT: 9, REASON: "fine"},
    "no reason": {},
    "blank reason": {REASON: "  "},
    "multiline reason": {REASON: "one\ntwo"},
}


class Relay(ThreadingUnixStreamServer):
    """Forwards HTTP/2 to a node, and replaces the reason of each ALLOW with `fields`."""

    daemon_threads = True

    def __init__(self, node: DevNode) -> None:
        super().__init__(str(node.directory / "relay"), Connection)
        self.node = node
        self.fields: dict[int, Any] = {}
        self.has_replaced = False

    def rewrite(self, frame: bytes) -> bytes:
        # Padding keeps the lengths of the frame and of the messages in it valid.
        padding = len(VALID_REASON) - len(encode(self.fields | {UNKNOWN_FIELD: b""}))
        self.has_replaced |= VALID_REASON in frame
        return frame.replace(VALID_REASON, encode(self.fields | {UNKNOWN_FIELD: bytes(padding)}))


class Connection(StreamRequestHandler):
    server: Relay

    def handle(self) -> None:
        node = unix_socket(self.server.node.directory / "socket")
        node.settimeout(None)
        with suppress(OSError), node, node.makefile("rb") as reader:
            threading.Thread(target=self.forward_requests, args=(node,), daemon=True).start()
            while header := reader.read(9):
                frame = reader.read(int.from_bytes(header[:3], "big"))
                self.wfile.write(header + self.server.rewrite(frame))

    def forward_requests(self, node: socket.socket) -> None:
        with suppress(OSError):
            while data := self.connection.recv(65536):
                node.sendall(data)
            node.shutdown(socket.SHUT_RDWR)


class PassthroughProxy(ProxyProcess):
    """A proxy without a provider key, because only such a proxy can use a Unix socket."""

    def __init__(self, node: DevNode, model: ModelServer) -> None:
        upstream = upstream_settings("openai", api="openai", url=f"{model.url}/v1")
        super().__init__(node.local_url, node.ca, "", upstream)

    def request(
        self, method: str, path: str, data: bytes | None, fields: dict[str, str]
    ) -> HTTPResponse:
        key = fields["authorization"].removeprefix("Bearer ")
        keys = {"x-haltgate-key": key, "authorization": "Bearer provider-key"}
        return super().request(method, path, data, fields | keys)


class SidecarFrames(paths.Sidecar):
    def run(self, id: str, tool: str = "pay") -> bool:
        with self.sidecar.frames() as connection:
            session = connection.request("register", {"agent_id": self.name})
            call = {"call_number": 1, "tool_name": tool, "tool_params_hash": bytes(32), "nonce": 1}
            return bool(connection.request("pre_exec", session | call)["verdict"] == "ALLOW")


@pytest.fixture(scope="module")
def relay() -> Iterator[Relay]:
    with DevNode() as node, Relay(node) as relay:
        node.set_budget("org/acme", "unlimited")
        node.put_guard(NO_LOOP_DETECTION)
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        yield relay
        relay.shutdown()


@pytest.fixture(scope="module")
def services(relay: Relay) -> Iterator[paths.Services]:
    node = copy.copy(relay.node)
    node.local_url = f"unix://{node.directory}/relay"
    with (
        MockIssuer() as issuer,
        ThreadPoolExecutor() as threads,
        ModelServer() as model,
        PassthroughProxy(node, model) as proxy,
    ):
        yield paths.Services(node, model, proxy, threads, issuer)


@pytest.mark.parametrize(
    "connect", [paths.Hook, paths.LlmProxy, paths.McpProxy, paths.Sidecar, SidecarFrames]
)
def test_malformed_allow_starts_no_tool(
    relay: Relay, services: paths.Services, tmp_path: Path, connect: Callable[..., paths.CallPath]
) -> None:
    # This file lets the tool of the MCP server finish at once.
    (tmp_path / "gate").touch()
    started = []
    with ExitStack() as cleanup:
        path = connect(services, cleanup, tmp_path)
        for name, fields in (DEFECTS | {"valid": {REASON: "fine"}}).items():
            relay.fields, relay.has_replaced = fields, False
            if path.run(name.replace(" ", "-")):
                started.append(name)
            assert relay.has_replaced, name
    assert started == ["valid"]
