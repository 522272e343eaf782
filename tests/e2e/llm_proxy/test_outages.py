"""Tests the proxy and `kill engage` during outages, partitions, rollouts and overload."""

from __future__ import annotations

import itertools
import json
import resource
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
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

FORWARDING = 'shadow_outage_timeout = "5m"\n'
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

    def shadow(self, state: str, scope: str = "org/acme", *options: str) -> None:
        self.cluster.cli("guard", "shadow", state, scope, REASON, *options)

    def proxy_with_permit(self, settings: str = FORWARDING) -> ProxyProcess:
        self.shadow("on")
        proxy = self.proxy(settings)
        assert proxy.send(self.key, *CHAT)[0] == 200
        until(lambda: metric(proxy, "outage_permits") == 1)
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


def metric(proxy: ProxyProcess, name: str) -> float:
    text = proxy.send("", "/metrics")[1]
    return float(text.split(f"\nhaltgate_proxy_{name} ")[1].split()[0])


@pytest.mark.parametrize(
    ("nodes", "fault", "seconds"),
    [(3, "SIGKILL", 60), (3, "SIGSTOP", 12), (2, "SIGTERM", 12), (2, "SIGSTOP", 12)],
)
def test_no_request_fails_during_an_outage(
    site: Site, nodes: int, fault: str, seconds: int
) -> None:
    proxy, done = site.proxy_with_permit(), threading.Event()
    stream, gate = site.open_stream(proxy)
    site.server.script = lambda _: Reply("Reading.", [ToolCall("read")], delay=0.2)

    def converse(client: int) -> None:
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            request = model_request("chat", stream=number % 2 == 0)
            status, body = proxy.send(site.key, *request, f"run-{client}-{number // 3}")
            assert status == 200 and '"read"' in body and '"error"' not in body, body

    with ThreadPoolExecutor() as pool:
        clients = pool.map(converse, range(3))
        try:
            site.server.wait_until(lambda: site.server.bill.requests > 10)
            for process in site.cluster.nodes[:nodes]:
                process.send_signal(signal.Signals[fault])
            time.sleep(seconds)  # The length of the outage is the test's input.
            assert metric(proxy, "outage_requests_total") > 0
            assert proxy.send("", "/readyz")[0] == 200
            site.restart_nodes()
            until(lambda: not metric(proxy, 'limit_used{limit="outage_backlog"}'))
        finally:
            done.set()
        list(clients)
    gate.set()
    assert "[DONE]" in read_rest(stream)
    site.assert_bill_is_charged(proxy)


def test_everyone_else_fails_closed(site: Site) -> None:
    cluster, proxy, plain = site.cluster, site.proxy(FORWARDING), site.proxy()
    in_shadow = ["permitted", "halted", "revoked", "ended", "own-budget", "own-rule", "unseen"]
    keys = {name: issue_key(cluster, name) for name in [*in_shadow, "enforced", "tenant"]}
    agent, own = "org/acme/agent/{}".format, "--owner=organization"
    for name in in_shadow:
        site.shadow("on", agent(name))
    site.shadow("on", agent("tenant"), own)
    for name in keys.keys() - {"unseen"}:
        assert proxy.send(keys[name], *CHAT)[0] == 200
    key = keys.pop("permitted")
    # The proxy with the setting never sees these runs before the outage.
    for run in "pause", "terminate":
        assert plain.send(key, *CHAT, run)[0] == 200
        cluster.cli("session", run, run, REASON)
    assert plain.send(key, *CHAT, "halt")[0] == 200
    cluster.cli("kill", "engage", "session/halt", REASON)
    until(lambda: metric(proxy, "outage_permits") == len(in_shadow) - 1)
    cluster.cli("kill", "engage", agent("halted"), REASON)
    cluster.cli("access", "api-key", "revoke", keys["revoked"].split("_")[1], REASON)
    cluster.cli("budget", "set", "own", "1", "--org=acme", "--where=agent=own-budget", own)
    rule = cluster.directory / "rule.toml"
    rule.write_text('[[rules]]\nid = "keep"\ntools = ["delete"]\neffect = "deny"')
    cluster.cli("guard", "set", agent("own-rule"), str(rule), own)
    site.shadow("off", agent("ended"))
    until(lambda: metric(proxy, "outage_permits") == 1)

    cluster.local.kill_all()
    path, body = model_request("chat")
    del body["max_tokens"]
    assert proxy.send(key, path, body)[0] == 200
    assert site.server.requests[-1].body == body
    cases = {name: (proxy, other, "") for name, other in keys.items()}
    cases |= {run: (proxy, key, run) for run in ("pause", "terminate", "halt")}
    cases |= {"no setting": (plain, key, ""), "wrong secret": (proxy, key[:-8] + "A" * 8, "")}
    with ThreadPoolExecutor(len(cases)) as pool:
        statuses = pool.map(lambda case: case[0].send(case[1], *CHAT, case[2])[0], cases.values())
        assert dict(zip(cases, statuses, strict=True)) == dict.fromkeys(cases, 503)


