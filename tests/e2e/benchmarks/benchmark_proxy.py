"""Compares `haltgate proxy` on three nodes with nginx, the Portkey gateway and the LiteLLM proxy.

Run this through `make bench SUITE=proxy`, which provides a network namespace with only a loopback
interface. docs/internals/performance.md describes the loads. The exit status is 1 if a target
is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import resource
import socket
import subprocess
import sys
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any
from uuid import uuid4

import aiohttp
from support.benchmark import Target, peak_memory_mib, percentile, print_table, print_targets
from support.cluster import ThreeNodeCluster
from support.model_script import Reply
from support.model_server import ModelServer
from support.polling import until
from support.proxy_process import ProxyProcess, headers, model_request, upstream_settings

HERE = Path(__file__).resolve().parent
STREAMS = 1000
# The first two ports are also in nginx.conf. Nothing else listens in the network namespace.
UPSTREAM_PORT, NGINX_PORT, PORTKEY_PORT, LITELLM_PORT = 8001, 8002, 8003, 8004
# The upstream does not read the request, so each kind of response has its own URL.
UPSTREAMS = {kind: f"http://127.0.0.1:{UPSTREAM_PORT}/{kind}/v1" for kind in ("json", "stream")}
LITELLM_KEY = "sk-benchmark"


async def main(stack: ExitStack, options: argparse.Namespace) -> bool:
    open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    cluster = ThreeNodeCluster()
    stack.callback(cluster.stop)
    cluster.set_budget("org/acme", "1000000")
    urls = ",".join(f"https://{address}" for address in cluster.https)
    settings = "".join(
        upstream_settings(kind, api="openai", url=url, api_key_env="PROVIDER_KEY")
        for kind, url in UPSTREAMS.items()
    )
    proxy = stack.enter_context(ProxyProcess(urls, cluster.ca, "", settings))
    start_other_servers(stack, cluster.directory, options.programs)
    plain, streaming = (routes(kind, proxy, cluster.api_key) for kind in UPSTREAMS)

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        targets = await start_conversations(http, plain["Haltgate"], cluster, options)
        first_token = {name: await first_token_ms(http, route) for name, route in streaming.items()}
        assert not math.isnan(first_token["Haltgate"])
        targets += compare_throughput(plain, first_token, options)
        direct, proxied = await chunk_latency_ms(http, cluster)
        print(
            f"\nA chunk takes {direct:.2f} ms directly and {proxied:.2f} ms through Haltgate (p99)."
        )
        memory = await memory_mib(http, cluster)
        print(f"With {STREAMS} open streams, the proxy uses {memory:.0f} MiB.")
    return print_targets(targets)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with `litellm` and `portkey`")
    for name, default, meaning in [
        ("connections", 64, "the number of connections in the comparison"),
        ("seconds", 6, "the duration of each run of the comparison"),
        ("repeats", 3, "the number of runs for each path"),
        ("conversation-rate", 100, "the number of new conversations per second"),
        ("conversation-seconds", 20, "the duration of each load of new conversations"),
    ]:
        parser.add_argument(
            f"--{name}", type=int, default=default, help=f"{meaning} (default: {default})"
        )
    if len(socket.if_nameindex()) > 1:
        parser.error("Portkey would listen on all interfaces; use `make bench SUITE=proxy`")
    return parser.parse_args()


@dataclass
class Route:
    """One way to reach an upstream."""

    base_url: str
    key: str = "test"
    model: str = "gpt-4o"
    extra_headers: dict[str, str] = field(default_factory=dict)

    def post(self, http: aiohttp.ClientSession, stream: bool = False, run: str = "") -> Any:
        """Sends the first request of a new conversation."""
        body = model_request("chat", stream, prompt=f"Task {uuid4()}", model=self.model)[1]
        fields = headers(self.key, run) | self.extra_headers
        return http.post(f"{self.base_url}/chat/completions", json=body, headers=fields)

    def run_wrk(self, connections: int, seconds: int) -> dict[str, float]:
        """Runs a closed loop, and returns the results that wrk.lua prints."""
        body = model_request("chat", prompt=f"Task {uuid4()} %d", model=self.model)[1]
        command = ["wrk", "--threads=1", f"--connections={connections}", f"--duration={seconds}"]
        command += ["--timeout=60", f"--script={HERE / 'wrk.lua'}"]
        for name, value in (headers(self.key) | self.extra_headers).items():
            command.append(f"--header={name}: {value}")
        command += [f"{self.base_url}/chat/completions", json.dumps(body), str(connections)]
        result: dict[str, float] = json.loads(subprocess.check_output(command).splitlines()[-1])
        # wrk ignores the requests that are in flight at the end, which would penalize a slow server.
        result["rate"] += connections / 2 / seconds if result["rate"] else 0
        return result


def routes(kind: str, proxy: ProxyProcess, key: str) -> dict[str, Route]:
    """Returns all routes to one of `UPSTREAMS`."""
    portkey = {"x-portkey-provider": "openai", "x-portkey-custom-host": UPSTREAMS[kind]}
    return {
        "No proxy": Route(UPSTREAMS[kind]),
        "nginx": Route(f"http://127.0.0.1:{NGINX_PORT}/{kind}/v1"),
        "Haltgate": Route(f"{proxy.url}/{kind}/v1", key),
        "Portkey": Route(f"http://127.0.0.1:{PORTKEY_PORT}/v1", extra_headers=portkey),
        "LiteLLM": Route(f"http://127.0.0.1:{LITELLM_PORT}/v1", LITELLM_KEY, model=kind),
    }


def start_other_servers(stack: ExitStack, directory: Path, programs: Path) -> None:
    def start(port: int, *command: str | Path, **variables: str) -> None:
        log = directory / f"{port}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "TERM", *command],
                env={**os.environ, **variables},
                stdout=output,
                stderr=output,
            )
        stack.callback(process.wait)
        stack.callback(process.terminate)
        probe = ["curl", "--silent", "--output", os.devnull, f"http://127.0.0.1:{port}"]
        until(lambda: process.poll() is not None or subprocess.call(probe) == 0, 300, interval=1)
        assert process.poll() is None, log.read_text()

    start(NGINX_PORT, "nginx", "-p", directory, "-c", HERE / "nginx.conf")

    portkey = programs / "portkey/node_modules/@portkey-ai/gateway"
    server = ["node", portkey / "build/start-server.js", f"--port={PORTKEY_PORT}", "--headless"]
    start(PORTKEY_PORT, *server, NODE_ENV="production")

    model = {"model": "openai/gpt-4o", "api_key": "test"}
    models = [
        {"model_name": kind, "litellm_params": model | {"api_base": url}}
        for kind, url in UPSTREAMS.items()
    ]
    (directory / "litellm.yaml").write_text(json.dumps({"model_list": models}))
    start(
        LITELLM_PORT,
        programs / "litellm/bin/litellm",
        f"--config={directory}/litellm.yaml",
        f"--port={LITELLM_PORT}",
        f"--num_workers={os.cpu_count()}",
        # By default, a worker that needs more than five seconds to start is killed.
        "--timeout_worker_healthcheck=300",
        LITELLM_LOCAL_MODEL_COST_MAP="True",
        LITELLM_LOG="ERROR",
        LITELLM_MASTER_KEY=LITELLM_KEY,
        LITELLM_MODE="PRODUCTION",
    )
    (litellm,) = programs.glob("litellm/lib/*/site-packages/litellm-*.dist-info")
    versions = [
        subprocess.getoutput("nginx -v").split()[2],
        f"Portkey {json.loads((portkey / 'package.json').read_text())['version']}",
        f"Node.js {subprocess.getoutput('node --version')}",
        litellm.stem,
    ]
    print(f"{os.cpu_count()} processors, {', '.join(versions)}", flush=True)


async def start_conversations(
    http: aiohttp.ClientSession,
    route: Route,
    cluster: ThreeNodeCluster,
    options: argparse.Namespace,
) -> list[Target]:
    """Starts conversations at a fixed rate, first with a new run ID for each and then with none."""
    failures: Counter[str] = Counter()

    async def converse(due: float, has_run_id: bool) -> float:
        await asyncio.sleep(due - time.monotonic())
        try:
            async with route.post(http, run=uuid4().hex if has_run_id else "") as response:
                if "Hello" not in (text := await response.text()):
                    failures[f"{response.status} {text[:200]}"] += 1
        except aiohttp.ClientError as error:
            failures[repr(error)] += 1
        return (time.monotonic() - due) * 1000

    def settled_spend() -> Any:
        until(lambda: not cluster.balance()[1], description="all holds are settled")
        return cluster.balance()[0]

    await converse(0, False)
    price = settled_spend()
    assert price, f"the first request was not charged: {failures}"
    rate, rows = options.conversation_rate, []
    count = rate * options.conversation_seconds
    for label, has_run_id in ("Each with its own run ID", True), ("Without run IDs", False):
        start = time.monotonic() + 0.5
        times = await asyncio.gather(
            *(converse(start + n / rate, has_run_id) for n in range(count))
        )
        served = count / (time.monotonic() - start)
        rows.append((label, served, percentile(times, 50), percentile(times, 99)))
    print_table(["New conversations", "Per second", "p50 (ms)", "p99 (ms)"], rows)
    if failures:
        print_table(["Failure", "Count"], failures.most_common(10))
    slowest, charged = min(row[1] for row in rows), float(settled_spend() / price - 1)
    return [
        # The measured time includes the latency of the last request.
        Target("New conversations per second", slowest, "at least", rate * 99 // 100),
        Target("New conversations that failed", failures.total(), "exactly", 0),
        Target("New conversations that were charged", charged, "exactly", count * len(rows)),
    ]


def compare_throughput(
    paths: dict[str, Route], first_token: dict[str, float], options: argparse.Namespace
) -> list[Target]:
    runs = defaultdict(list)
    print()
    # Interleave the runs, so that background load affects all of them equally.
    for repeat in range(1, options.repeats + 1):
        for name, route in paths.items():
            # The warm-up also lets the previous server finish the requests that wrk abandoned.
            route.run_wrk(options.connections // 8 + 1, 4 if repeat == 1 else 1)
            runs[name].append(route.run_wrk(options.connections, options.seconds))
        rates = ", ".join(f"{name} {runs[name][-1]['rate']:.0f}" for name in paths)
        print(f"run {repeat} of {options.repeats}: {rates}", flush=True)

    def result(name: str, figure: str = "rate") -> float:
        return median(run[figure] for run in runs[name])

    def ratio(name: str) -> float:
        return result("Haltgate") / (result(name) or math.nan)

    errors = {name: sum(run["errors"] for run in runs[name]) for name in paths}
    rows = [
        (name, *(result(name, f) for f in ("rate", "p50", "p99")), errors[name], first_token[name])
        for name in paths
    ]
    print_table(["Path", "Requests/s", "p50 (ms)", "p99 (ms)", "Errors", "First token (ms)"], rows)
    return [
        Target("Throughput relative to LiteLLM", ratio("LiteLLM"), "at least", 10),
        Target("Throughput relative to Portkey", ratio("Portkey"), "at least", 1),
        Target("Errors in the comparison", sum(errors.values()), "exactly", 0),
    ]


async def first_token_ms(http: aiohttp.ClientSession, route: Route) -> float:
    """Returns the median time to the first token of a stream, or NaN if a stream fails."""
    times = []
    for _ in range(100):
        start = time.perf_counter()
        async with route.post(http, stream=True) as response:
            received = await response.content.readuntil(b"Hello")
            times.append((time.perf_counter() - start) * 1000)
            if not received.endswith(b"Hello"):
                print(f"\na stream from {route.base_url} failed: {response.status} {received!r}")
                return math.nan
            await response.read()
    return median(times)


async def chunk_latency_ms(http: aiohttp.ClientSession, cluster: ThreeNodeCluster) -> list[float]:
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
    with ProxyProcess(cluster.url, cluster.ca, upstream) as proxy:
        for url in upstream, f"{proxy.url}/openai/v1":
            async with Route(url, cluster.api_key).post(http, stream=True) as response:
                delays = [
                    time.perf_counter() - float(line.split(b"@")[1])
                    async for line in response.content
                    if b"@" in line
                ]
            results.append(percentile(delays, 99) * 1000)
    return results


async def memory_mib(http: aiohttp.ClientSession, cluster: ThreeNodeCluster) -> float:
    """Returns the peak memory of a new proxy that forwards many streams."""
    with (
        ModelServer(lambda _: Reply("word " * 900, chunk_delay=5)) as upstream,
        ProxyProcess(cluster.url, cluster.ca, upstream.url) as proxy,
    ):
        route, responses = Route(f"{proxy.url}/openai/v1", cluster.api_key), []
        for _ in range(0, STREAMS, 50):
            responses += await asyncio.gather(
                *(route.post(http, True, f"slow-{n}") for n in range(50))
            )
        await asyncio.gather(*(response.content.readuntil(b"word") for response in responses[-50:]))
        memory = peak_memory_mib(proxy.process.pid)
        for response in responses:
            response.raise_for_status()
            response.close()
    return memory


if __name__ == "__main__":
    with ExitStack() as stack:
        sys.exit(0 if asyncio.run(main(stack, parse_options())) else 1)
