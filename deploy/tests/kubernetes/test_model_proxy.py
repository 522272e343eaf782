"""Runs the LLM proxy through an upgrade, a certificate renewal and an installation as a subchart."""

import json
import shutil
import ssl
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from http.client import HTTPSConnection

import pytest
from support.model_server import ModelServer, Reply
from support.proxy_process import headers, model_request, read_rest, upstream_settings

from release_helpers import CHART, HOST_ADDRESS, ROOT, TIMEOUT, proxy_values, repeating, wait_for

pytestmark = pytest.mark.suite("kubernetes")

STREAMS = 6
STREAM_SECONDS = 150
USAGE = {"input_tokens": 400, "output_tokens": 900}
# The list price of that usage with gpt-4o.
CALL_COST = Decimal("0.01")
# A node configuration that refers to a file from a Secret.
NODE_CONFIG = """
[[issuer_connections]]
url = "https://id.example"
client_secret_file = "KEY"
"""


def model_client(release, key):
    """Returns a function that sends one request over a new, verified TLS connection, without retries."""
    context = ssl.create_default_context(cafile=release.ca_file())

    def send(stream=False):
        path, body = model_request("chat", stream, prompt=uuid.uuid4().hex)
        connection = HTTPSConnection(release.proxy_host, 4000, context=context, timeout=TIMEOUT)
        connection.request("POST", path, json.dumps(body), headers(key, uuid.uuid4().hex))
        return read_rest(connection.getresponse())

    return send


def test_long_streams_survive_an_upgrade_of_proxies_and_nodes(release):
    upgraded, answers = threading.Event(), []
    # The gate holds back the end of each stream if the upgrade takes longer than the stream.
    long = Reply("word " * STREAM_SECONDS, chunks=STREAM_SECONDS, chunk_delay=1, gate=upgraded, fault_after=STREAM_SECONDS, **USAGE)
    server = ModelServer(lambda request: long if request.stream else Reply("Hello.", **USAGE), (HOST_ADDRESS, 0))
    with ThreadPoolExecutor(STREAMS) as pool, server:
        release.helm(proxy=proxy_values(server.openai_url))
        send, nodes, proxies = model_client(release, release.issue_key()), set(release.pod_uids()), set(release.pod_uids("proxy"))
        streams = [pool.submit(send, stream=True) for _ in range(STREAMS)]
        server.wait_until(lambda: server.open_streams == STREAMS)

        with repeating(lambda: answers.append(send()), 1):
            release.helm(podAnnotations={"version": "2"})
        assert not nodes & set(release.pod_uids())
        draining = [pod["metadata"] for pod in release.pods("proxy") if pod["metadata"]["uid"] in proxies]
        assert draining and all("deletionTimestamp" in pod for pod in draining)

        upgraded.set()
        for stream in streams:
            assert stream.result().count("word") == STREAM_SECONDS and stream.result().endswith("data: [DONE]\n\n"), stream.result()[-500:]
    assert answers and not [answer for answer in answers if "Hello." not in answer]
    wait_for("the old proxies to exit", lambda: not proxies & set(release.pod_uids("proxy")))
    budget = json.loads(release.admin("budget show total --org acme --output json"))
    assert (Decimal(budget["spent"]), Decimal(budget["held"])) == (CALL_COST * (STREAMS + len(answers)), 0)


def test_autoscaled_proxies_serve_the_example_agent_after_a_renewal(release, request):
    with ModelServer("Hello.", (HOST_ADDRESS, 0)) as server:
        identity = {"namespaces": ["agents"], "organization": "acme"}
        release.helm(replicas=1, workloadIdentity=identity, proxy=proxy_values(server.openai_url) | {"autoscaling": {"enabled": True}})
        wait_for("the autoscaler's minimum", lambda: release.get("deploy/haltgate-proxy")["status"].get("readyReplicas") == 2)
        addresses = [pod["status"]["podIP"] for pod in release.pods("proxy")]

        def served():
            return {ssl.get_server_certificate((address, 4000)) for address in addresses}

        before = served()
        release.run_cron_job("certificates")
        wait_for("all proxies to serve new certificates", lambda: not before & served())

        # This cluster cannot pull the agent's image, so the test uses the agent's token itself.
        (release.directory / "deploy").symlink_to(ROOT / "deploy")
        request.addfinalizer(lambda: release.attempt("kubectl delete namespace agents"))
        release.admin("budget set total 1000 --org acme")
        release.follow("docs/operations/kubernetes.md", "Prevent agents from bypassing the proxy")
        send = model_client(release, release.run("kubectl -n agents create token default --audience haltgate").strip())
        assert "Hello." in send()

        # A new controller does not undo an admin's deletion of the issuer.
        release.admin("access issuer delete helm-chart")
        release.run(
            f"kubectl rollout restart deploy/haltgate-controller; kubectl rollout status deploy/haltgate-controller --timeout {TIMEOUT}s"
        )
        assert "Hello." not in send()


def test_subchart_uses_secrets_of_the_same_release(release):
    parent = release.directory / "parent"
    shutil.copytree(CHART, parent / "charts/haltgate")
    (parent / "templates").mkdir()
    sources = {"extraEnvFrom": [{"secretRef": {"name": "{{ .Release.Name }}-keys"}}], "configSecrets": ["haltgate-keys"]}
    url = "http://127.0.0.1:1"
    upstreams = upstream_settings("openai", url=url, api_key_env="KEY") + upstream_settings("anthropic", url=url, api_key_file="KEY")
    values = {"enabled": True, **sources, "config": NODE_CONFIG, "proxy": {"enabled": True, **sources, "config": upstreams}}
    # Unlike "*", this range includes release candidates.
    dependency = {"name": "haltgate", "version": ">=0.0.0-0", "condition": "haltgate.enabled"}
    for name, content in {
        "Chart.yaml": {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]},
        "values.yaml": {"haltgate": values},
        "templates/keys.yaml": {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "haltgate-keys"},
            "stringData": {"KEY": "sk-provider"},
        },
    }.items():
        (parent / name).write_text(json.dumps(content))

    release.run(f"helm install haltgate ./parent --wait --timeout {TIMEOUT}s; helm test haltgate")
    # The proxy tries its upstream only after the cluster has allowed the call.
    assert "upstream_unavailable" in model_client(release, release.issue_key())()

    # Now that the Secret exists, the hook checks the files in it.
    misspelled = {"haltgate": {"config": NODE_CONFIG.replace("KEY", "KYE")}}
    with pytest.raises(AssertionError, match="KYE"):
        release.run("helm upgrade haltgate ./parent -f -", json.dumps(misspelled))
