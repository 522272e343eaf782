"""Tests that both SDKs wait for a slow node and leave a frozen one, with their default settings."""

from __future__ import annotations

import json
import os
import re
import select
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from decimal import Decimal
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.request import urlopen

import pytest
from support.cluster import DevNode, ThreeNodeCluster
from support.paths import ROOT
from support.polling import until

# Each input line is a number of parallel calls. The agent prints "done" or "denied" for each line.
PYTHON_AGENT = """
import concurrent.futures, haltgate, sys, uuid
session = haltgate.Haltgate.from_env().session()
def search(_):
    with session.call("search", {"query": str(uuid.uuid4())}, estimate="0.002") as call:
        call.done(cost="0.001")
for count in map(int, sys.stdin):
    try:
        list(concurrent.futures.ThreadPoolExecutor(count).map(search, range(count)))
        print("done", flush=True)
    except haltgate.Denied as error:
        print(error, file=sys.stderr)
        print("denied", flush=True)
"""
TYPESCRIPT_AGENT = """
import { createInterface } from "node:readline";
import { Haltgate } from "./sdk/typescript/dist/index.js";
const session = Haltgate.fromEnv().session();
const report = (call) => call.done({ cost: "0.001" });
const search = () => session.call("search", { query: crypto.randomUUID() }, { estimate: "0.002" }, report);
for await (const line of createInterface({ input: process.stdin })) {
  const calls = Promise.all(Array.from({ length: Number(line) }, search));
  calls.catch((error) => console.error(error.message));
  console.log(await calls.then(() => "done", () => "denied"));
}
"""
NODE = ["node", "--input-type=module", "--eval"]
AGENTS = {"python": [sys.executable, "-c", PYTHON_AGENT], "typescript": [*NODE, TYPESCRIPT_AGENT]}
# `process.exit` skips the asynchronous delivery of reports.
EXITING_AGENTS = AGENTS | {"typescript-exit": [*NODE, f"{TYPESCRIPT_AGENT} process.exit();"]}


