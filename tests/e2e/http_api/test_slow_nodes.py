"""Tests that both SDKs wait for a slow node and leave a frozen one, with their default settings."""

from __future__ import annotations

import os
import re
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from support.cluster import DevNode, ThreeNodeCluster
from support.paths import ROOT
from support.polling import until

# Each agent makes one call for each line of its input, and then prints a line.
PYTHON_AGENT = """
import haltgate, sys
client = haltgate.Haltgate.from_env()
session = client.session()
for line in sys.stdin:
    with session.call("search", {"query": line}, estimate="0.02") as call:
        call.done(cost="0.01")
    print("done", flush=True)
client.close(30)
"""
TYPESCRIPT_AGENT = """
import { createInterface } from "node:readline";
import { Haltgate } from "./sdk/typescript/dist/index.js";
const client = Haltgate.fromEnv();
const session = client.session();
for await (const query of createInterface({ input: process.stdin })) {
  await session.call("search", { query }, { estimate: "0.02" }, (call) => call.done({ cost: "0.01" }));
  console.log("done");
}
await client.close(30_000);
"""
AGENTS = {
    "python": [sys.executable, "-c", PYTHON_AGENT],
    "typescript": ["node", "--input-type=module", "--eval", TYPESCRIPT_AGENT],
}


@contextmanager
def run_agent(cluster: ThreeNodeCluster, language: str) -> Iterator[Callable[[], None]]:
    """Yields a function that makes one call, and finally checks that the spend is exact."""
    environment = os.environ | {
        "HALTGATE_URL": ",".join(f"https://{address}" for address in cluster.https),
        "HALTGATE_API_KEY": cluster.api_key,
        "HALTGATE_CA": cluster.ca,
    }
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    calls = 0
    with subprocess.Popen(AGENTS[language], cwd=ROOT, env=environment, **pipes) as agent:

        def call() -> None:
            nonlocal calls
            calls += 1
            print(f"query {calls}", file=agent.stdin, flush=True)
            assert agent.stdout and agent.stdout.readline() == "done\n"

        yield call
    assert cluster.balance() == (calls * Decimal("0.01"), Decimal(0))


def verdict_requests(cluster: ThreeNodeCluster) -> int:
    """Returns the number of PreExec requests that the nodes have answered."""
    pages = (urlopen(f"http://{node['http']}/metrics") for node in cluster.local.nodes.values())
    text = "".join(page.read().decode() for page in pages)
    return sum(
        map(int, re.findall(r"^haltgate_rpc_total\{.*/PreExec.* (\d+)$", text, re.MULTILINE))
    )


def delay_syncs(stack: ExitStack, pid: int) -> None:
    """Adds 550 ms to each fsync of a process until `stack` is closed."""
    options = ["-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:delay_exit=550000"]
    strace = subprocess.Popen(["strace", "-f", "-qq", "-o", os.devnull, *options, "-p", str(pid)])
    stack.callback(strace.wait)
    stack.callback(strace.terminate)
    status = Path(f"/proc/{pid}/status")
    until(lambda: "TracerPid:\t0\n" not in status.read_text(), description="strace has attached")


@pytest.mark.suite("slow-e2e")
@pytest.mark.parametrize("language", AGENTS)
def test_slow_disks_cause_no_retry(cluster: ThreeNodeCluster, language: str) -> None:
    with run_agent(cluster, language) as call, ExitStack() as stack:
        for node in cluster.nodes:
            delay_syncs(stack, node.pid)
        for _ in range(5):
            call()
    assert verdict_requests(cluster) == 5


@pytest.mark.suite("slow-e2e")
@pytest.mark.parametrize("language", AGENTS)
def test_call_completes_if_its_node_is_frozen(cluster: ThreeNodeCluster, language: str) -> None:
    with run_agent(cluster, language) as call:
        # The agent's node is unknown, so each one is frozen in turn.
        for node in cluster.nodes:
            call()
            node.send_signal(signal.SIGSTOP)
            try:
                call()
            finally:
                node.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("protocols", [["http/1.1"], ["http/1.1", "haltgate-progress"]])
def test_only_a_client_that_asks_gets_interim_responses(
    dev_node: DevNode, protocols: list[str]
) -> None:
    dev_node.put_guard('approvals.hitl_mode = "always"')
    tls = ssl.create_default_context(cafile=dev_node.ca)
    tls.set_alpn_protocols(protocols)
    host, port = dev_node.info["https"].rsplit(":", 1)
    body = '{"session_key": "run", "tool": "search", "params": {}}'
    request = (
        f"POST /v1/calls?wait=4s HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n"
        f"authorization: Bearer {dev_node.api_key}\r\nidempotency-key: call-1\r\n"
        f"content-length: {len(body)}\r\n\r\n{body}"
    )
    with tls.wrap_socket(socket.create_connection((host, port), 60), server_hostname=host) as link:
        link.sendall(request.encode())
        statuses = re.findall(rb"^HTTP/1.1 (\d+)", link.makefile("rb").read(), re.MULTILINE)
    assert statuses[-1] == b"200"
    assert set(statuses[:-1]) == ({b"102"} if "haltgate-progress" in protocols else set())
