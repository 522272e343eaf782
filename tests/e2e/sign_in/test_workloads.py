"""Tests workload tokens and personal keys at the LLM proxy, and the relay."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from support.browser_command import run_with_browser
from support.issuer import IssuerCluster, MockIssuer
from support.model_server import ModelServer, Reply, ToolCall
from support.paths import BINARY
from support.polling import until
from support.proxy_process import (
    PROVIDER_KEY,
    ProxyProcess,
    RelayProcess,
    headers,
    issue_certificate,
    model_request,
    read_rest,
    upstream_settings,
)

USAGE: dict[str, Any] = {"input_tokens": 400, "output_tokens": 900}
CALL_COST = Decimal("0.01")
# The lifetime of a token that must start a request and then expire.
SHORT_TTL = 6
CUSTOM_AUDIENCE = "api://guard"


class Pod:
    """A ServiceAccount with its own budget."""

    def __init__(self, cluster: IssuerCluster) -> None:
        self.cluster, self.account = cluster, uuid.uuid4().hex
        self.agent = f"payments.{self.account}"
        self.scope = f"org/acme/agent/{self.agent}"
        cluster.set_budget(self.scope, "1")

    def token(self, **options: Any) -> str:
        return self.cluster.issuer.pod_token("payments", self.account, **options)

    def settled_spend(self) -> Decimal:
        until(lambda: not self.cluster.balance(self.scope)[1])
        return self.cluster.balance(self.scope)[0]


@pytest.fixture(scope="module")
def node() -> Iterator[IssuerCluster]:
    with MockIssuer() as issuer, IssuerCluster(issuer) as node:
        node.set_issuer("kubernetes", issuer.workload_settings())
        node.set_issuer("custom", issuer.workload_settings(audience=CUSTOM_AUDIENCE))
        node.load_prices()
        yield node


@pytest.fixture
def pod(node: IssuerCluster) -> Pod:
    return Pod(node)


@pytest.fixture
def server() -> Iterator[ModelServer]:
    with ModelServer(Reply("Hello.", **USAGE)) as server:
        yield server


@pytest.fixture
def proxy(node: IssuerCluster, server: ModelServer) -> Iterator[ProxyProcess]:
    certificate = issue_certificate(node, "org/acme/proxy/llm")
    with ProxyProcess(node.url, node.ca, server.url, **certificate) as proxy:
        yield proxy


@pytest.fixture
def pass_through(node: IssuerCluster, server: ModelServer) -> Iterator[ProxyProcess]:
    settings = upstream_settings("openai", url=server.openai_url)
    with ProxyProcess(node.url, node.ca, "", settings) as proxy:
        yield proxy


def chat(proxy: ProxyProcess, fields: dict[str, str], prefix: str = "", query: str = "") -> int:
    path, body = model_request("chat", prompt=uuid.uuid4().hex)
    response = proxy.request("POST", prefix + path + query, json.dumps(body).encode(), fields)
    read_rest(response)
    return response.status


def wait_for_expiry(proxy: ProxyProcess, token: str) -> None:
    until(lambda: proxy.send(token, "/openai/v1/models")[0] == 401, interval=0.25)


def halt_only_session(node: IssuerCluster, agent: str) -> None:
    (session,) = (row["session"] for row in node.cli("session", "list") if row["agent"] == agent)
    node.cli("kill", "engage", f"session/{session}", "--reason", "test")


def test_token_works_wherever_a_key_does(
    pod: Pod, proxy: ProxyProcess, server: ModelServer
) -> None:
    token = pod.token(aud=CUSTOM_AUDIENCE)
    for name in "x-api-key", "api-key", "x-goog-api-key", "x-haltgate-key":
        assert chat(proxy, {name: token}) == 200
    assert chat(proxy, headers(token)) == 200
    assert chat(proxy, {"http-referer": f"{proxy.url}/{token}/openai"}, prefix=f"/{token}") == 200
    assert chat(proxy, {}, query=f"?key={token}") == 200
    assert pod.settled_spend() == 7 * CALL_COST
    assert token not in str([(sent.path, sent.headers) for sent in server.requests])
    assert token not in proxy.log.read_text()


def test_bad_tokens_are_refused(pod: Pod, proxy: ProxyProcess, server: ModelServer) -> None:
    for token in [
        pod.cluster.issuer.pod_token("unlisted"),
        pod.token(aud="other"),
        pod.token(ttl=-1),
        pod.token(exp=None),
        pod.token()[:-10] + "A" * 10,
    ]:
        assert chat(proxy, headers(token)) == 401
        status, body = exchange(proxy, token)
        assert (status, body["error"]) == (401, "invalid_grant")
    assert not server.requests


def test_only_the_providers_jwt_passes_through(
    pod: Pod, pass_through: ProxyProcess, server: ModelServer
) -> None:
    azure = pod.token(aud="https://cognitiveservices.azure.com")
    token, earlier = (pod.token(aud=CUSTOM_AUDIENCE) for _ in range(2))
    fields = headers(azure) | {"x-haltgate-key": token, "api-key": earlier}
    assert chat(pass_through, fields, query=f"?key={token}&api-version=1") == 200
    assert chat(pass_through, headers(azure) | {"x-api-key": pod.token()}) == 200
    assert chat(pass_through, headers(azure) | {"x-api-key": pod.cluster.api_key}) == 200
    assert server.requests[0].path.endswith("completions?api-version=1")
    for sent in server.requests:
        assert [value for value in sent.headers.values() if "eyJ" in value] == [f"Bearer {azure}"]
    # This message comes from the proxy, so the provider's token has not reached a node.
    assert "has no Haltgate API key" in pass_through.send(azure, *model_request("chat"))[1]


def test_new_token_stays_in_the_halted_session(pod: Pod, proxy: ProxyProcess) -> None:
    assert [chat(proxy, headers(pod.token())) for _ in range(2)] == [200, 200]
    halt_only_session(pod.cluster, pod.agent)
    assert chat(proxy, headers(pod.token())) == 402
    assert chat(proxy, headers(Pod(pod.cluster).token())) == 200


@pytest.mark.parametrize("words", [1, 15_000])
def test_token_follows_a_change_of_its_team(pod: Pod, proxy: ProxyProcess, words: int) -> None:
    node, token = pod.cluster, pod.token(aud="moving")
    for team in "before", "after":
        node.set_issuer("moving", node.issuer.workload_settings(audience="moving", team=team))
        status, text = proxy.send(token, *model_request("chat", prompt=f"{team} " * words))
        assert status == 200, text
    node.cli("access", "issuer", "delete", "moving")
    assert proxy.send(token, "/openai/v1/models")[0] == 401


def test_call_that_outlives_its_token_is_completed_and_charged(
    pod: Pod, proxy: ProxyProcess, server: ModelServer
) -> None:
    gate, token = threading.Event(), pod.token(ttl=SHORT_TTL)
    server.script = Reply("One two three.", [ToolCall("search", {"q": "a"})], gate=gate, **USAGE)
    response = proxy.open(token, *model_request("chat", stream=True))
    wait_for_expiry(proxy, token)
    gate.set()
    text = read_rest(response)
    assert '"tool_calls"' in text
    assert text.endswith("data: [DONE]\n\n")
    assert pod.cluster.balance(pod.scope)[0] == CALL_COST


def test_proxy_without_a_certificate_charges_a_call_before_its_token_expires(
    pod: Pod, pass_through: ProxyProcess, server: ModelServer
) -> None:
    server.script = Reply("One two three.", gate=threading.Event())
    status, text = pass_through.send(pod.token(ttl=SHORT_TTL + 5), *model_request("chat", True))
    assert status == 200
    assert "has expired" in text
    assert pod.settled_spend() > 0


def test_relay_follows_a_rotation_and_a_halt_cuts_the_old_tokens_stream(
    pod: Pod, proxy: ProxyProcess, server: ModelServer, tmp_path: Path
) -> None:
    file, first, reply = tmp_path / "token", pod.token(ttl=SHORT_TTL), server.script
    file.write_text(first)
    with RelayProcess(proxy.url, file) as relay:
        server.script = Reply("One two three.", gate=threading.Event())
        stream = relay.open("unused", *model_request("chat", stream=True))
        server.script = reply
        file.write_text(pod.token())
        wait_for_expiry(proxy, first)
        assert chat(relay, headers(first)) == 200
        assert pod.cluster.balance(pod.scope)[0] == CALL_COST
        assert chat(relay, {"origin": "https://web.example"}) == 403
        assert chat(relay, {"host": "web.example"}) == 403
        assert chat(relay, {"x-haltgate-tags": "malformed"}) == 400

        halt_only_session(pod.cluster, pod.agent)
        assert "run_halted" in read_rest(stream)
        assert chat(relay, {}) == 402
    assert pod.settled_spend() > CALL_COST


@pytest.mark.parametrize(
    ("url", "address", "message"),
    [
        ("http://llm.example", "127.0.0.1:0", "https://"),
        ("https://llm.example", "192.0.2.1:0", "loopback"),
    ],
)
def test_relay_does_not_expose_its_credential(
    tmp_path: Path, url: str, address: str, message: str
) -> None:
    (tmp_path / "token").write_text("hg_a_b")
    command = [BINARY, "proxy", f"--relay-to={url}", f"--listen={address}", "--api-key-file=token"]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode != 0
    assert message in result.stderr


class Developer:
    """A signed-in user whose login names a central proxy."""

    def __init__(self, node: IssuerCluster, proxy: ProxyProcess, home: Path) -> None:
        self.agent, self.home, self.ca = uuid.uuid4().hex, home, node.ca
        node.set_issuer(
            "company", node.issuer.login_settings(agent=self.agent, proxy_url=proxy.url, roles=None)
        )
        node.issuer.add_user(uuid.uuid4().hex)
        result = self.cli("login", node.url, "--ca", node.ca)
        assert result.returncode == 0, result.stderr

    def cli(self, *args: str) -> subprocess.CompletedProcess[str]:
        environment = {"HOME": str(self.home), "PATH": "/usr/bin:/bin"}
        return run_with_browser(*args, ca=self.ca, env=environment, cwd=self.home)


def test_new_personal_key_stays_in_the_halted_session(
    node: IssuerCluster, proxy: ProxyProcess, tmp_path: Path
) -> None:
    user = Developer(node, proxy, tmp_path)
    first, second = (user.cli("access", "api-key", "issue").stdout.strip() for _ in range(2))
    assert chat(proxy, headers(first)) == 200
    halt_only_session(node, user.agent)
    assert chat(proxy, headers(second)) == 402


def test_run_follows_its_user_to_a_new_team_and_stays_halted(
    node: IssuerCluster, proxy: ProxyProcess, tmp_path: Path
) -> None:
    user, name = Developer(node, proxy, tmp_path), node.issuer.current_user
    key = user.cli("access", "api-key", "issue").stdout.strip()

    def call_in(team: str) -> tuple[int, str]:
        node.issuer.add_user(name, team=team)
        node.sign_in(name)
        return chat(proxy, headers(key)), node.call(key, session_key=name).body["verdict"]

    assert call_in("data") == call_in("halted") == (200, "ALLOW")
    node.cli("kill", "engage", "org/acme/team/halted", "--reason=test")
    assert call_in("halted") == (402, "DENY")
    assert call_in("web") == (200, "ALLOW")
    node.cli("kill", "engage", f"session/{name}", "--reason=test")
    default_run = f"org/acme/user/{name}/agent/{user.agent}/run/proxy:default"
    node.cli("kill", "engage", default_run, "--reason=test")
    assert call_in("search") == (402, "DENY")
    node.cli("kill", "release", f"session/{name}", "--reason=test")
    assert call_in("data") == (402, "ALLOW")


def test_stream_does_not_escape_a_halt_through_a_team_change(
    node: IssuerCluster, proxy: ProxyProcess, server: ModelServer, tmp_path: Path
) -> None:
    user, name = Developer(node, proxy, tmp_path), node.issuer.current_user
    key = user.cli("access", "api-key", "issue").stdout.strip()
    server.script = Reply("One two three.", gate=threading.Event())
    stream = proxy.open(key, *model_request("chat", stream=True))
    node.issuer.add_user(name, team="moved")
    node.sign_in(name)
    node.cli("kill", "engage", f"org/acme/user/{name}", "--reason=test")
    assert '"error"' in read_rest(stream)


@pytest.mark.parametrize("base_url", ["$OPENAI_BASE_URL", "https://api.openai.com/v1"])
def test_run_charges_once_through_the_central_proxy_and_keeps_its_budget(
    node: IssuerCluster, proxy: ProxyProcess, server: ModelServer, tmp_path: Path, base_url: str
) -> None:
    user, before = Developer(node, proxy, tmp_path), node.balance()[0]
    body = json.dumps(model_request("chat", limit=900)[1])
    script = f"for _ in 1 2 3; do curl -s --json '{body}' {base_url}/chat/completions; done"
    result = user.cli("run", "--budget", "0.02", "--", "sh", "-c", script)
    assert [sent.headers["authorization"] for sent in server.requests] == [
        f"Bearer {PROVIDER_KEY}"
    ] * 2, result
    assert node.balance()[0] - before == 2 * CALL_COST
    assert "spent $0.02 of $0.02" in result.stderr
    assert "Denied 1 call" in result.stderr
    assert result.returncode != 0


def exchange(proxy: ProxyProcess, token: str) -> tuple[int, Any]:
    form = {"grant_type": "urn:ietf:params:oauth:grant-type:jwt-bearer", "assertion": token}
    response = proxy.request("POST", "/v1/oauth/token", urlencode(form).encode(), {})
    return response.status, json.loads(read_rest(response))


def test_exchange_returns_the_token_and_opens_no_session(pod: Pod, proxy: ProxyProcess) -> None:
    token = pod.token(ttl=600)
    status, body = exchange(proxy, token)
    assert (status, body["access_token"]) == (200, token)
    assert 0 < body["expires_in"] <= 600
    assert pod.agent not in str(pod.cluster.cli("session", "list"))


@pytest.mark.suite("python", environment="providers")
def test_anthropic_sdk_uses_its_token_file(
    pod: Pod, proxy: ProxyProcess, server: ModelServer, tmp_path: Path
) -> None:
    (tmp_path / "token").write_text(pod.token())
    environment = {
        "HOME": str(tmp_path),
        "ANTHROPIC_BASE_URL": f"{proxy.url}/anthropic",
        "ANTHROPIC_IDENTITY_TOKEN_FILE": str(tmp_path / "token"),
        "ANTHROPIC_FEDERATION_RULE_ID": "unused",
        "ANTHROPIC_ORGANIZATION_ID": "unused",
    }
    program = (
        f"import anthropic; anthropic.Anthropic().messages.create(**{model_request('messages')[1]})"
    )
    subprocess.run([sys.executable, "-c", program], env=environment, check=True)
    (sent,) = server.requests
    assert (sent.headers["x-api-key"], sent.headers.get("authorization")) == (PROVIDER_KEY, None)
    assert pod.settled_spend() > 0
