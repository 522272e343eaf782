"""Tests that `init` meters the providers' real SDKs, against a private node."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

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
