"""Measures the latency that `haltgate mcp` adds beyond the verdict, and its memory.

Each round measures a call to the scripted server, a verdict over the node's Unix socket, and a call
through the proxy, which uses the same socket. The added latency is the median of the third, minus
the medians of the first two. The rounds alternate so that all three see the same load, and pause
so that an outcome report does not delay the next measurement.
"""

from __future__ import annotations

import http.client
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from support.mcp_harness import SERVER
from support.mcp_server import HttpServer

from haltgate.testing import Node

ROUNDS, WARMUP_ROUNDS, PAUSE_SECONDS = 1_000, 100, 0.003
ADDED_MILLISECONDS_MAX, MEMORY_MIB_MAX = 1.0, 30.0
Call = Callable[[int], bytes]


def request(number: int) -> bytes:
    params = {"name": "echo", "arguments": {"text": f"message {number}"}}
    message = {"jsonrpc": "2.0", "id": number, "method": "tools/call", "params": params}
    return json.dumps(message).encode() + b"\n"


def over_stdio(process: subprocess.Popen[bytes]) -> Call:
    def call(number: int) -> bytes:
        assert process.stdin and process.stdout
        os.write(process.stdin.fileno(), request(number))
        return process.stdout.readline()

    return call


def over_http(url: str) -> Call:
    connection = http.client.HTTPConnection(url.split("/")[2])

    def call(number: int) -> bytes:
        connection.request("POST", "/mcp", request(number), {"content-type": "application/json"})
        return connection.getresponse().read()

    return call


def verdicts(node: Node) -> Callable[[int], float]:
    """Returns a function that times one verdict, without the cost of an HTTP client library."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(node.local_url.removeprefix("unix://"))

    def post(path: str, body: object, key: str) -> tuple[float, dict[str, str]]:
        text = json.dumps(body)
        head = f"POST {path} HTTP/1.1\r\nhost: node\r\nauthorization: Bearer {node.api_key}\r\n"
        head += f"idempotency-key: {key}\r\n"
        head += f"content-type: application/json\r\ncontent-length: {len(text)}\r\n\r\n"
        started = time.perf_counter()
        connection.sendall((head + text).encode())
        response = connection.recv(1 << 16)
        elapsed = time.perf_counter() - started
        assert response.startswith(b"HTTP/1.1 20"), response
        return elapsed, json.loads(response.split(b"\r\n\r\n")[1])

    session = post("/v1/sessions", {}, uuid.uuid4().hex)[1]["session"]

    def verdict(number: int) -> float:
        call = {"tool": "mcp.bench.echo", "params": {"text": f"message {number}"}}
        key = uuid.uuid4().hex
        elapsed, response = post(f"/v1/sessions/{session}/calls", call, key)
        assert response["verdict"] == "ALLOW", response
        post(f"/v1/sessions/{session}/calls/{key}/outcome", {"success": True}, f"{key}-report")
        return elapsed

    return verdict


def timed(call: Call) -> Callable[[int], float]:
    def measure(number: int) -> float:
        started = time.perf_counter()
        response = call(number)
        elapsed = time.perf_counter() - started
        assert f"message {number}".encode() in response, response
        return elapsed

    return measure


def benchmark(transport: str, node: Node, directory: str, stack: ExitStack) -> bool:
    def spawn(*command: str) -> subprocess.Popen[bytes]:
        env = {"HOME": directory, "HALTGATE_URL": node.local_url, "HALTGATE_API_KEY": node.api_key}
        process = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    command = [node.binary, "mcp", "--name", "bench"]
    if transport == "stdio":
        server = [sys.executable, SERVER, directory]
        proxy = spawn(*command, "--", *server)
        direct, proxied = over_stdio(spawn(*server)), over_stdio(proxy)
    else:
        url = HttpServer(Path(directory)).url
        proxy = spawn(*command, "--listen", "127.0.0.1:0", "--upstream", url)
        assert proxy.stdout
        direct, proxied = over_http(url), over_http(proxy.stdout.readline().decode().split()[-1])
    steps = [timed(direct), verdicts(node), timed(proxied)]
    samples: list[list[float]] = [[], [], []]
    for number in range(WARMUP_ROUNDS + ROUNDS):
        for step, times in zip(steps, samples, strict=True):
            times.append(step(number) * 1e3)
            time.sleep(PAUSE_SECONDS)
    alone, verdict, total = (statistics.median(times[WARMUP_ROUNDS:]) for times in samples)
    status = Path(f"/proc/{proxy.pid}/status").read_text()
    memory, added = int(status.split("VmHWM:")[1].split()[0]) / 1024, total - alone - verdict
    times_ms = " | ".join(f"{value:.2f} ms" for value in (alone, verdict, total, added))
    print(f"| {transport} | {times_ms} | {memory:.1f} MiB |")
    return added <= ADDED_MILLISECONDS_MAX and memory <= MEMORY_MIB_MAX


if __name__ == "__main__":
    print("| Transport | Server alone | Verdict alone | Through the proxy | Added | Peak memory |")
    print("|---|--:|--:|--:|--:|--:|")
    with Node.dev() as node, tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        results = [benchmark(transport, node, directory, stack) for transport in ("stdio", "http")]
    if not all(results):
        sys.exit(f"the limits are {ADDED_MILLISECONDS_MAX} ms and {MEMORY_MIB_MAX} MiB")
