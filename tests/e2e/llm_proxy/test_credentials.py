"""Tests where `haltgate proxy` gets the credentials for its upstreams."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DevNode
from support.model_server import ModelServer, Reply
from support.polling import until
from support.proxy_process import Agent, ProxyProcess, model_request, upstream_settings

IDENTITY_TOKEN = "token-of-the-workload"
ACCESS_TOKEN = "token-for-the-cloud"
EXPIRY = "2099-01-01T00:00:00Z"
OAUTH_RESPONSE = json.dumps(
    {"access_token": ACCESS_TOKEN, "expires_in": 3600, "token_type": "Bearer"}
)
CONTAINER_RESPONSE = json.dumps(
    {"AccessKeyId": "ASIAROLE", "SecretAccessKey": "s", "Token": ACCESS_TOKEN, "Expiration": EXPIRY}
)
STS_RESPONSE = f"""
<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">
  <AssumeRoleWithWebIdentityResult>
    <Credentials>
      <AccessKeyId>ASIAROLE</AccessKeyId>
      <SecretAccessKey>s</SecretAccessKey>
      <SessionToken>{ACCESS_TOKEN}</SessionToken>
      <Expiration>{EXPIRY}</Expiration>
    </Credentials>
  </AssumeRoleWithWebIdentityResult>
