"""Tests that `haltgate proxy` meters or refuses each request, and charges what the provider bills.

The upstreams have the providers' real hosts, which the model server answers as the HTTPS proxy.
"""

from __future__ import annotations

import gzip
import io
import json
import threading
import wave
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from typing import Any
from urllib.parse import urlsplit

import pytest
from support.cluster import DevNode
from support.model_server import Bill, ModelServer, Reply
from support.polling import until
from support.proxy_process import (
    Agent,
    ProxyProcess,
    headers,
    issue_certificate,
    model_request,
    read_bytes,
    read_rest,
    upstream_settings,
)

each_mode = pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])

OPENAI = "https://api.openai.com/v1"
URLS = {
    "openai": OPENAI,
    "anthropic": "https://api.anthropic.com",
    "gemini": "https://generativelanguage.googleapis.com",
    "azure": "https://example.openai.azure.com",
    "vertex": "https://aiplatform.googleapis.com",
    "bedrock": "https://bedrock-runtime.us-east-1.amazonaws.com",
    "chatgpt": "https://chatgpt.com/backend-api/codex",
    "deepseek": "https://api.deepseek.com",
    "mistral": "https://api.mistral.ai/v1",
    "openrouter": "https://openrouter.ai/api/v1",
    "fast": "https://api.groq.com/openai/v1",
}
VERTEX_MODELS = "/vertex/v1/projects/p/locations/global/publishers/google/models"
MESSAGES = [{"role": "user", "content": "Hello."}]
CONTENT = {"parts": [{"text": "Hello."}]}
REQUEST_BYTES_MAX = 1_000_000


def search_request(api: str) -> tuple[str, dict[str, Any]]:
    if api == "responses":
        path, body = model_request(api, limit=15_000, model="gpt-4o")
        return path, {**body, "tools": [{"type": "web_search"}]}
    path, body = model_request(api, limit=15_000, model="claude-sonnet-4-6")
    return path, {**body, "tools": [{"type": "web_search_20250305", "name": "web_search"}]}


@pytest.mark.parametrize(
    ("api", "prices", "budget"), [("messages", ("3", "15"), 40), ("responses", ("2.50", "10"), 5)]
)
def test_parallel_searches_are_limited_to_a_strict_budget(
    agent: Agent, server: ModelServer, api: str, prices: tuple[str, str], budget: int
) -> None:
    agent.node.set_budget(agent.scope, str(budget), "--strict")
    gate = threading.Event()
    # These are the counts of a recorded response of Claude.
    counts = {"web_searches": 10, "tokens_per_search": 40_000, "output_tokens": 792}
    server.script = Reply("Found it.", gate=gate, **counts)
    with ThreadPoolExecutor() as pool:
        calls = [pool.submit(agent.proxy.send, agent.key, *search_request(api)) for _ in range(3)]
        until(lambda: sum(call.done() for call in calls) + agent.proxy.metric("open_requests") >= 3)
        until(lambda: server.bill.requests or all(call.done() for call in calls))
        gate.set()
    statuses = {call.result()[0] for call in calls}
    assert 200 in statuses
    assert statuses <= {200, 402}
    assert all(request.max_searches for request in server.requests[-server.bill.requests :])
    assert agent.settled_spend() == server.bill.cost(*prices) <= budget


@pytest.mark.parametrize("api", ["messages", "responses"])
def test_search_is_limited_only_by_a_strict_budget(
    agent: Agent, server: ModelServer, api: str
) -> None:
    agent.node.set_budget(agent.scope, "1000")
    path, body = search_request(api)
    with agent.proxy.open(agent.key, path, body) as response:
        assert (response.status, response.headers["x-haltgate-hold"]) == (200, "expected")
    assert server.requests[-1].body == body
    agent.node.set_budget(agent.scope, "1000", "--strict")
    with agent.proxy.open(agent.key, path, body) as response:
        assert (response.status, response.headers["x-haltgate-hold"]) == (200, "maximum")
    assert server.requests[-1].max_searches


@each_mode
def test_stated_cost_is_charged(agent: Agent, server: ModelServer, stream: bool) -> None:
    agent.node.set_budget(agent.scope, "0.02")
    server.script = Reply("Hello.", input_tokens=100, output_tokens=10, stated_prices=("90", "200"))
    body = model_request("chat", stream, model="openai/gpt-4o-mini")[1]
    path = "/openrouter/v1/chat/completions"
    assert [agent.proxy.send(agent.key, path, body)[0] for _ in range(3)] == [200, 200, 402]
    assert agent.balance() == (Decimal("0.022"), 0)


