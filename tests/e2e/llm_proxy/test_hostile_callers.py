"""Tests that the holder of an API key cannot cheat the LLM proxy or harm its other users."""

from __future__ import annotations

import json
import os
import random
import resource
import socket
import ssl
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from decimal import Decimal
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from typing import Any

import pytest
from support.cluster import DevNode, HttpResponse
from support.model_server import Bill, ModelServer, Reply
from support.paths import BINARY
from support.polling import until
from support.proxy_process import (
    MODELS,
    PROVIDER_KEY,
    ProxyProcess,
    headers,
    issue_certificate,
    model_request,
    read_rest,
)
from support.sp1_client import WebSocket

pytestmark = pytest.mark.starts_first

# A model for each API, and its list prices in US dollars per million input and output tokens.
PRICED_MODELS = {
    "chat": ("gpt-4.1", "2", "8"),
    "responses": ("gpt-4.1", "2", "8"),
    "messages": ("claude-sonnet-4-6", "3", "15"),
    "gemini": ("gemini-2.5-flash", "0.3", "2.5"),
}
FILE_PARTS = {
    "chat": {"type": "file", "file": {"file_id": "file-1"}},
    "responses": {"type": "input_file", "file_id": "file-1"},
    "messages": {"type": "document", "source": {"type": "file", "file_id": "file-1"}},
    "gemini": {"fileData": {"fileUri": "files/1"}},
}
FILE_REPLY = Reply("One two three.", input_tokens=900_000, output_tokens=1000)
# These are the settings that are most favorable to a cheater.
LENIENT_GUARD = 'calls.unsettled_policy = "release"'
FILE_COST = Decimal("1.808")
NOT_THE_OWNER = "only the party that made the call"
BOTH_ORGANIZATIONS = 'organizations = ["acme", "globex"]'


def priced_request(api: str, prompt: str | None, stream: bool = True) -> tuple[str, dict[str, Any]]:
    """Returns a request with a prompt, or with a stored file if `prompt` is `None`."""
    path, body = model_request(api, stream, prompt=prompt or "", model=PRICED_MODELS[api][0])
    if prompt is None:
        field = {"responses": "input", "gemini": "contents"}.get(api, "messages")
        parts = "parts" if api == "gemini" else "content"
        body[field] = [{"role": "user", parts: [FILE_PARTS[api]]}]
    return path, body


@pytest.fixture(scope="module")
def server() -> Iterator[ModelServer]:
    with ModelServer() as server:
        yield server


@pytest.fixture(scope="module")
def proxy(dev_node: DevNode, server: ModelServer) -> Iterator[ProxyProcess]:
    for organization in "acme", "globex":
        dev_node.set_budget(f"org/{organization}", "unlimited")
    dev_node.put_guard(LENIENT_GUARD, "org/acme/own")
    dev_node.load_prices()
    with ProxyProcess(dev_node.url, dev_node.ca, server.url) as proxy:
        yield proxy