</AssumeRoleWithWebIdentityResponse>
"""
# The host of each cloud, and the path and the body of a request to it.
CLOUDS: dict[str, tuple[str, str, Any]] = {
    "aws": (
        "bedrock-runtime.eu-west-1.amazonaws.com",
        "/model/amazon.nova-pro-v1%3A0/converse",
        {"messages": [{"role": "user", "content": [{"text": "Hello."}]}]},
    ),
    "google": (
        "aiplatform.googleapis.com",
        "/v1/projects/p/locations/global/publishers/google/models/gemini-3.5-flash:generateContent",
        model_request("gemini")[1],
    ),
    "azure": (
        "example.openai.azure.com",
        "/openai/deployments/gpt-4o/chat/completions?api-version=2024-10-21",
        model_request("chat")[1],
    ),
}
# The cloud of each source, its token service's response, and the variables that select it.
SOURCES = {
    "irsa": (
        "aws",
        STS_RESPONSE,
        {
            "AWS_ENDPOINT_URL_STS": "http://{address}",
            "AWS_ROLE_ARN": "arn:aws:iam::123456789012:role/proxy",
            "AWS_WEB_IDENTITY_TOKEN_FILE": "{home}/token",
        },
    ),
    "eks-pod-identity": (
        "aws",
        CONTAINER_RESPONSE,
        {
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://{address}/v1/credentials",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": "{home}/token",
        },
    ),
    "gke": ("google", OAUTH_RESPONSE, {"GCE_METADATA_HOST": "{address}"}),
    "google-federation": (
        "google",
        OAUTH_RESPONSE,
        {"GOOGLE_APPLICATION_CREDENTIALS": "{home}/account.json"},
    ),
    "aks": (
        "azure",
        OAUTH_RESPONSE,
        {
            "AZURE_AUTHORITY_HOST": "http://{address}",
            "AZURE_TENANT_ID": "tenant",
            "AZURE_CLIENT_ID": "client",
            "AZURE_FEDERATED_TOKEN_FILE": "{home}/token",
        },
    ),
}
# These variables keep the proxy from looking for the metadata servers of a real cloud.
NO_METADATA_SERVERS = {
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": "http://127.0.0.1:1",
    "GCE_METADATA_HOST": "127.0.0.1:1",
    "AZURE_POD_IDENTITY_AUTHORITY_HOST": "http://127.0.0.1:1",
}


@pytest.mark.parametrize("source", SOURCES)
def test_workload_identity_is_exchanged_once_and_used_for_the_upstream(
    dev_node: DevNode, server: ModelServer, tmp_path: Path, source: str
) -> None:
    cloud, response, templates = SOURCES[source]
    _, path, body = CLOUDS[cloud]
    with token_service(response) as (address, exchanges):
        account = {
            "type": "external_account",
            "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "token_url": f"http://{address}/v1/token",
            "credential_source": {"file": str(tmp_path / "token")},
        }
        (tmp_path / "account.json").write_text(json.dumps(account))
        (tmp_path / "token").write_text(IDENTITY_TOKEN)
        variables = {
            name: text.format(address=address, home=tmp_path) for name, text in templates.items()
        }
        with start_proxy(dev_node, server, cloud, tmp_path, variables) as proxy:
            agent = Agent(dev_node, proxy)
            for _ in range(2):
                status, text = proxy.send(agent.key, f"/cloud{path}", body)
                assert status == 200, text
                assert "[masked]" in text
            assert ACCESS_TOKEN not in proxy.log.read_text()

    (exchange,) = exchanges
    # The metadata server knows the workload by its address.
    assert ("metadata-flavor: google" if source == "gke" else IDENTITY_TOKEN) in exchange.lower()
    forwarded = server.requests[-1].headers
    if cloud == "aws":
        assert forwarded["authorization"].startswith("AWS4-HMAC-SHA256 Credential=ASIAROLE/")
        assert "/eu-west-1/bedrock/aws4_request" in forwarded["authorization"]
        assert forwarded["x-amz-security-token"] == ACCESS_TOKEN
    else:
        assert forwarded["authorization"] == f"Bearer {ACCESS_TOKEN}"
    assert agent.key not in str(forwarded)
    assert agent.settled_spend() > 0


@pytest.mark.parametrize(
    ("cloud", "hint"),
    [
        ("aws", "AWS_ACCESS_KEY_ID"),
        ("google", "GOOGLE_APPLICATION_CREDENTIALS"),
        ("azure", "AZURE_CLIENT_ID"),
    ],
)
def test_missing_cloud_credentials_stop_the_start(
    dev_node: DevNode, server: ModelServer, tmp_path: Path, cloud: str, hint: str
) -> None:
    # The message of the assertion is the log of the proxy.
    with pytest.raises(AssertionError, match=rf"(?s)error: .*`cloud`.*{hint}"):
        start_proxy(dev_node, server, cloud, tmp_path, {})


def test_changed_key_file_is_used_without_a_restart(
    dev_node: DevNode, server: ModelServer, tmp_path: Path
) -> None:
    file = tmp_path / "key"
    file.write_text("sk-first-key\n")
    settings = upstream_settings("openai", url=server.openai_url, api_key_file=str(file))
    with ProxyProcess(dev_node.url, dev_node.ca, "", settings) as proxy:
        agent = Agent(dev_node, proxy)

        def forwarded_key() -> str:
            assert agent.send("chat")[0] == 200
            return server.requests[-1].headers["authorization"].removeprefix("Bearer ")

        assert forwarded_key() == "sk-first-key"
        # Kubernetes replaces a mounted secret in this way.
        (tmp_path / "next").write_text("sk-second-key\n")
        (tmp_path / "next").replace(file)
        until(lambda: forwarded_key() == "sk-second-key", interval=0.2)


def start_proxy(
    node: DevNode, server: ModelServer, cloud: str, home: Path, variables: dict[str, str]
) -> ProxyProcess:
    url = f"https://{CLOUDS[cloud][0]}"
    settings = upstream_settings("cloud", url=url, ca=server.ca, cloud_credentials=True)
    variables = {**NO_METADATA_SERVERS, "HOME": str(home), "HTTPS_PROXY": server.url, **variables}
    return ProxyProcess(node.url, node.ca, "", settings, **variables)


@contextmanager
def token_service(response: str) -> Iterator[tuple[str, list[str]]]:
    """Answers every request with `response`. Yields its address and the requests, as text."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
            requests.append(f"{self.requestline}\n{self.headers}{body}")
            self.send_response(200)
            self.send_header("content-length", str(len(response)))
            self.end_headers()
            self.wfile.write(response.encode())

        do_GET = do_POST

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as service:
        threading.Thread(target=service.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield f"127.0.0.1:{service.server_port}", requests
        finally:
            service.shutdown()


@pytest.fixture(scope="module")
def server() -> Iterator[ModelServer]:
    # AWS quotes the token if it rejects a signature, and some gateways quote all headers.
    with ModelServer(Reply(ACCESS_TOKEN), hosts=[host for host, _, _ in CLOUDS.values()]) as server:
        yield server