def test_forwarding_ends_after_its_timeout(site: Site) -> None:
    proxy = site.proxy_with_permit('shadow_outage_timeout = "10s"')
    site.cluster.local.kill_all()
    stream, _ = site.open_stream(proxy)
    assert "daemon_unavailable" in read_rest(stream)
    assert proxy.send(site.key, *CHAT)[0] == proxy.send("", "/readyz")[0] == 503


def test_emergency_stop_ends_the_forwarding(site: Site) -> None:
    proxy, local = site.proxy_with_permit(), site.cluster.local
    for node in 2, 3:
        local.stop(node, signal.SIGKILL)
    stream, _ = site.open_stream(proxy)
    stop = site.command("kill", "emergency-stop", "--config", local.nodes[1]["config"])
    assert stop.wait() == 0, stop.communicate()
    assert '"error"' in read_rest(stream)
    local.kill_all()
    assert proxy.send(site.key, *CHAT)[0] == 503


def test_new_leader_names_a_partitioned_proxy_and_charges_its_usage(site: Site) -> None:
    cluster, proxy = site.cluster, site.proxy_with_permit()
    status = json.loads(site.command("status", "--output=json").communicate()[0].splitlines()[0])
    (lease,) = status["outage_proxies"]
    site.link.is_up = False
    cluster.kill_leader()
    for command in ["kill", "engage", "org/acme", REASON], ["status"]:
        text = site.command(*command).communicate()[0]
        assert f"{lease['instance']} ({lease['identity']}) has NOT confirmed" in text
    assert proxy.send(site.key, *CHAT, "new-run")[0] == 200
    site.shadow("off")
    cluster.cli("access", "api-key", "revoke", site.key.split("_")[1], REASON)
    site.link.is_up = True
    until(lambda: not cluster.cli("kill", "engage", "org/acme", REASON)["unconfirmed_proxies"])
    assert metric(proxy, "outage_permits") == 0
    site.assert_bill_is_charged(proxy)
    assert lease["instance"] not in site.command("status").communicate()[0]


def test_proxy_that_stops_during_a_short_outage_is_not_named(site: Site) -> None:
    proxy = site.proxy_with_permit()
    site.cluster.local.kill_all()
    proxy.process.terminate()
    time.sleep(2)  # The length of the outage is the test's input.
    site.restart_nodes()
    assert proxy.process.wait(60) == 0
    assert not site.cluster.cli("kill", "engage", "org/acme", REASON)["unconfirmed_proxies"]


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
    proxy = site.proxy_with_permit()
    stream, _ = site.open_stream(proxy)
    assert {proxy.send(site.key, *CHAT, f"run-{number}")[0] for number in range(5)} == {200}
    site.cluster.cli("kill", "engage", "org/acme", REASON)
    assert "run_halted" in read_rest(stream)
    assert metric(proxy, "outage_requests_total") == 0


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
    assert len(streams) > 0.85 * metric(proxy, 'limit_capacity{limit="requests"}')
    address = "127.0.0.1", int(proxy.url.rpartition(":")[2])
    for _ in range(1500):
        site.stack.enter_context(socket.create_connection(address)).sendall(b"G")
    site.server.script = "Hello."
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
    until(lambda: metric(proxy, 'limit_used{limit="approval_waits"}') == 910)
    assert "the limit `approval_waits`" in proxy.send(site.key, *request, session="last")[1]
    stream, gate = site.open_stream(proxy)
    site.cluster.cli("kill", "engage", "org/acme", REASON)
    assert "halted" in read_rest(stream)
    gate.set()