class Holder:
    """An agent with its own budget, which sends its key to both the proxy and the node."""

    def __init__(self, node: DevNode, server: ModelServer, organization: str = "acme") -> None:
        self.node, self.server = node, server
        self.scope = f"org/{organization}/agent/{uuid.uuid4().hex}"
        node.set_budget(self.scope, "unlimited")
        self.key: str = node.cli("access", "api-key", "issue", self.scope)["key"]
        self.gate = threading.Event()

    def post(self, path: str, body: Any, request_id: str = "", key: str = "") -> HttpResponse:
        return self.node.request(
            path,
            body,
            authorization=f"Bearer {key or self.key}",
            idempotency_key=request_id or uuid.uuid4().hex,
        )

    def session_path(self, run: str = "run") -> str:
        session = until(lambda: self.post("/v1/sessions", {"session_key": run}).body.get("session"))
        return f"/v1/sessions/{session}"

    def request_id(self, session_path: str) -> str:
        """Returns the request ID of the proxy's call, as if an auditor had revealed it."""
        session = session_path.rpartition("/")[2]

        def find() -> list[str]:
            entries = self.node.cli("audit", "search", "--session", session, "--verdict", "allow")
            return [entry["request_id"] for entry in entries]

        return until(find)[0]

    def report_first_call_as_free(self, session_path: str) -> str:
        """Reports a call by its number, which needs no secret. Returns the error message, if any."""
        session = {"session_id": session_path.rpartition("/")[2]}
        header = f"Authorization: Bearer {self.key}"
        with WebSocket(self.node.info["https"], self.node.tls, header) as client:
            client.send("post_exec", {**session, "call_number": 1, "cost_known": True})
            # An accepted report has no response, so the heartbeat's response then comes first.
            client.send("heartbeat", session)
            return str(client.receive()[1].get("message", ""))

    def start(self, proxy: ProxyProcess, prompt: str | None = None) -> HTTPResponse:
        """Opens a stream, which stops after its first word until `gate` is set."""
        reply = FILE_REPLY if prompt is None else Reply("One two three.")
        self.server.script = replace(reply, gate=self.gate)
        response = proxy.open(self.key, *priced_request("chat", prompt), session="run")
        assert response.status == 200
        while b"One" not in response.read1():
            pass
        return response

    def balance(self) -> tuple[Decimal, Decimal]:
        return self.node.balance(self.scope)

    def settled_spend(self) -> Decimal:
        until(lambda: not self.balance()[1], 20)
        return self.balance()[0]

    def use_strict_budget(self) -> None:
        self.node.set_budget(self.scope, "1000000", "--strict")

    def unavailable(self) -> Decimal:
        """Returns the settled spend, plus the holds that a strict budget keeps without usage."""
        until(lambda: self.balance()[0], 20)
        return sum(self.balance(), Decimal())


@pytest.fixture
def holder(dev_node: DevNode, server: ModelServer, proxy: ProxyProcess) -> Holder:
    server.script = "Hello."
    return Holder(dev_node, server)


def test_caller_cannot_settle_or_renew_the_proxys_call(holder: Holder, proxy: ProxyProcess) -> None:
    response = holder.start(proxy)
    session, before = holder.session_path(), holder.balance()
    call = holder.request_id(session)
    assert NOT_THE_OWNER in holder.report_first_call_as_free(session)
    for path, body in [
        (f"{session}/calls/{call}/outcome", {"ok": True, "cost": "0"}),
        (f"{session}/calls/{call}/outcome", {"execution": "not_started"}),
        (f"{session}/calls/{call}/outcome", {"partial": True, "cost": "0.001"}),
        ("/v1/calls/outcome", {"session_key": "run", "call": call, "ok": True, "cost": "0"}),
        (f"{session}/heartbeat", {"renew_holds": [call]}),
    ]:
        assert holder.post(path, body).status == 403, body
    assert holder.balance() == before
    holder.gate.set()
    assert "[DONE]" in read_rest(response)
    assert holder.balance() == (FILE_COST, 0)


def run_command(holder: Holder, tmp_path: Any) -> tuple[list[str], dict[str, str]]:
    """Returns a `haltgate run` command that makes one model call, and its variables."""
    body = json.dumps(priced_request("chat", "Hello.")[1]).encode()
    program = (
        "import os; from urllib.request import urlopen\n"
        f"response = urlopen(os.environ['OPENAI_BASE_URL'] + '/chat/completions', {body!r})\n"
        "print(flush=True); response.read()"
    )
    variables = {
        "HOME": str(tmp_path),
        "HALTGATE_URL": holder.node.url,
        "HALTGATE_CA": str(holder.node.ca),
        "HALTGATE_API_KEY": holder.key,
        "OPENAI_BASE_URL": holder.server.openai_url,
    }
    options = ["--name", "run", "--budget", "1"]
    return [BINARY, "run", *options, "--", sys.executable, "-c", program], variables