@each_mode
@pytest.mark.parametrize(("status", "is_charged"), [(504, True), (408, True), (503, False)])
def test_gateway_timeout_is_charged(
    agent: Agent, server: ModelServer, stream: bool, status: int, is_charged: bool
) -> None:
    server.script = Reply("It failed.", status=status)
    with agent.open("chat", stream) as response:
        assert (response.status, "x-haltgate-hold" in response.headers) == (status, is_charged)
        assert "It failed." in read_rest(response)
    spent, held = agent.balance()
    assert (spent > 0, held) == (is_charged, 0)
    # The whole output limit would cost 0.01 US dollars.
    assert spent < Decimal("0.01")


def test_paid_options_of_bedrock_are_charged_or_cause_a_warning(
    agent: Agent, server: ModelServer
) -> None:
    messages = [{"role": "user", "content": CONTENT["parts"]}]
    body = json.dumps({"messages": messages, "performanceConfig": {"latency": "optimized"}})
    fields = {
        **headers(agent.key),
        "X-Amzn-Bedrock-GuardrailIdentifier": "g",
        "X-Amzn-Bedrock-Service-Tier": "priority",
    }
    path = "/bedrock/model/amazon.nova-pro-v1:0/converse"
    with agent.proxy.request("POST", path, body.encode(), fields) as response:
        assert response.status == 200
    assert server.requests[-1].headers["x-amzn-bedrock-service-tier"] == "priority"
    # The two options cost 1.25 and 1.75 times as much, which is rounded up to 2.19.
    assert agent.balance() == (server.bill.cost("0.8", "3.2") * Decimal("2.19"), 0)
    until(lambda: "Bedrock's guardrails" in agent.proxy.log.read_text())


def test_priority_header_of_vertex_is_forwarded_and_charged_as_an_estimate(
    agent: Agent, server: ModelServer
) -> None:
    name, body = "x-vertex-ai-llm-shared-request-type", model_request("gemini")[1]
    path = f"{VERTEX_MODELS}/gemini-2.5-pro:generateContent"
    fields = {**headers(agent.key), name: "priority"}
    with agent.proxy.request("POST", path, json.dumps(body).encode(), fields) as response:
        assert response.status == 200, read_rest(response)
    assert server.requests[-1].headers[name] == "priority"
    spent = agent.settled_spend()
    assert spent == 2 * server.bill.cost("1.25", "10")
    (row,) = agent.node.cli("usage", f"--where=agent={agent.scope.rpartition('/')[2]}")
    assert Decimal(row["estimated"]) == spent


@pytest.mark.parametrize(
    ("path", "served", "prices"),
    [
        ("/azure/openai/deployments/gpt-4o-mini/chat/completions", "gpt-4o", ("2.50", "10")),
        ("/azure/openai/deployments/chat/chat/completions", "gpt-4o", ("2.50", "10")),
        # The profile may be a regional one, which costs 10% more.
        ("/bedrock/model/k3x9profile/invoke", "claude-sonnet-4-5-20250929", ("3.3", "16.5")),
    ],
)
def test_chosen_name_is_held_at_the_price_of_the_model_that_answered(
    agent: Agent, server: ModelServer, path: str, served: str, prices: tuple[str, str]
) -> None:
    body = {"messages": MESSAGES, "max_tokens": 4000, "anthropic_version": "bedrock-2023-05-31"}
    server.script = Reply("Hello.", model=served)
    status, text = agent.proxy.send(agent.key, path, body)
    assert status == 200, text
    gate = threading.Event()
    server.script = Reply("Hello.", model=served, gate=gate)
    with ThreadPoolExecutor() as pool:
        second = pool.submit(agent.proxy.send, agent.key, path, body)
        until(lambda: agent.balance()[1])
        held = agent.balance()[1]
        gate.set()
    assert second.result()[0] == 200
    assert 1 <= held / (Decimal(prices[1]) * 4000 / 10**6) < Decimal("1.2")
    assert agent.settled_spend() == server.bill.cost(*prices)


