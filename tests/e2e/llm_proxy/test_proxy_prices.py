"""Compares what the proxy charges with the Python package `genai-prices`, on random usages."""

from __future__ import annotations

import json
import random
from decimal import Decimal
from urllib.request import Request, urlopen

import genai_prices
import pytest
from support.cluster import DevNode
from support.model_server import ModelServer, Reply
from support.proxy_process import MODELS, ProxyProcess, issue_key, model_request

pytestmark = pytest.mark.suite("proxy")

USAGES_PER_API = 250
OPENAI_MODELS = ["gpt-4o", "gpt-4o-mini", "gpt-5", "gpt-5.4", "o3"]
# The provider, the name of the response format in the package, and the models to try.
# The package and the crate are released separately, so their tables can differ for a model whose
# price has changed recently. Both have the same prices for these models.
APIS = {
    "chat": ("openai", "chat", OPENAI_MODELS),
    "responses": ("openai", "responses", OPENAI_MODELS),
    "messages": (
        "anthropic",
        "default",
        ["claude-sonnet-4-5", "claude-haiku-4-5", "claude-opus-5"],
    ),
    "gemini": ("google", "default", ["gemini-3.1-pro-preview", "gemini-3.5-flash"]),
}


def random_reply(rng: random.Random, api: str) -> Reply:
    # The larger sizes reach the prices for long prompts.
    input_tokens = rng.randint(1, rng.choice([1000, 150_000, 400_000]))
    output_tokens = rng.randint(1, 8000)
    reads = rng.choice([0, rng.randint(0, input_tokens)])
    writes = 0 if api == "gemini" else rng.choice([0, rng.randint(0, input_tokens - reads)])
    is_openai = APIS[api][0] == "openai"
    return Reply(
        "Hello.",
        input_tokens=input_tokens,
        output_tokens=output_tokens,
        reasoning_tokens=rng.randrange(output_tokens),
        cache_read_tokens=reads,
        cache_write_tokens=writes,
        cache_write_1h_tokens=rng.randint(0, writes) if api == "messages" else 0,
        service_tier=rng.choice(["default", "flex", "priority"]) if is_openai else "",
    )


@pytest.mark.parametrize("api", MODELS)
def test_cost_matches_the_python_package(dev_node: DevNode, api: str) -> None:
    dev_node.cli("budget", "set", "org/acme", "unlimited")
    key, rng, spent = issue_key(dev_node, api), random.Random(api), Decimal()
    provider, flavor, models = APIS[api]
    mismatches = []
    with ModelServer() as server, ProxyProcess(dev_node.url, dev_node.ca, server.url) as proxy:
        for _ in range(USAGES_PER_API):
            server.script = reply = random_reply(rng, api)
            model = rng.choice(models)
            request = model_request(api, rng.random() < 0.5, limit=8000, model=model)
            assert proxy.send(key, *request)[0] == 200
            total = Decimal(dev_node.cli("budget", "show", f"org/acme/agent/{api}")["spent"])
            charged, spent = total - spent, total

            # The package reads the usage from the provider's response by itself.
            path, body = model_request(api, limit=8000, model=model)
            direct = Request(f"{server.url}/{path.split('/', 2)[2]}", json.dumps(body).encode())
            with urlopen(direct) as response:
                usage = genai_prices.extract_usage(
                    json.load(response), provider_id=provider, api_flavor=flavor
                ).usage
            context = {"service_tier": reply.service_tier} if reply.service_tier else None
            price = genai_prices.calc_price(
                usage, model, provider_id=provider, price_context=context
            )
            if abs(charged - price.total_price) > Decimal("2e-9"):
                mismatches.append((model, charged, price.total_price, usage, reply.service_tier))
    assert not mismatches, f"{len(mismatches)} costs differ, for example {mismatches[:3]}"