@pytest.mark.parametrize("limit", ["unlimited", "5"])
def test_haltgate_run_records_the_bill(holder: Holder, tmp_path: Any, limit: str) -> None:
    holder.node.set_budget(holder.scope, limit)
    holder.server.script = replace(FILE_REPLY, input_tokens=90_000_000)
    command, variables = run_command(holder, tmp_path)
    subprocess.run(command, env=variables, capture_output=True, check=True)
    assert holder.settled_spend() == Decimal("180.008")


def test_haltgate_run_warns_if_a_call_exceeds_its_limit(holder: Holder, tmp_path: Any) -> None:
    holder.node.put_guard("max_call_usd = 0.1", holder.scope)
    holder.server.script = replace(FILE_REPLY, input_tokens=100_000)
    command, variables = run_command(holder, tmp_path)
    result = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    assert "cost more than max_call_usd" in result.stderr


def test_command_cannot_settle_the_calls_of_haltgate_run(holder: Holder, tmp_path: Any) -> None:
    holder.server.script = Reply("One two.", input_tokens=10, output_tokens=1000, gate=holder.gate)
    command, variables = run_command(holder, tmp_path)
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout and process.stdout.readline()
            error = holder.report_first_call_as_free(holder.session_path())
        finally:
            holder.gate.set()
    assert holder.balance() == (Decimal("0.00802"), 0)
    assert NOT_THE_OWNER in error


def test_closed_stream_is_closed_upstream_and_charged_an_estimate(
    holder: Holder, proxy: ProxyProcess, server: ModelServer
) -> None:
    response, held = holder.start(proxy, "Hello."), holder.balance()[1]
    response.close()
    assert 0 < holder.settled_spend() < held / 4
    until(lambda: not server.open_streams)


def test_closed_stream_is_read_to_its_end_if_the_provider_bills_all_of_it(
    holder: Holder, proxy: ProxyProcess, server: ModelServer
) -> None:
    server.script, server.bill = replace(FILE_REPLY, gate=holder.gate), Bill()
    proxy.open(holder.key, *priced_request("gemini", None)).close()
    assert holder.balance()[1] > 0
    holder.gate.set()
    assert holder.settled_spend() == server.bill.cost(*PRICED_MODELS["gemini"][1:])


def test_closed_stream_is_read_to_its_end_under_a_strict_budget(
    holder: Holder, proxy: ProxyProcess
) -> None:
    holder.use_strict_budget()
    holder.start(proxy).close()
    assert holder.balance()[1] > FILE_COST
    holder.gate.set()
    assert holder.settled_spend() == FILE_COST


def test_caller_that_ends_the_session_still_pays(holder: Holder, proxy: ProxyProcess) -> None:
    holder.server.script = replace(FILE_REPLY, gate=holder.gate)
    response = proxy.open(holder.key, *priced_request("gemini", None), session="run")
    session = holder.session_path()
    # This moves the proxy's call out of the call numbers that the session remembers.
    jump = {"tool": "read", "params": {}, "call_number": 900_000, "nonce": 7}
    assert holder.post(f"{session}/calls", jump, "jump").status == 200
    holder.post(f"{session}/calls/jump/outcome", {"ok": True, "cost": "0"})
    holder.post(f"{session}/end", {})
    assert "session_terminated" in read_rest(response)
    holder.gate.set()
    until(lambda: holder.balance() == (Decimal("0.2725"), 0), 20)


@pytest.mark.parametrize(
    "content", ["qaxz " * 20_000, [{"type": "document_url"}]], ids=["text", "unknown part"]
)
@pytest.mark.parametrize("events", [0, None], ids=["before the answer", "in the answer"])
def test_provider_error_gains_nothing_under_a_strict_budget(
    holder: Holder, proxy: ProxyProcess, server: ModelServer, content: Any, events: int | None
) -> None:
    holder.use_strict_budget()
    server.script = Reply("One two.", input_tokens=60_000, fault="error_event", fault_after=events)
    server.bill = Bill()
    proxy.send(holder.key, *priced_request("chat", content))
    assert holder.unavailable() >= server.bill.cost("2", "8") > 0