def test_budget_for_a_dated_model_denies_requests_for_its_alias(
    agent: Agent, server: ModelServer
) -> None:
    dated, name = "gpt-4o-2024-11-20", agent.scope.rpartition("/")[2]
    filters = f"--where=model={dated}", f"--where=agent={name}"
    agent.node.cli("budget", "set", f"org/acme/budget/dated-{name}", "0.03", *filters)
    agent.node.put_guard('allowed_models = ["gpt-4o"]', agent.scope)
    server.script = Reply("Hello.", model=dated, input_tokens=10, output_tokens=1000)
    statuses = [agent.send("chat")[0] for _ in range(8)]
    assert (statuses[:3], statuses[-1]) == ([200] * 3, 402)
    spent = agent.node.cli("budget", "show", f"org/acme/budget/dated-{name}")["spent"]
    assert 0 < Decimal(spent) <= Decimal("0.03")


@pytest.mark.parametrize(
    ("model", "body", "cost"),
    [
        ("amazon.titan-embed-text-v2%3A0", {"inputText": "Hello."}, "0.00002"),
        ("cohere.embed-v4%3A0", {"texts": ["Hello."], "input_type": "search_query"}, "0.00012"),
    ],
)
def test_embeddings_of_bedrock_are_charged(
    agent: Agent, server: ModelServer, model: str, body: Any, cost: str
) -> None:
    server.script = Reply(input_tokens=1000, headers={"x-amzn-bedrock-input-token-count": "1000"})
    status, text = agent.proxy.send(agent.key, f"/bedrock/model/{model}/invoke", body)
    assert status == 200, text
    assert server.requests[-1].body == body
    assert agent.balance() == (Decimal(cost), 0)


def test_limit_per_call_warns_if_searches_exceed_it(agent: Agent, server: ModelServer) -> None:
    agent.node.put_guard("max_call_usd = 0.7", agent.scope)
    server.script = Reply("Found it.", web_searches=2, tokens_per_search=40_000)
    assert agent.proxy.send(agent.key, *search_request("messages"))[0] == 200
    assert agent.settled_spend() <= Decimal("0.7")
    assert "max_call_usd:" not in agent.proxy.log.read_text()
    server.script = Reply("Found it.", web_searches=1, tokens_per_search=300_000)
    assert agent.proxy.send(agent.key, *search_request("messages"))[0] == 200
    until(lambda: "max_call_usd:" in agent.proxy.log.read_text())


def test_worst_case_of_grok_has_the_output_price_of_a_guard(
    agent: Agent, server: ModelServer
) -> None:
    agent.node.set_budget(agent.scope, "1000", "--strict")
    price = "price = { input_usd = 0.1, output_usd = 20 }"
    agent.node.put_guard(f'[[prices.model_prices]]\nmodel = "*grok*"\n{price}', agent.scope)
    gate = threading.Event()
    server.script = Reply("Hello there.", gate=gate)
    body = model_request("chat", True, limit=100, model="x-ai/grok-code-fast-1")[1]
    with agent.proxy.open(agent.key, "/openrouter/v1/chat/completions", body) as response:
        held = agent.balance()[1]
        gate.set()
        read_rest(response)
    # Reasoning can fill the context window, which has at least 250,000 tokens.
    assert held > 5


@pytest.mark.parametrize(("field", "prefix"), [("preset", ""), ("model", "openai/gpt-4o@preset/")])
def test_preset_must_be_allowed(agent: Agent, server: ModelServer, field: str, prefix: str) -> None:
    agent.node.set_budget(agent.scope, "1")
    agent.node.put_guard('allowed_models = ["openai/gpt-4o*", "@preset/reviewed"]', agent.scope)
    for preset, expected in [("other", 402), ("reviewed", 200)]:
        body = {**model_request("chat", model="openai/gpt-4o")[1], field: prefix + preset}
        status, text = agent.proxy.send(agent.key, "/openrouter/v1/chat/completions", body)
        assert status == expected, text
    assert (server.bill.requests, agent.balance()[1]) == (1, 0)


def test_second_model_of_a_router_must_be_allowed(agent: Agent, server: ModelServer) -> None:
    agent.node.set_budget(agent.scope, "0.02")
    agent.node.put_guard('allowed_models = ["openai/gpt-4o*"]', agent.scope)
    for model, expected in [("openai/gpt-5-pro", 402), ("openai/gpt-4o", 200)]:
        body = model_request("chat", model="openai/gpt-4o-mini")[1]
        body["tools"] = [{"type": "openrouter:advisor", "parameters": {"model": model}}]
        status, text = agent.proxy.send(agent.key, "/openrouter/v1/chat/completions", body)
        assert status == expected, text
    assert (server.bill.requests, agent.balance()[1]) == (1, 0)


