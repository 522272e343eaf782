"""Runs the cases that the proxy also runs. `tests/data/model-calls/README.md` describes them."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import pytest
from support import aws_event_stream
from support.paths import ROOT

from haltgate._models import providers
from haltgate._models.request import ModelRequest
from haltgate._models.response import ResponseMeter
from haltgate._outcome import nanos

CASES = json.loads((ROOT / "tests/data/model-calls/cases.json").read_text())


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
def test_hold_and_usage_are_those_of_the_proxy(case: dict[str, Any]) -> None:
    url = urlsplit(f"https://{case['url']}")
    provider = providers.provider_at(url.netloc)
    route = provider and providers.route(provider, "POST", url.path)
    assert route
    request = ModelRequest(route, dump(case["request"]), url.query)
    request.read_cloud_options(url.path, lambda _: "")
    assert request.other_models == case["expected"].get("other_models", [])
    assert sorted(request.warnings) == case["expected"].get("warnings", [])
    assert {
        "model": request.model,
        "provider": request.price_provider,
        "input_tokens": request.input_tokens,
        "max_output_tokens": request.max_output_tokens,
        "candidates": request.candidates,
        "max_input_tokens": request.max_input_tokens,
        "context_reads": request.context_reads,
        "hosted_tools": request.hosted_tools,
        "usage_details": request.usage_details,
        "fee_nanos": request.fee_nanos,
    } == case["expected"]["hold"]

    limit = request.max_output_tokens
    meter = ResponseMeter(request, 16_384 if limit is None else limit)
    if "events" in case:
        for byte in b"".join(encode(request, case["events"])):
            list(meter.read_chunk(bytes([byte])))
        meter.read_end()
    else:
        meter.read_body(dump(case["response"]))
    usage = meter.usage()
    assert {
        "model": usage.model,
        "tokens_in": usage.input_tokens,
        "tokens_cached": usage.cache_read_tokens,
        "tokens_cache_write": usage.cache_write_tokens,
        "tokens_out": usage.output_tokens,
        "usage_details": usage.details,
        "price_context": usage.price_context,
        "stated_cost_nanos": nanos(usage.cost),
        "fee_nanos": nanos(usage.fee) or 0,
        "usage_estimated": usage.estimated,
    } == case["expected"]["usage"]


def encode(request: ModelRequest, events: list[Any]) -> Iterator[bytes]:
    for event in events:
        if request.family != "bedrock":
            yield b"data: %s\n\n" % (event.encode() if isinstance(event, str) else dump(event))
            continue
        if request.api == "messages":
            event = {"chunk": {"bytes": base64.b64encode(dump(event)).decode()}}
        ((name, data),) = event.items()
        yield aws_event_stream.encode({":event-type": name, ":message-type": "event"}, dump(data))


def dump(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()