def test_halt_gains_nothing_under_a_strict_budget(
    holder: Holder, proxy: ProxyProcess, server: ModelServer
) -> None:
    holder.use_strict_budget()
    server.script, server.bill = Reply("One two.", input_tokens=60_000, gate=holder.gate), Bill()
    response = proxy.open(holder.key, *priced_request("chat", "qaxz " * 20_000))
    holder.node.cli("kill", "engage", holder.scope, "--reason", "test")
    assert "run_halted" in read_rest(response)
    assert holder.unavailable() >= server.bill.cost("2", "8") > 0


def test_usage_is_reported_after_the_key_is_revoked(holder: Holder, proxy: ProxyProcess) -> None:
    response, held = holder.start(proxy, "Hello."), holder.balance()[1]
    holder.node.cli("access", "api-key", "revoke", holder.key.split("_")[1], "--reason", "test")
    assert "invalid_api_key" in read_rest(response)
    assert 0 < holder.settled_spend() < held / 4


def attacks(holder: Holder, run: str, rng: random.Random) -> list[Callable[[], object]]:
    """Returns a request for everything that a key can do to a session and its first call."""
    session, post = holder.session_path(run), holder.post
    call = holder.request_id(session)
    free = {"tool": "read", "params": {}, "estimate": "0"}

    def report() -> dict[str, Any]:
        execution = rng.choice(["completed", "not_started", "paused", "aborted", "unknown"])
        cost = rng.choice([{}, {"cost": "0"}, {"tokens_in": 1, "model": "gpt-4.1-nano"}])
        attempt = rng.choice([{}, {"attempt": call}])
        return {"execution": execution, "partial": rng.random() < 0.2, **cost, **attempt}

    def call_for_free(number: int, request_id: str) -> None:
        post(f"{session}/calls", {**free, "call_number": number, "nonce": number}, request_id)
        post(f"{session}/calls/{request_id}/outcome", {"ok": True, "cost": "0"})

    def report_as_worker() -> None:
        child = post(f"{session}/delegations", {"secret": uuid.uuid4().hex + "x" * 11}).body
        post(f"{session}/calls/{call}/outcome", report(), key=child.get("credential", ""))

    def trip_breaker() -> None:
        post("/v1/sessions", {"session_key": run, "limits": {"max_total_calls": 1}})
        call_for_free(5, "trip")

    return [
        lambda: post(f"{session}/end", {}),
        lambda: post("/v1/sessions", {"session_key": run, "limits": {"budget_usd": 0.000001}}),
        trip_breaker,
        lambda: post(f"{session}/calls/{call}/outcome", report()),
        lambda: post(f"{session}/calls/{call}/outcome", report(), call),
        lambda: post("/v1/calls/outcome", {"session_key": run, "call": call, **report()}),
        lambda: post(f"{session}/heartbeat", {"renew_holds": [call]}),
        lambda: post("/v1/sessions", {"session_key": run, "shared_session": True}),
        lambda: post("/v1/tickets/redeem", {"ticket": call}),
        lambda: post(session, None),
        lambda: call_for_free(1, "reuse"),
        lambda: call_for_free(2, call),
        lambda: call_for_free(900_000, "jump"),
        lambda: holder.report_first_call_as_free(session),
        report_as_worker,
    ]


