"""Tests the budgets of programs inside `haltgate run`, and of a server with several workers."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import httpx
import pytest
from support.cluster import DevNode
from support.model_server import ModelServer, Reply
from support.paths import BINARY
from support.proxy_process import issue_key

pytestmark = pytest.mark.suite("python", environment="providers")

PRICES = "2.50", "10"
PROGRAM = """
import haltgate, openai
haltgate.init(budget_usd="0.10")
try:
    for number in range(100):
        openai.OpenAI().responses.create(model="gpt-4o", input=f"Count to {number}.")
except haltgate.RunStopped:
    pass
"""
APPLICATION = """
import os, haltgate
haltgate.init()

@haltgate.guard(estimate="0.25")
async def buy():
    return "bought"

async def app(scope, receive, send):
    try:
        async with haltgate.run():
            result = await buy() if scope["path"] == "/buy" else "ready"
    except haltgate.Denied:
        result = "denied"
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": f"{os.getpid()} {result}".encode()})
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[DevNode]:
    with DevNode() as node:
        yield node


def agent_variables(node: DevNode, agent: str, budget: str) -> dict[str, str]:
    key = issue_key(node, agent, budget)
    return {"HALTGATE_URL": node.url, "HALTGATE_CA": str(node.ca), "HALTGATE_API_KEY": key}


@pytest.mark.parametrize("mode", ["local", "cluster"])
def test_budget_of_init_applies_inside_haltgate_run(
    cluster: DevNode, tmp_path: Path, mode: str
) -> None:
    # The command itself uses the cluster in both modes, so that it starts no node of its own.
    prefix = ["env", "-u", "HALTGATE_URL", "-u", "HALTGATE_API_KEY"] if mode == "local" else []
    with ModelServer(Reply("Done.", output_tokens=2000)) as server:
        variables = agent_variables(cluster, mode, "10") | {
            "OPENAI_BASE_URL": server.openai_url,
            "OPENAI_API_KEY": "key",
            "XDG_STATE_HOME": str(tmp_path),
        }
        result = subprocess.run(
            [BINARY, "run", "--budget", "0.40", "--", *prefix, sys.executable, "-c", PROGRAM],
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
    bill = server.bill.cost(*PRICES)
    assert Decimal("0.09") <= bill <= Decimal("0.10"), result.stderr
    assert cluster.balance(f"org/acme/agent/{mode}")[0] == bill


def test_uvicorn_workers_share_the_budget_of_their_agent(cluster: DevNode, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APPLICATION)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        options = ["--workers=2", "--lifespan=off", f"--fd={fd}", "--timeout-worker-healthcheck=60"]
        server = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "app:app", *options],
            cwd=tmp_path,
            env=os.environ | agent_variables(cluster, "web", "1.00"),
            pass_fds=[fd],
        )
    # Each client keeps its connection, and therefore its worker.
    workers: dict[str, httpx.Client] = {}
    try:
        while len(workers) < 2:
            client = httpx.Client(timeout=60, verify=False, trust_env=False)
            if workers.setdefault(client.get(url).text, client) is not client:
                client.close()
        results = [client.get(f"{url}/buy").text for client in [*workers.values()] * 4]
    finally:
        server.terminate()
        server.wait()
    assert len(re.findall("bought", str(results))) == 4
    assert len({result.split()[0] for result in results}) == 2
