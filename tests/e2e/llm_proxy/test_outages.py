"""Tests the proxy and `kill engage` during outages, partitions, rollouts and overload."""

from __future__ import annotations

import resource
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from decimal import Decimal
from http.client import HTTPResponse

import pytest
from support.cluster import ThreeNodeCluster
from support.model_server import ModelServer, Reply, ToolCall
from support.paths import BINARY
from support.polling import until
from support.proxy_process import ProxyProcess, issue_key, model_request, read_rest

from e2e.llm_proxy.network_link import NetworkLink

pytestmark = pytest.mark.suite("proxy")

APPROVAL_GUARD = """
prices.default_cost_usd = 0

[[rules]]
id = "payments"
tools = ["pay"]
effect = "ask"
"""
REASON = "--reason=test"
CHAT = model_request("chat")
# The list prices of gpt-4o per million input and output tokens.
PRICES = "2.50", "10.00"


class Site:
    """Three nodes, a model server, and the network through which proxies reach the nodes."""

    def __init__(self, stack: ExitStack, cluster: ThreeNodeCluster, round_trip: float) -> None:
        self.stack, self.cluster, self.key = stack, cluster, cluster.api_key
        self.server = stack.enter_context(ModelServer())
        self.link = NetworkLink(cluster.https, round_trip)
        stack.callback(self.link.close)

    def proxy(self, settings: str = "", open_files: int = 0) -> ProxyProcess:
        arguments = self.link.urls, self.cluster.ca, self.server.url, settings
        proxy = self.stack.enter_context(ProxyProcess(*arguments, open_files))
        self.stack.callback(lambda: print(proxy.log.read_text()))
        return proxy

    def open_stream(self, proxy: ProxyProcess) -> tuple[HTTPResponse, threading.Event]:
        """Returns a stream, and the event that lets it finish."""
        gate, earlier = threading.Event(), self.server.script
        self.server.script = Reply("One two.", input_tokens=20, output_tokens=5, gate=gate)
        response = proxy.open(self.key, *model_request("chat", stream=True))
        self.server.script = earlier
        assert response.status == 200
        return response, gate

    def command(self, *args: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [BINARY, *args],
            env=self.cluster.local.credentials("admin"),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def restart_nodes(self) -> None:
        for node, process in list(self.cluster.local.processes.items()):
            process.send_signal(signal.SIGCONT)
            if process.poll() is not None:
                self.cluster.local.start(node)

    def assert_bill_is_charged(self, proxy: ProxyProcess) -> None:
        """Stops the proxy, which delivers its reports first, and compares the totals."""
        if "waiting for open requests" not in proxy.log.read_text():
            proxy.process.terminate()
        assert proxy.process.wait(90) == 0
        assert self.cluster.balance() == (self.server.bill.cost(*PRICES), 0)


@pytest.fixture
def site(cluster: ThreeNodeCluster, request: pytest.FixtureRequest) -> Iterator[Site]:
    with ExitStack() as stack:
        cluster.put_guard("prices.default_cost_usd = 0")
        yield Site(stack, cluster, getattr(request, "param", 0))


def test_partitioned_proxy_fails_closed_even_in_shadow_mode(site: Site) -> None:
    site.cluster.cli("guard", "shadow", "on", "org/acme", REASON)
    proxy = site.proxy()
    assert proxy.send(site.key, *CHAT)[0] == 200
    site.link.is_up = False
    assert proxy.send(site.key, *CHAT)[0] == proxy.send("", "/readyz")[0] == 503
    assert site.server.bill.requests == 1


def test_funded_stream_outlasts_a_lost_quorum_only_with_the_setting(site: Site) -> None:
    site.cluster.put_guard("calls.hold_ttl_seconds = 6")
    proxy = site.proxy('stream_outage_timeout = "5m"')
    stream, gate = site.open_stream(proxy)
    site.key = issue_key(site.cluster, "other")
    default = site.proxy()
    other, _ = site.open_stream(default)
    for node in 1, 2:
        site.cluster.local.stop(node, signal.SIGKILL)
    assert "daemon_unavailable" in read_rest(other)
    assert proxy.send(site.key, *CHAT)[0] == 503
    gate.set()
    assert "[DONE]" in read_rest(stream)
    site.restart_nodes()
    for each in proxy, default:
        each.process.terminate()
        assert each.process.wait(90) == 0
    charged = site.cluster.balance()[0] - site.cluster.balance("org/acme/agent/other")[0]
    assert charged == Decimal("0.0001")  # 20 input tokens and 5 output tokens


def test_stream_survives_a_rollout_of_the_proxy_and_the_nodes(site: Site) -> None:
    proxy = site.proxy()
    stream, gate = site.open_stream(proxy)
    proxy.process.terminate()
    until(lambda: "waiting for open requests" in proxy.log.read_text())
    with pytest.raises(ConnectionError):
        proxy.send("", "/readyz")
    for node in site.cluster.local.nodes:
        site.cluster.local.stop(node)
        site.restart_nodes()
        until(lambda: all(node["reachable"] for node in site.cluster.cli("cluster", "members")))
    gate.set()
    assert "[DONE]" in read_rest(stream)
    site.assert_bill_is_charged(proxy)


def test_second_signal_cuts_open_requests(site: Site) -> None:
    proxy = site.proxy()
    stream, _ = site.open_stream(proxy)
    proxy.process.terminate()
    proxy.process.send_signal(signal.SIGINT)
    assert "proxy_unavailable" in read_rest(stream)
    assert proxy.process.wait(60) == 0 and site.cluster.balance()[1] == 0


def test_kill_engage_keeps_trying_until_it_succeeds_or_is_interrupted(site: Site) -> None:
    site.cluster.local.kill_all()
    engage = "kill", "engage", "org/acme", REASON, "--timeout=1s"
    patient, interrupted = site.command(*engage), site.command(*engage)
    assert site.command(*engage, "--no-wait").wait(60) == 4
    for process in patient, interrupted:
        assert any("keeps trying" in line for line in process.stdout or [])
    interrupted.send_signal(signal.SIGINT)
    assert "NOT engaged" in interrupted.communicate()[0] and interrupted.returncode == 4
    site.restart_nodes()
    assert patient.wait(60) == 0
    assert [halt["scope"] for halt in site.cluster.cli("kill", "list")] == ["org/acme"]


@pytest.mark.parametrize("site", [0.26], indirect=True)
def test_cluster_in_another_region_is_not_an_outage(site: Site) -> None:
    assert site.proxy().send("", "/readyz")[0] == 200
    proxy = site.proxy()
    stream, _ = site.open_stream(proxy)
    assert {proxy.send(site.key, *CHAT, f"run-{number}")[0] for number in range(5)} == {200}
    site.cluster.cli("kill", "engage", "org/acme", REASON)
    assert "run_halted" in read_rest(stream)


def test_heaviest_key_is_refused_first_and_idle_connections_make_room(site: Site) -> None:
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    proxy, other = site.proxy(open_files=1300), issue_key(site.cluster, "other")
    gate, streams = threading.Event(), []
    site.server.script = Reply("One two.", gate=gate)
    while (response := proxy.open(site.key, *model_request("chat", True, limit=10))).status == 200:
        streams.append(response)
    assert (response.status, response.headers["retry-after"]) == (503, "1")
    assert "the limit `requests`" in read_rest(response)
    assert len(streams) > 0.85 * proxy.metric('limit_capacity{limit="requests"}')
    site.server.script = "Hello."
    assert proxy.send(site.key, *model_request("messages", limit=10))[0] == 200, "no fallback"
    address = "127.0.0.1", int(proxy.url.rpartition(":")[2])
    for _ in range(1500):
        site.stack.enter_context(socket.create_connection(address)).sendall(b"G")
    until(lambda: proxy.send(other, *CHAT)[0] == 200, timeout=20)
    gate.set()
    assert all("[DONE]" in read_rest(stream) for stream in streams)


def test_waiting_approvals_do_not_delay_a_halt(site: Site) -> None:
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    site.cluster.put_guard(APPROVAL_GUARD)
    # On a busy machine, an unoptimized node can read 1,100 sessions so slowly that the proxy
    # assumes an outage and cuts the waiting requests.
    proxy = site.proxy('stream_outage_timeout = "5m"')
    site.server.script = Reply("Paying.", [ToolCall("pay", {})], input_tokens=1, output_tokens=1)
    request = model_request("chat", stream=True, limit=10)
    for run in range(1100):
        site.stack.enter_context(proxy.open(site.key, *request, session=f"run-{run}"))
    until(lambda: proxy.metric('limit_used{limit="approval_waits"}') == 910)
    assert "the limit `approval_waits`" in proxy.send(site.key, *request, session="last")[1]
    stream, gate = site.open_stream(proxy)
    site.cluster.cli("kill", "engage", "org/acme", REASON)
    assert "halted" in read_rest(stream)
    gate.set()
