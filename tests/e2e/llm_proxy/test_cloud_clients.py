"""Runs the official clients of Azure, Vertex AI and Amazon Bedrock through `haltgate proxy`.

The upstreams have the clouds' real hosts, which the model server answers as the HTTPS proxy.
"""

from __future__ import annotations

import re
import select
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from decimal import Decimal

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from support.cluster import ClusterAdmin, DevNode
from support.model_server import Bill, ModelRequest, ModelServer, Reply, ToolCall
from support.polling import until
from support.proxy_process import PROVIDER_KEY, Agent, ProxyProcess, upstream_settings

from e2e.llm_proxy.cloud_clients import CLIENTS, LIMIT, REGION, Call, Parts

pytestmark = pytest.mark.suite("clients")

each_client = pytest.mark.parametrize("client", CLIENTS)
each_mode = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])

GUARD = """
[[rules]]
id = "no-deleting"
tools = ["delete"]
effect = "deny"
message = "Files must be kept."

[[rules]]
id = "payments"
tools = ["pay"]
effect = "ask"
"""
AWS_CREDENTIALS = Credentials("AKIDOFTHEPROXY", "secret/of+the-proxy", "session-token")
SIGNING_NAMES = {
    "AnthropicBedrockMantle": "bedrock-mantle",
    "AnthropicBedrock": "bedrock",
    "boto3": "bedrock",
}


@each_client
@each_mode
def test_call_completes_and_is_charged_what_is_billed(
    agent: Agent, server: ModelServer, client: str, stream: bool
) -> None:
    server.script = Reply("One two three.", [ToolCall("read", {"path": "a"})])
    assert collect(ask(agent, client, stream)) == ("One two three.", [("read", {"path": "a"})])
    assert agent.balance() == (server.bill.cost(*CLIENTS[client].prices), 0)
    forwarded = server.requests[-1]
    assert forwarded.host == CLIENTS[client].host
    assert PROVIDER_KEY in str(forwarded.headers)
    assert agent.key not in repr(forwarded)


@each_client
@each_mode
@pytest.mark.parametrize("allowed", [[], [Call("read", {"path": "b"})]], ids=["alone", "first"])
def test_denied_tool_call_is_not_received(
    agent: Agent, server: ModelServer, client: str, stream: bool, allowed: list[Call]
) -> None:
    calls = [ToolCall("delete", {"path": "a"}), *(ToolCall(*call) for call in allowed)]
    server.script = Reply("Cleaning up.", calls)
    text, received = collect(ask(agent, client, stream))
    assert received == allowed
    assert text.startswith("Cleaning up.")
    assert "Files must be kept." in text


@each_client
@each_mode
def test_tool_call_is_received_after_a_keep_alive_and_its_approval(
    agent: Agent, server: ModelServer, client: str, stream: bool
) -> None:
    server.script = Reply("Paying.", [ToolCall("pay", {"path": "a"})])
    earlier = set(agent.node.pending_approvals())
    with ThreadPoolExecutor() as pool, relay(agent.proxy) as (url, has_sent_data):
        response = pool.submit(collect, CLIENTS[client].ask(f"{url}/{client}", agent.key, stream))
        (approval,) = until(
            lambda: (
                set(agent.node.pending_approvals()) - earlier
                or response.done()
                and response.result()
            )
        )
        has_sent_data.clear()
        assert has_sent_data.wait(60), "the proxy has sent no keep-alive"
        agent.node.cli("approvals", "approve", approval, user="approver")
        assert response.result(60) == ("Paying.", [("pay", {"path": "a"})])


@each_client
@each_mode
def test_client_is_stopped_at_its_budget(
    agent: Agent, server: ModelServer, client: str, stream: bool
) -> None:
    budget = Decimal("0.30")
    agent.node.set_budget(agent.scope, str(budget))
    server.script = Reply("One two three.", output_tokens=LIMIT)
    with pytest.raises(Exception, match="Haltgate refused this request .* budget .* is exhausted"):
        for _ in range(20):
            collect(ask(agent, client, stream))
    bill = server.bill.cost(*CLIENTS[client].prices)
    assert budget * Decimal("0.9") <= bill <= budget
    assert agent.balance() == (bill, 0)


@each_client
@each_mode
def test_kill_switch_cuts_an_open_call(
    agent: Agent, server: ModelServer, client: str, stream: bool
) -> None:
    server.script = Reply("One two three.", gate=threading.Event())
    parts = ask(agent, client, stream)
    if stream:
        assert next(filter(None, parts)) == "One "
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(collect, parts)
        until(lambda: server.bill.requests or rest.done() and rest.result())
        agent.node.cli("kill", "engage", agent.scope, "--reason", "test")
        assert "Haltgate" in str(rest.exception(60))
    server.wait_until(lambda: server.requests[-1].disconnected)
    with pytest.raises(Exception, match="Haltgate"):
        collect(ask(agent, client, stream))
    assert server.bill.requests == 1
    assert agent.settled_spend() >= server.bill.cost(*CLIENTS[client].prices)


