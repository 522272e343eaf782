"""Tests that `init` meters the providers' real SDKs, against a private node."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import groq
import httpx
import openai
import pytest
from support.model_server import ModelServer
from test_wrapped_clients import FORMS, PLAIN, TEXT, both_modes, new_client, run

import haltgate

pytestmark = pytest.mark.suite("python", environment="providers")


@pytest.fixture
def server() -> Iterator[ModelServer]:
    with ModelServer(TEXT) as server:
        yield server
    haltgate.shutdown()


@both_modes
def test_each_request_counts_once_against_its_run(server: ModelServer, is_async: bool) -> None:
    # These clients exist before `init`.
    clients = {form: new_client(form, server.url, is_async) for form in FORMS}
    haltgate.init(budget_usd=100)
    for form, client in clients.items():
        with haltgate.run() as session:
            run(form, client, is_async)
            run(form, session.wrap(new_client(form, server.url, is_async)), is_async)
        assert session.state().calls == 2, form
    assert haltgate.current_session().state().calls == 0


@both_modes
@pytest.mark.parametrize("form", PLAIN)
def test_denied_request_is_not_sent(server: ModelServer, form: str, is_async: bool) -> None:
    haltgate.init(allowed_models=["other"])
    with pytest.raises(haltgate.Denied, match="model_not_allowed"):
        run(form, new_client(form, server.url, is_async), is_async)
    assert not server.requests
    haltgate.init(allowed_models=["other"], meter_models=False)
    run(form, new_client(form, server.url, is_async), is_async)


@pytest.mark.usefixtures("server")
def test_unknown_path_on_a_shared_host_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    haltgate.init()
    hosts = "warns.cloud.databricks.com", "bedrock-agent-runtime.warns.amazonaws.com"
    urls = [f"https://{host}/serving-endpoints/x/invocations" for host in hosts]
    with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200))) as http:
        with haltgate.current_session().model_call("gpt-4o", input_tokens=1, max_output_tokens=1):
            http.post(urls[0])
        http.post("https://api.openai.com/v1/traces/ingest")
        http.post("https://app.example.com/v1/agent", json={"model": "m"})
        assert "NOT metered" not in caplog.text
        assert all(http.post(url).is_success for url in 2 * urls)
    assert [caplog.text.count(f"{host} was NOT metered") for host in hosts] == [1, 1]
    assert haltgate.current_session().state().calls == 1


@pytest.mark.usefixtures("server")
def test_unknown_server_causes_a_warning_only_for_model_paths(
    caplog: pytest.LogCaptureFixture,
) -> None:
    haltgate.init(providers={"https://exempt.example.com/v1/batches": None})
    warns = {
        "/v1/batches": True,
        "/claude/v1/messages/batches?beta=true": True,
        "/v1/batch/jobs": True,
        "/openai/fine_tuning/jobs": True,
        "/v1/threads/thread_1/runs": True,
        "/v2/rerank": True,
        "/v1beta/models/gemini-2.5-flash:batchGenerateContent": True,
        "/v1/batches/batch_1/cancel": False,
        "/v1/orders/batches": False,
        "/threads/1/runs": False,
    }
    with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200))) as http:
        http.post("https://exempt.example.com/v1/batches?beta=true")
        assert "NOT metered" not in caplog.text
        # The warning is logged once per server, so each path has its own port.
        for port, path in enumerate(warns, 8000):
            assert http.post(f"https://llm.example.com:{port}{path}").is_success
            assert (f":{port} was NOT metered" in caplog.text) == warns[path], path


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_openai_client_can_stop_a_job_but_not_start_one(server: ModelServer) -> None:
    haltgate.init()
    jobs = openai.OpenAI(api_key="k", base_url=f"{server.url}/v1").fine_tuning.jobs
    with pytest.raises(haltgate.Denied, match="not_metered"):
        jobs.create(model="gpt-4o", training_file="file-1")
    for stop in jobs.pause, jobs.cancel:
        with suppress(openai.NotFoundError):
            stop("job-1")
    assert len(server.other_requests) == 2


def test_packages_that_are_imported_later_are_metered(server: ModelServer) -> None:
    code = f"""
import sys, haltgate
haltgate.init()
assert not {{"openai", "anthropic", "google.genai"}} & sys.modules.keys()
import anthropic, openai
from google import genai
request = {{"model": "m", "messages": [{{"role": "user", "content": "Hi"}}], "max_tokens": 100}}
openai.OpenAI(api_key="k", base_url="{server.url}/v1").chat.completions.create(**request)
anthropic.Anthropic(api_key="k", base_url="{server.url}").messages.create(**request)
with genai.Client(api_key="k", http_options={{"base_url": "{server.url}"}}) as client:
    client.models.generate_content(model="m", contents="Hi")
print(haltgate.current_session().state().calls)
"""
    assert subprocess.check_output([sys.executable, "-c", code]) == b"3\n"


def test_sdk_of_an_unknown_provider_raises_the_denial(server: ModelServer, tmp_path: Path) -> None:
    # Most providers' SDKs come from the same generator, so a renamed one stands for a new one.
    shutil.copytree(Path(groq.__file__).parent, tmp_path / "newcomer")
    code = f"""
import haltgate
haltgate.init(allowed_models=["other"])
import newcomer
client = newcomer.Client(api_key="k", base_url="{server.url}")
try:
    client.chat.completions.create(model="m", messages=[])
except haltgate.Denied as denied:
    print(denied.reason)
"""
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path)
    assert (output, server.requests) == (b"escalation:model_not_allowed\n", [])