@pytest.mark.parametrize(
    ("upstream", "cost"), [("openrouter", -1), ("openrouter", "free"), ("openai", 0)]
)
def test_invalid_or_unexpected_stated_cost_is_ignored(
    agent: Agent, server: ModelServer, upstream: str, cost: object
) -> None:
    server.script = Reply("Hello.", extra_usage={"cost": cost})
    body = model_request("chat", model="openai/gpt-4o-mini")[1]
    assert agent.proxy.send(agent.key, f"/{upstream}/v1/chat/completions", body)[0] == 200
    assert agent.balance() == (server.bill.cost("0.15", "0.60"), 0)


@each_mode
@pytest.mark.parametrize(
    ("path", "model"),
    [
        ("/mistral/v1/chat/completions", "mistral-large-latest"),
        ("/deepseek/chat/completions", "deepseek-chat"),
        ("/openai/v1/chat/completions", "gpt-4-turbo"),
        ("/openai/v1/chat/completions", "gpt-4"),
        ("/mapped/openai/deployments/mine/chat/completions?api-version=2024-02-01", "gpt-4o"),
    ],
)
def test_added_output_limit_is_one_that_the_provider_honors(
    agent: Agent, server: ModelServer, path: str, model: str, stream: bool
) -> None:
    agent.node.set_budget(agent.scope, "100", "--strict")
    server.script = Reply("Hello.", output_tokens=1_000_000)
    body = {"model": model, "messages": MESSAGES, "stream": stream}
    response = agent.proxy.open(agent.key, path, body)
    assert response.status == 200, read_rest(response)
    read_rest(response)
    assert 1000 < server.bill.output_tokens <= int(response.headers["x-haltgate-max-output-tokens"])
    assert server.bill.requests == 1


def test_limit_of_the_client_is_not_retried(agent: Agent, server: ModelServer) -> None:
    before = len(server.requests)
    status, text = agent.send("chat", model="gpt-4-turbo", limit=5000)
    assert (status, "max_tokens is too large: 5000" in text) == (400, True), text
    assert len(server.requests) == before + 1
    assert agent.settled_spend() == 0


def test_chatgpt_backend_gets_no_output_limit(agent: Agent, server: ModelServer) -> None:
    body = {"model": "gpt-5", "input": "Hello.", "stream": True}
    status, text = agent.proxy.send(agent.key, "/chatgpt/responses", body)
    assert status == 200, text
    assert server.requests[-1].body == body
    assert agent.settled_spend() > 0


def test_provider_is_recognized_by_its_host_or_the_name_of_the_upstream(
    agent: Agent, server: ModelServer
) -> None:
    def cost(upstream: str) -> Decimal:
        before = agent.balance()[0]
        body = model_request("chat", model="openai/gpt-oss-120b")[1]
        assert agent.proxy.send(agent.key, f"/{upstream}/v1/chat/completions", body)[0] == 200
        return agent.balance()[0] - before

    server.script = Reply("Hello.", input_tokens=1000, output_tokens=1000)
    assert cost("fast") == cost("groq") == cost("explicit") != cost("openai")


@pytest.mark.parametrize(
    ("path", "body", "prices"),
    [
        ("/openai/v1/completions", {"model": "gpt-3.5-turbo-instruct", "prompt": "Hi."}, "1.5 2"),
        (
            "/openai/v1/completions",
            {"model": "gpt-3.5-turbo-instruct", "prompt": "Hi.", "stream": True},
            "1.5 2",
        ),
        ("/openai/v1/responses/compact", {"model": "gpt-4o", "input": MESSAGES}, "2.50 10"),
        ("/openai/v1/images/generations", {"model": "gpt-image-1", "prompt": "A cat."}, "5 40"),
        ("/gemini/v1beta/models/gemini-embedding-001:embedContent", {"content": CONTENT}, "0.15 0"),
        (
            "/gemini/v1beta/models/gemini-embedding-001:batchEmbedContents",
            {"requests": [{"model": "models/gemini-embedding-001", "content": CONTENT}] * 2},
            "0.15 0",
        ),
        (
            f"{VERTEX_MODELS}/gemini-embedding-001:predict",
            {"instances": [{"content": "Hello."}] * 2},
            "0.15 0",
        ),
    ],
)
def test_other_endpoint_is_charged_what_is_billed(
    agent: Agent, server: ModelServer, path: str, body: Any, prices: str
) -> None:
    status, text = agent.proxy.send(agent.key, path, body)
    assert status == 200, text
    assert agent.balance() == (server.bill.cost(*prices.split()), 0)
    agent.node.set_budget(agent.scope, f"{agent.balance()[0]:f}")
    assert agent.proxy.send(agent.key, path, body)[0] == 402
    assert server.bill.requests == 1


