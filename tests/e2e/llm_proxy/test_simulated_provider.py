"""Tests `haltgate demo --provider` with OpenAI's own client."""

import re
import subprocess
from collections.abc import Iterator
from typing import Any

import openai
import pytest
from support.paths import BINARY

pytestmark = pytest.mark.suite("python", environment="providers")

REQUEST: Any = {"model": "gpt-4o", "messages": [{"role": "user", "content": "Hello"}]}


@pytest.fixture(scope="module")
def client() -> Iterator[openai.OpenAI]:
    command = [BINARY, "demo", "--provider", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as provider:
        try:
            assert provider.stdout
            (url,) = re.findall(r"http://\S+/v1", provider.stdout.readline())
            yield openai.OpenAI(base_url=url, api_key="simulated")
        finally:
            provider.kill()


def test_streaming_helper_assembles_the_answer(client: openai.OpenAI) -> None:
    with client.chat.completions.stream(**REQUEST) as stream:
        (choice,) = stream.get_final_completion().choices
    assert choice.message.content == "That did not work. Let me try again." * 32
    assert choice.finish_reason == "stop"


def test_output_limit_sets_finish_reason_to_length(client: openai.OpenAI) -> None:
    answer = client.chat.completions.create(**REQUEST, max_tokens=50)
    assert answer.usage.completion_tokens == 50
    assert answer.choices[0].finish_reason == "length"


def test_unsupported_endpoint_names_the_supported_one(client: openai.OpenAI) -> None:
    with pytest.raises(openai.NotFoundError, match="supports only POST /v1/chat/completions"):
        client.models.list()