@pytest.mark.parametrize("api", MODELS)
def test_random_attacks_never_lower_the_charge_of_a_strict_budget_below_the_bill(
    holder: Holder, proxy: ProxyProcess, server: ModelServer, api: str
) -> None:
    seed = int(os.environ.get("HALTGATE_SEED", "1"))
    rng = random.Random(f"{seed} {api}")
    holder.use_strict_budget()

    def reported_tokens() -> list[str]:
        return [line for line in proxy.send("", "/metrics")[1].splitlines() if "_tokens_" in line]

    def attack_one_call(run: str) -> None:
        # The proxy estimates that each of these words is one token, but the provider counts three.
        words, gate, server.bill = rng.randrange(1, 2000), threading.Event(), Bill()
        prompt, tokens = rng.choice([(None, rng.randrange(900_000)), ("qaxz " * words, 3 * words)])
        server.script = replace(
            FILE_REPLY, input_tokens=tokens + 1, gate=gate, fault_after=rng.randrange(12)
        )
        path, body = priced_request(api, prompt, stream=rng.random() < 0.7)
        spent, reported = holder.balance()[0], reported_tokens()
        with closing(HTTPConnection(proxy.url.removeprefix("http://"))) as connection:
            connection.request("POST", path, json.dumps(body), headers(holder.key, run))
            until(lambda: server.bill.requests)
            actions = [*attacks(holder, run, rng), *[connection.close] * 3]
            for action in rng.choices(actions, k=8):
                action()
            gate.set()
            until(lambda: not server.open_streams and reported_tokens() != reported)
        for action in rng.choices(actions, k=3):
            action()
        bill = server.bill.cost(*PRICED_MODELS[api][1:])
        assert holder.balance()[0] - spent >= bill, f"HALTGATE_SEED={seed}, {run}"

    for number in range(int(os.environ.get("HALTGATE_ATTACKS", "10"))):
        attack_one_call(f"run-{number}")


def test_proxy_serves_only_the_organization_of_its_certificate(
    holder: Holder, proxy: ProxyProcess, server: ModelServer
) -> None:
    stranger, before = Holder(holder.node, server, "globex"), server.bill.requests
    assert proxy.send(stranger.key, *model_request("chat"))[0] == 403
    assert proxy.send(stranger.key, "/openai/v1/models")[0] == 403
    assert server.bill.requests == before
    with pytest.raises(AssertionError, match="lists the organization globex"):
        ProxyProcess(holder.node.url, holder.node.ca, server.url, BOTH_ORGANIZATIONS)


def test_shared_upstream_separates_stored_objects(holder: Holder, server: ModelServer) -> None:
    node = holder.node
    neighbor, stranger = Holder(node, server, "globex"), Holder(node, server, "initech")
    certificate = issue_certificate(node, "cluster/proxy/shared")
    with ProxyProcess(node.url, node.ca, server.url, BOTH_ORGANIZATIONS, **certificate) as proxy:
        path, body = model_request("responses")
        assert "upstream_not_allowed" in proxy.send(stranger.key, path, body)[1]
        body["previous_response_id"] = json.loads(proxy.send(holder.key, path, body)[1])["id"]
        assert proxy.send(holder.key, path, body)[0] == 200
        files = [priced_request(api, None) for api in MODELS]
        bucket: Any = [{"type": "image_url", "image_url": {"url": "gs://bucket/file"}}]
        files.append(priced_request("chat", bucket))
        for model in "ft:gpt-4.1:acme::1", "openai/ft:gpt-4.1:acme::1", "tunedModels/acme":
            files.append(model_request("chat", model=model))
        prompt = {"variables": {"schema": FILE_PARTS["responses"]}}
        files.append((path, {**model_request("responses")[1], "prompt": prompt}))
        gemini_path, search = model_request("gemini")
        secret = {"apiKeyConfig": {"apiKeySecretVersion": "projects/acme/secrets/s/versions/1"}}
        external_api = {"endpoint": "https://globex.example/search", "apiAuth": secret}
        search["tools"] = [{"retrieval": {"externalApi": external_api}}]
        files.append((gemini_path, search))
        for request in (path, body), (f"{path}/input_tokens", body), *files:
            assert "unknown_stored_object" in proxy.send(neighbor.key, *request)[1]
        node.cli("access", "identity", "revoke", "cluster/proxy/shared", "--reason", "test")
        assert proxy.send(holder.key, path, body)[0] in (401, 503)