def test_image_without_usage_is_charged_at_least_its_list_price(
    agent: Agent, server: ModelServer
) -> None:
    body = {"model": "dall-e-3", "prompt": "A cat.", "quality": "hd", "size": "1792x1024"}
    assert agent.proxy.send(agent.key, "/openai/v1/images/generations", body)[0] == 200
    assert Decimal("0.12") <= agent.settled_spend() <= Decimal("0.36")


def test_speech_is_charged_by_character(agent: Agent, server: ModelServer) -> None:
    body = {"model": "tts-1", "input": "é" * 1000, "voice": "alloy"}
    response = agent.proxy.open(agent.key, "/openai/v1/audio/speech", body)
    assert read_bytes(response) == b"ID3\xffHello."
    assert response.headers["content-type"] == "audio/mpeg"
    assert agent.settled_spend() == Decimal("0.015")


@pytest.mark.parametrize(
    ("model", "cost"), [("whisper-1", "0.003"), ("gpt-4o-transcribe", "0.004")]
)
def test_transcription_is_charged_by_second_or_by_token(
    agent: Agent, server: ModelServer, model: str, cost: str
) -> None:
    server.script = Reply("Hello.", input_tokens=500, output_tokens=100)
    file, seconds, rate = io.BytesIO(), 30, 8000
    with wave.open(file, "wb") as audio:
        audio.setparams((1, 1, rate, 0, "NONE", ""))
        audio.writeframes(bytes(seconds * rate))
    field = b"--boundary\r\nContent-Disposition: form-data; name=%s\r\n\r\n%s\r\n"
    form = field % (b'"model"', model.encode())
    form += field % (b'"file"; filename="a.wav"', file.getvalue()) + b"--boundary--\r\n"
    fields = {**headers(agent.key), "content-type": "multipart/form-data; boundary=boundary"}
    response = agent.proxy.request("POST", "/openai/v1/audio/transcriptions", form, fields)
    assert json.loads(read_rest(response)).get("text") == "Hello."
    assert server.requests[-1].data == form
    assert agent.balance() == (Decimal(cost), 0)


def test_fixed_price_allows_a_path_within_the_budget(agent: Agent, server: ModelServer) -> None:
    agent.node.set_budget(agent.scope, "1.20")
    before, body = len(server.other_requests), {"input_file_id": "file-1"}
    statuses = [agent.proxy.send(agent.key, "/fixed/v1/batches", body)[0] for _ in range(3)]
    assert statuses == [200, 200, 402]
    assert [request.body for request in server.other_requests[before:]] == [body, body]
    assert agent.balance() == (1, 0)
    assert agent.proxy.send(agent.key, "/fixed/v1/fine_tuning/jobs", body)[0] == 404


def test_fixed_price_applies_only_to_requests_that_cannot_be_metered(
    agent: Agent, server: ModelServer
) -> None:
    path, body = "/fixed/v1/responses", model_request("responses")[1]
    assert agent.proxy.send(agent.key, path, body)[0] == 200
    metered = server.bill.cost("2.50", "10")
    assert agent.balance() == (metered, 0)
    unmetered = {**body, "tools": [{"type": "image_generation"}]}
    assert agent.proxy.send(agent.key, path, unmetered)[0] == 200
    assert agent.balance() == (metered + Decimal("0.25"), 0)
    server.script = Reply("Overloaded.", status=503)
    assert agent.proxy.send(agent.key, path, unmetered)[0] == 503
    assert agent.settled_spend() == metered + Decimal("0.25")


