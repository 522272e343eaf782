"""Measures `haltgate proxy` and the LiteLLM proxy against the same scripted model server.

Usage: benchmark_proxy.py LITELLM_EXECUTABLE

Haltgate runs with a node that syncs every hold and settlement to disk. LiteLLM runs with one worker
and without a database, so it enforces no budget. Run this through `make bench SUITE=proxy`.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import aiohttp
from support.paths import BINARY, ROOT
from support.polling import until
from support.proxy_process import ProxyProcess, headers, model_request

CONCURRENCY, SECONDS, STREAMS = 32, 8, 1000
# The prompt selects the reply.
SCRIPT = """
def script(request):
    prompt = request.body["messages"][0]["content"]
    return {
        "short": Reply("Hello from the scripted model."),
        "slow": Reply("word " * 900, chunk_delay=5),
    }[prompt]
"""


class Target:
    def __init__(self, http: aiohttp.ClientSession, base_url: str, key: str) -> None:
        self.http, self.url, self.key = http, f"{base_url}/chat/completions", key

    def post(self, prompt: str, stream: bool, session: int = 0) -> Any:
        body = model_request("chat", stream, prompt=prompt)[1]
        run = headers(self.key, f"{prompt}-{session}")
        return self.http.post(self.url, json=body, headers=run, raise_for_status=True)

    async def requests_per_second(self) -> float:
        async def client(number: int) -> int:
            count = 0
            while time.monotonic() < end:
                async with self.post("short", False, number) as response:
                    await response.read()
                count += 1
            return count

        end = time.monotonic() + SECONDS
        return sum(await asyncio.gather(*map(client, range(CONCURRENCY)))) / SECONDS

    async def first_token_ms(self) -> float:
        times = []
        for _ in range(200):
            start = time.perf_counter()
            async with self.post("short", True) as response:
                while b"Hello" not in await response.content.readline():
                    pass
                times.append((time.perf_counter() - start) * 1000)
                await response.read()
        return median(times)


async def chunk_latency_ms(http: aiohttp.ClientSession, node: dict[str, str]) -> list[float]:
    """Returns the 99th percentile of a chunk's time in transit, without and with the proxy."""

    async def send_timestamps(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"}]")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n")
        for _ in range(2000):
            await asyncio.sleep(0.002)
            choice = {"index": 0, "delta": {"content": f"@{time.perf_counter()}@"}}
            writer.write(f"data: {json.dumps({'choices': [choice]})}\n\n".encode())
        writer.write(b'data: {"choices":[{"index":0,"delta":{},"finish_reason":"stop"}]}\n\n')
        writer.write(b"data: [DONE]\n\n")
        writer.close()

    server = await asyncio.start_server(send_timestamps, "127.0.0.1", 0)
    upstream = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    results = []
    with ProxyProcess(f"https://{node['https']}", node["ca"], upstream) as proxy:
        for url in upstream, f"{proxy.url}/openai/v1":
            async with Target(http, url, node["key"]).post("timed", True) as response:
                delays = [
                    time.perf_counter() - float(line.split(b"@")[1])
                    async for line in response.content
                    if b"@" in line
                ]
            results.append(quantiles(delays, n=100)[98] * 1000)
    return results


async def memory_mib(target: Target, pid: int) -> float:
    """Returns the resident memory of a process while it forwards many streams."""
    responses = []
    for _ in range(0, STREAMS, 50):
        responses += await asyncio.gather(*(target.post("slow", True, n) for n in range(50)))
    await asyncio.gather(*(response.content.readuntil(b"word") for response in responses[-50:]))
    resident = re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]
    for response in responses:
        response.close()
    return int(resident) / 1024


async def main(stack: ExitStack, litellm: str) -> None:
    def start(*command: Any, stdout: int = subprocess.PIPE, **variables: str) -> Any:
        process = subprocess.Popen(command, stdout=stdout, env={**os.environ, **variables})
        stack.callback(process.wait)
        stack.callback(process.terminate)
        return process.stdout and json.loads(process.stdout.readline())

    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (directory / "script.py").write_text(SCRIPT)
    model_server = ROOT / "tests/support/model_server.py"
    upstream = start(sys.executable, model_server, "--script", directory / "script.py")
    node = start(BINARY, "dev", directory / "node", "--base-port=0", "--output=json")
    unlimited = '. ./env; "$0" budget set total unlimited --org acme >/dev/null'
    await asyncio.to_thread(
        subprocess.run, ["sh", "-c", unlimited, BINARY], cwd=directory / "node", check=True
    )
    proxy = ProxyProcess(f"https://{node['https']}", node["ca"], upstream["url"])
    stack.enter_context(proxy)

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    route = {"model": "openai/gpt-4o", "api_base": upstream["openai_url"], "api_key": "test"}
    config = {"model_list": [{"model_name": "gpt-4o", "litellm_params": route}]}
    (directory / "litellm.yaml").write_text(json.dumps(config))
    start(
        *(litellm, "--config", directory / "litellm.yaml", "--host=127.0.0.1", f"--port={port}"),
        stdout=subprocess.DEVNULL,
        LITELLM_LOCAL_MODEL_COST_MAP="True",
        LITELLM_LOG="ERROR",
        LITELLM_MASTER_KEY="sk-benchmark",
    )
    until(lambda: socket.socket().connect_ex(("127.0.0.1", port)) == 0, 180)

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        targets = {
            "No proxy": Target(http, upstream["openai_url"], "test"),
            "Haltgate": Target(http, f"{proxy.url}/openai/v1", node["key"]),
            "LiteLLM": Target(http, f"http://127.0.0.1:{port}/v1", "sk-benchmark"),
        }
        print("| Path | Requests per second | Median time to the first token (ms) |\n|---|--:|--:|")
        for name, target in targets.items():
            latency, rate = await target.first_token_ms(), await target.requests_per_second()
            print(f"| {name} | {rate:.0f} | {latency:.2f} |", flush=True)
        direct, proxied = await chunk_latency_ms(http, node)
        print(
            f"\nA chunk takes {direct:.2f} ms directly and {proxied:.2f} ms through Haltgate (p99)."
        )
        memory = await memory_mib(targets["Haltgate"], proxy.process.pid)
        print(f"With {STREAMS} open streams, the proxy uses {memory:.0f} MiB.")


if __name__ == "__main__":
    with ExitStack() as stack:
        asyncio.run(main(stack, sys.argv[1]))