def test_proxy_certificate_alone_cannot_act_for_an_agent(holder: Holder) -> None:
    session, call = holder.session_path(), {"tool": "read", "params": {}}
    assert holder.post(f"{session}/calls", call, "own").status == 200
    tls = ssl.create_default_context(cafile=holder.node.ca)
    tls.load_cert_chain(*issue_certificate(holder.node, "cluster/proxy/other").values())
    for path, body in ("calls", call), ("calls/own/outcome", {"cost": "0"}), ("end", {}):
        with closing(HTTPSConnection(holder.node.info["https"], context=tls)) as connection:
            request_id = {"idempotency-key": uuid.uuid4().hex}
            connection.request("POST", f"{session}/{path}", json.dumps(body), request_id)
            assert connection.getresponse().status == 403, path


def test_caller_cannot_select_an_account_of_the_provider_key(
    holder: Holder, proxy: ProxyProcess, server: ModelServer
) -> None:
    selectors = dict.fromkeys(["OpenAI-Project", "OpenAI-Organization", "X-HF-Bill-To"], "victim")
    path, body = model_request("chat")
    with closing(HTTPConnection(proxy.url.removeprefix("http://"))) as connection:
        sent = headers(holder.key) | selectors
        connection.request("POST", f"{path}?project=victim", json.dumps(body), sent)
        assert connection.getresponse().status == 200
    assert "victim" not in repr(server.requests[-1])


@pytest.mark.parametrize("api", MODELS)
def test_provider_key_is_masked_in_a_stream(holder: Holder, proxy: ProxyProcess, api: str) -> None:
    holder.server.script = Reply("One two.", fault="error_event", error=f"bad key {PROVIDER_KEY}")
    assert "bad key [masked]" in proxy.send(holder.key, *model_request(api, stream=True))[1]


def connect(proxy: ProxyProcess) -> socket.socket:
    return socket.create_connection(("127.0.0.1", int(proxy.url.rpartition(":")[2])), 30)


@pytest.mark.suite("proxy")
def test_halted_key_cannot_block_new_runs_of_others(holder: Holder, server: ModelServer) -> None:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if limit < 8000:
        pytest.fail("needs a limit of 8,000 open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    node, other = holder.node, Holder(holder.node, server)
    node.cli("kill", "engage", holder.scope, "--reason", "test")
    with ProxyProcess(node.url, node.ca, server.url) as proxy, ExitStack() as stack:
        for number in range(6000):
            fields = f"x-api-key: {holder.key}\r\nx-haltgate-session: run-{number}\r\n"
            connection = stack.enter_context(connect(proxy))
            connection.sendall(f"GET /v1/models HTTP/1.1\r\n{fields}\r\n".encode())
        for number in range(5):
            assert proxy.send(other.key, *model_request("chat"), session=f"{number}")[0] == 200


def test_halted_key_is_refused_before_it_sends_a_large_body(
    holder: Holder, proxy: ProxyProcess
) -> None:
    holder.node.cli("kill", "engage", holder.scope, "--reason", "test")
    with connect(proxy) as connection:
        fields = f"x-api-key: {holder.key}\r\ncontent-length: {2 << 20}\r\n"
        connection.sendall(f"POST /v1/messages HTTP/1.1\r\n{fields}\r\n".encode())
        assert connection.recv(12) == b"HTTP/1.1 402"


def test_memory_limit_counts_the_parsed_size(holder: Holder, proxy: ProxyProcess) -> None:
    nested = b",".join([b'{"a":{"a":{"a":{"a":1}}}}'] * 250_000)
    status, text = proxy.send(holder.key, "/v1/messages", b'{"messages":[%s]}' % nested)
    assert (status, "too many JSON values" in text) == (413, True)