@pytest.mark.parametrize(
    "path",
    [
        "/openai/v1/moderations",
        "/fixed/v1/files",
        "/anthropic/v1/messages/count_tokens",
        f"{VERTEX_MODELS}/gemini-3.5-flash:countTokens",
        "/bedrock/model/amazon.nova-pro-v1%3A0/count-tokens",
    ],
)
def test_free_path_needs_no_budget_but_is_refused_during_a_halt(
    agent: Agent, server: ModelServer, path: str
) -> None:
    agent.node.set_budget(agent.scope, "0.000001")
    assert agent.send("chat")[0] == 402
    before, body = len(server.other_requests), b'{ "input": "Hello." }'
    status, text = agent.proxy.send(agent.key, path, body)
    assert status == 200, text
    agent.node.cli("kill", "engage", agent.scope, "--reason", "test")
    assert agent.proxy.send(agent.key, path, body)[0] == 402
    (forwarded,) = server.other_requests[before:]
    assert (forwarded.path, forwarded.data) == ("/" + path.split("/", 2)[2], body)
    assert agent.balance() == (0, 0)


# Each format has its own fields at the top level and within `error`.
OPENAI_ERROR = {"error"}, {"message", "type", "param", "code"}
ANTHROPIC_ERROR = {"type", "error"}, {"message", "type"}
GEMINI_ERROR = {"error"}, {"message", "code", "status"}
BEDROCK_ERROR = {"message"}, set()


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/openai/v1/batches", OPENAI_ERROR),
        ("/openai/v1/realtime/client_secrets", OPENAI_ERROR),
        ("/openai/v1/threads/thread_1/runs", OPENAI_ERROR),
        ("/azure/openai/batches?api-version=2024-10-21", OPENAI_ERROR),
        ("/anthropic/v1/messages/batches", ANTHROPIC_ERROR),
        ("/gemini/v1beta/models/gemini-3.5-flash:batchGenerateContent", GEMINI_ERROR),
        (f"{VERTEX_MODELS}/veo-3.0-generate-001:predictLongRunning", GEMINI_ERROR),
        ("/bedrock/async-invoke", BEDROCK_ERROR),
        ("/bedrock/model/amazon.nova-pro-v1%3A0/invoke", BEDROCK_ERROR),
    ],
)
def test_request_that_cannot_be_metered_is_refused_with_a_hint(
    agent: Agent, server: ModelServer, path: str, fields: tuple[set[str], set[str]]
) -> None:
    before = len(server.requests + server.other_requests)
    status, text = agent.proxy.send(agent.key, path, {"messages": MESSAGES})
    body = json.loads(text)
    assert status in (400, 404), text
    assert fields[0] <= body.keys() and fields[1] <= body.get("error", {}).keys()
    assert "fixed_prices" in body.get("error", body)["message"]
    assert len(server.requests + server.other_requests) == before
    assert agent.balance() == (0, 0)


@pytest.mark.parametrize(
    "path", ["/anthropic/api/oauth/profile", "/openai/v1/organization/admin_api_keys"]
)
def test_managed_key_is_not_sent_to_a_path_outside_the_model_api(
    agent: Agent, server: ModelServer, path: str
) -> None:
    before = len(server.other_requests)
    assert agent.proxy.send(agent.key, path)[0] in (403, 404)
    assert len(server.other_requests) == before


def test_stored_objects_are_closed_under_a_shared_key_until_they_are_allowed(
    agent: Agent, server: ModelServer
) -> None:
    node, own = agent.node, {"provider": "openai", "url": server.openai_url, "api_key_env": "OWN"}
    shared = {**own, "api_key_env": "PROVIDER_KEY"}
    settings = 'organizations = ["acme", "globex"]'
    settings += upstream_settings("closed", **shared)
    settings += upstream_settings("alias", **shared, organizations=["acme"])
    settings += upstream_settings("open", **shared, allow_stored_objects=True)
    settings += upstream_settings("own", **own, organizations=["acme"])
    certificate = issue_certificate(node, "cluster/proxy/shared")
    with ProxyProcess(node.url, node.ca, "", settings, OWN="sk-acme-only", **certificate) as proxy:
        before = len(server.other_requests)
        for path, body in [
            ("/closed/v1/files", None),
            ("/closed/v1/files", {}),
            ("/closed/v1/responses/resp_1", None),
            ("/alias/v1/files", None),
            ("/own/v1/files", None),
        ]:
            status, text = proxy.send(agent.key, path, body)
            assert (status, "allow_stored_objects" in text) == (403, True), text
        deletion = proxy.request("DELETE", "/own/v1/vector_stores/vs_1", None, headers(agent.key))
        assert (deletion.status, "allow_stored_objects" in read_rest(deletion)) == (403, True)
        request = model_request("responses")[1]
        status, text = proxy.send(agent.key, "/own/v1/responses", {**request, "background": True})
        assert (status, "allow_stored_objects" in text) == (400, True), text
        assert len(server.other_requests) == before
        for path in "/closed/v1/models", "/open/v1/files", "/own/v1/models":
            status, text = proxy.send(agent.key, path)
            assert status == 200, f"{path}: {text}"
        # A model call's references are checked only if several organizations share the key.
        request["previous_response_id"] = "resp_1"
        for name, expected in ("own", 200), ("alias", 403):
            assert proxy.send(agent.key, f"/{name}/v1/responses", request)[0] == expected