class Agent:
    """A running agent that counts its completed calls."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process, self.completed = process, 0

    def start(self, count: int = 1) -> None:
        print(count, file=self.process.stdin, flush=True)

    def has_finished(self, timeout: float) -> bool:
        assert self.process.stdout
        return bool(select.select([self.process.stdout], [], [], timeout)[0])

    def finish(self, count: int = 1) -> str:
        assert self.process.stdout
        result = self.process.stdout.readline().strip()
        self.completed += count * (result == "done")
        return result

    def call(self, count: int = 1) -> None:
        self.start(count)
        assert self.finish(count) == "done"


@contextmanager
def run_agent(cluster: ThreeNodeCluster, language: str, nodes: int = 3) -> Iterator[Agent]:
    """Runs an agent that knows the first `nodes` nodes, and finally checks the spend."""
    environment = os.environ | {
        "HALTGATE_URL": ",".join(f"https://{address}" for address in cluster.https[:nodes]),
        "HALTGATE_API_KEY": cluster.api_key,
        "HALTGATE_CA": cluster.ca,
    }
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(EXITING_AGENTS[language], cwd=ROOT, env=environment, **pipes) as process:
        yield (agent := Agent(process))
    assert cluster.balance() == (agent.completed * Decimal("0.001"), Decimal(0))


@contextmanager
def suspended(process: subprocess.Popen[Any]) -> Iterator[None]:
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def verdict_requests(cluster: ThreeNodeCluster) -> int:
    """Returns the number of PreExec requests that the nodes have answered."""
    pages = (urlopen(f"http://{node['http']}/metrics") for node in cluster.local.nodes.values())
    text = "".join(page.read().decode() for page in pages)
    return sum(
        map(int, re.findall(r"^haltgate_rpc_total\{.*/PreExec.* (\d+)$", text, re.MULTILINE))
    )


@contextmanager
def slow_disks(cluster: ThreeNodeCluster, send_delay_ms: int = 0) -> Iterator[None]:
    """Adds 550 ms to each fsync of each node, and optionally delays each write to a socket."""
    syncs, sends = "fsync,fdatasync", "writev,sendto,sendmsg"
    options = [f"--trace={syncs}", f"--inject={syncs}:delay_exit=550ms"]
    if send_delay_ms:
        options += [f"--trace={syncs},{sends}", f"--inject={sends}:delay_enter={send_delay_ms}ms"]
    statuses = [Path(f"/proc/{node.pid}/status") for node in cluster.nodes]
    with ExitStack() as stack:
        for node in cluster.nodes:
            command = ["strace", "-f", "-qq", "-o", os.devnull, *options, "-p", str(node.pid)]
            stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        until(
            lambda: all("TracerPid:\t0\n" not in status.read_text() for status in statuses),
            description="strace has attached",
        )
        yield


@pytest.mark.suite("slow-e2e")
@pytest.mark.parametrize("language", AGENTS)
def test_slow_disks_cause_no_retry(cluster: ThreeNodeCluster, language: str) -> None:
    with slow_disks(cluster), run_agent(cluster, language) as agent:
        for _ in range(5):
            agent.call()
    assert verdict_requests(cluster) == 5


@pytest.mark.suite("slow-e2e")
@pytest.mark.parametrize("language", EXITING_AGENTS)
def test_exiting_agent_delivers_a_backlog(cluster: ThreeNodeCluster, language: str) -> None:
    with slow_disks(cluster), run_agent(cluster, language) as agent:
        agent.call(1500)


@pytest.mark.suite("slow-e2e")
@pytest.mark.parametrize("language", AGENTS)
def test_call_completes_if_its_node_is_frozen(cluster: ThreeNodeCluster, language: str) -> None:
    with run_agent(cluster, language) as agent:
        # The agent's node is unknown, so each one is frozen in turn.
        for node in cluster.nodes:
            agent.call()
            with suspended(node):
                agent.call()


@pytest.mark.suite("slow-e2e")
@pytest.mark.parametrize("language", AGENTS)
@pytest.mark.parametrize("victim", ["agent", "node"])
@pytest.mark.parametrize("delay", [0.1, 0.5, 0.9])
def test_halt_holds_if_a_slow_call_is_suspended(
    cluster: ThreeNodeCluster, language: str, victim: str, delay: float
) -> None:
    with run_agent(cluster, language, nodes=1) as agent:
        agent.call()
        with ExitStack() as suspension:
            with slow_disks(cluster):
                agent.start()
                agent.has_finished(delay)
                suspension.enter_context(
                    suspended(agent.process if victim == "agent" else cluster.nodes[0])
                )
            others = cluster.endpoints.split(",", 1)[1]
            with mock.patch.object(cluster, "endpoints", others):
                cluster.cli("kill", "engage", "org/acme", "--reason=test")
            has_run_before_the_halt = agent.has_finished(0)
            if victim == "agent":
                # The node may have sent an ALLOW before the halt. It is valid for 500 ms.
                time.sleep(0.5)
        assert agent.finish() == ("done" if has_run_before_the_halt else "denied")


@pytest.mark.suite("slow-e2e")
def test_node_does_not_overstate_when_it_checked_the_kill_switch(cluster: ThreeNodeCluster) -> None:
    """Three delayed sends follow the start of a check: to a peer, back, and to the client."""
    send_delay_ms, tls = 40, ssl.create_default_context(cafile=cluster.ca)
    headers = {"authorization": f"Bearer {cluster.api_key}", "idempotency-key": "call-1"}
    with slow_disks(cluster, send_delay_ms):
        for number, address in enumerate(cluster.https):
            call = {"session_key": f"run-{number}", "tool": "search", "params": {}, "estimate": "0"}
            with closing(HTTPSConnection(address, context=tls, timeout=60)) as connection:
                connection.connect()
                started = time.monotonic()
                connection.request("POST", "/v1/calls", json.dumps(call), headers)
                response = connection.getresponse()
                elapsed_ms = (time.monotonic() - started) * 1000
                assert json.load(response)["verdict"] == "ALLOW"
            checked_after_ms = int(response.headers["haltgate-checked-after-ms"])
            assert 550 <= checked_after_ms <= elapsed_ms - 3 * send_delay_ms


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