@pytest.mark.parametrize("client", SIGNING_NAMES)
@each_mode
def test_botocore_computes_the_same_signature(
    agent: Agent, server: ModelServer, client: str, stream: bool
) -> None:
    # The budget lowers the output limit, so the signature has to cover a changed body.
    agent.node.set_budget(agent.scope, "0.05")
    text, _ = collect(CLIENTS[client].ask(f"{agent.proxy.url}/signed-{client}", agent.key, stream))
    assert text == "Hello."
    assert (server.requests[-1].max_output_tokens or LIMIT) < LIMIT
    verify_signature(server.requests[-1], SIGNING_NAMES[client])


@pytest.mark.parametrize(
    "model",
    [
        "arn:aws:bedrock:us-east-1:123456789012:inference-profile/us.amazon.nova-pro-v1:0",
        "amazon.nova-pro-v1:0",
    ],
)
def test_signature_covers_an_encoded_path(agent: Agent, server: ModelServer, model: str) -> None:
    client = CLIENTS["boto3"].connect(f"{agent.proxy.url}/signed-boto3", agent.key)
    messages = [{"role": "user", "content": [{"text": "Hello."}]}]
    client.converse(modelId=model, messages=messages)
    assert server.requests[-1].model == model
    verify_signature(server.requests[-1], "bedrock")
    assert agent.balance() == (server.bill.cost("0.80", "3.20"), 0)
    client.count_tokens(modelId="amazon.nova-pro-v1:0", input={"converse": {"messages": messages}})
    verify_signature(server.other_requests[-1], "bedrock")


def verify_signature(request: ModelRequest, service: str) -> None:
    """Checks a request's AWS signature as the service would."""
    fields = dict(re.findall(r"(\w+)=([^, ]+)", request.headers["authorization"]))
    timestamp, names = request.headers["x-amz-date"], fields["SignedHeaders"].split(";")
    scope = f"{timestamp[:8]}/{REGION}/{service}/aws4_request"
    assert fields["Credential"] == f"{AWS_CREDENTIALS.access_key}/{scope}"
    assert request.headers["x-amz-security-token"] == AWS_CREDENTIALS.token
    assert {"host", "x-amz-date", "x-amz-security-token"} <= set(names)
    signer = SigV4Auth(AWS_CREDENTIALS, service, REGION)
    signed = AWSRequest(
        request.method,
        f"https://{request.headers['host']}{request.path}",
        {name: request.headers[name] for name in names},
        request.data,
    )
    # botocore would trust the hash in this header instead of computing it.
    assert request.headers.get("x-amz-content-sha256") in (None, signer.payload(signed))
    signed.context["timestamp"] = timestamp
    text = signer.string_to_sign(signed, signer.canonical_request(signed))
    assert fields["Signature"] == signer.signature(text, signed)


def ask(agent: Agent, client: str, stream: bool) -> Parts:
    return CLIENTS[client].ask(f"{agent.proxy.url}/{client}", agent.key, stream)


def collect(parts: Parts) -> tuple[str, list[Call]]:
    received = list(parts)
    text = "".join(part for part in received if isinstance(part, str))
    return text, [part for part in received if isinstance(part, Call)]


@contextmanager
def relay(proxy: ProxyProcess) -> Iterator[tuple[str, threading.Event]]:
    """Forwards one connection. Yields its URL, and an event that data from the proxy sets."""
    has_sent_data, port = threading.Event(), int(proxy.url.rpartition(":")[2])

    def forward() -> None:
        with suppress(OSError, ValueError), listener.accept()[0] as client:
            while True:
                source = select.select([client, upstream], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                (upstream if source is client else client).sendall(data)
                if source is upstream:
                    has_sent_data.set()

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(("127.0.0.1", port)) as upstream,
    ):
        threading.Thread(target=forward, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}", has_sent_data
        finally:
            with suppress(OSError):
                upstream.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def agent(dev_node: DevNode, proxy: ProxyProcess) -> Agent:
    return Agent(dev_node, proxy)


@pytest.fixture
def server(running: ModelServer) -> ModelServer:
    running.script, running.bill = "Hello.", Bill()
    return running


@pytest.fixture(scope="module")
def running() -> Iterator[ModelServer]:
    with ModelServer(hosts=[client.host for client in CLIENTS.values()]) as server:
        yield server


@pytest.fixture(scope="module")
def proxy(dev_node: DevNode, running: ModelServer) -> Iterator[ProxyProcess]:
    dev_node.set_budget("org/acme", "unlimited")
    # The node's own method would give tool calls a price, which the provider does not bill.
    ClusterAdmin.put_guard(dev_node, GUARD)
    settings = ""
    for name, client in CLIENTS.items():
        common = {"url": f"https://{client.host}", "api": client.family, "ca": running.ca}
        models = {"models": {client.model: "gpt-4o"}} if name == "AzureOpenAI" else {}
        settings += upstream_settings(name, **common, **models, api_key_env="PROVIDER_KEY")
        if name in SIGNING_NAMES:
            settings += upstream_settings(f"signed-{name}", **common, cloud_credentials=True)
    variables = {
        "HTTPS_PROXY": running.url,
        "AWS_ACCESS_KEY_ID": AWS_CREDENTIALS.access_key,
        "AWS_SECRET_ACCESS_KEY": AWS_CREDENTIALS.secret_key,
        "AWS_SESSION_TOKEN": AWS_CREDENTIALS.token,
    }
    with ProxyProcess(dev_node.url, dev_node.ca, "", settings, **variables) as proxy:
        yield proxy