def zstd(data: bytes, runs: int = 0) -> bytes:
    """Returns a frame with `runs` blocks that each expand to 128 KiB of spaces, and then `data`."""
    magic_and_window = bytes.fromhex("28b52ffd0038")
    run = (131_072 << 3 | 0b010).to_bytes(3, "little") + b" "
    return magic_and_window + run * runs + (len(data) << 3 | 0b001).to_bytes(3, "little") + data


COMPRESSORS = {"gzip": gzip.compress, "deflate": zlib.compress, "zstd": zstd}


def send_encoded(agent: Agent, encoding: str, data: bytes) -> int:
    fields = {**headers(agent.key), "content-encoding": encoding}
    response = agent.proxy.request("POST", "/openai/v1/chat/completions", data, fields)
    read_rest(response)
    return response.status


@pytest.mark.parametrize("encoding", COMPRESSORS)
def test_compressed_request_is_metered(agent: Agent, server: ModelServer, encoding: str) -> None:
    body = model_request("chat", prompt="Hello. " * 1000)[1]
    assert send_encoded(agent, encoding, COMPRESSORS[encoding](json.dumps(body).encode())) == 200
    assert server.requests[-1].body == body
    assert agent.balance() == (server.bill.cost("2.50", "10"), 0)


def test_bad_compressed_request_is_refused(agent: Agent, server: ModelServer) -> None:
    before, data = len(server.requests), json.dumps(model_request("chat")[1]).encode()
    padded = b" " * (20 * REQUEST_BYTES_MAX) + data
    assert {
        "gzip bomb": send_encoded(agent, "gzip", gzip.compress(padded)),
        "deflate bomb": send_encoded(agent, "deflate", zlib.compress(padded)),
        "zstd bomb of 25 GiB": send_encoded(agent, "zstd", zstd(data, runs=200_000)),
        "truncated": send_encoded(agent, "gzip", gzip.compress(data)[:-20]),
        "not compressed": send_encoded(agent, "zstd", data),
        "unknown": send_encoded(agent, "compress", data),
    } == {
        "gzip bomb": 413,
        "deflate bomb": 413,
        "zstd bomb of 25 GiB": 413,
        "truncated": 400,
        "not compressed": 400,
        "unknown": 415,
    }
    assert len(server.requests) == before
    assert agent.balance() == (0, 0)


@pytest.fixture
def agent(dev_node: DevNode, proxy: ProxyProcess) -> Agent:
    return Agent(dev_node, proxy)


@pytest.fixture
def server(running: ModelServer) -> ModelServer:
    running.script, running.bill = "Hello.", Bill()
    return running


@pytest.fixture(scope="module")
def running() -> Iterator[ModelServer]:
    with ModelServer(hosts=[urlsplit(url).netloc for url in URLS.values()]) as server:
        yield server


@pytest.fixture(scope="module")
def proxy(dev_node: DevNode, running: ModelServer) -> Iterator[ProxyProcess]:
    dev_node.set_budget("org/acme", "unlimited")
    dev_node.load_prices()
    upstreams = {
        **{name: {"url": url} for name, url in URLS.items()},
        "fixed": {
            "url": OPENAI,
            "fixed_prices": {"/v1/batches": 0.5, "/v1/responses": 0.25},
            "allow_stored_objects": True,
        },
        "mapped": {"url": URLS["azure"], "models": {"mine": "gpt-4o"}},
        "groq": {"url": f"{running.url}/openai/v1"},
        "explicit": {"url": running.openai_url, "provider": "groq"},
    }
    settings = f"max_request_bytes = {REQUEST_BYTES_MAX}"
    for name, options in upstreams.items():
        settings += upstream_settings(name, **options, ca=running.ca, api_key_env="PROVIDER_KEY")
    with ProxyProcess(dev_node.url, dev_node.ca, "", settings, HTTPS_PROXY=running.url) as proxy:
        yield proxy
