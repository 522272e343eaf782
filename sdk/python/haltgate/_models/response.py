"""Collects the usage of a response, and estimates what the provider has not reported.

This module performs no I/O. `crates/model-api/src/meter.rs` and the modules of the APIs next to it
are the reference.
"""

from __future__ import annotations

import base64
import math
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from time import monotonic
from typing import Any

from haltgate._models import constants, estimate
from haltgate._models.json_values import Json, at, dump, has, items, members, parse, repeated, text
from haltgate._models.request import ModelRequest, price_option
from haltgate._models.usage import Usage, _lost_output

_END_OF_EVENT = re.compile(rb"\r\n\r\n|\n\n|\r\r")
# A longer event is passed on without being read. The largest real ones contain images.
_MAX_EVENT_BYTES = 64 << 20
# A message in an event stream of AWS starts with two lengths and a checksum, and ends with another.
_AWS_PRELUDE_BYTES = 12
_AWS_CHECKSUM_BYTES = 4
_AWS_TYPE_HEADER = re.compile(rb"(?s):(event-type|exception-type|error-code)\x07(..)")
_VERTEX_TIERS = {
    **dict.fromkeys(("ON_DEMAND", "1"), "standard"),
    **dict.fromkeys(("ON_DEMAND_PRIORITY", "3"), "priority"),
    **dict.fromkeys(("ON_DEMAND_FLEX", "4"), "flex"),
}
_GEMINI_MODALITIES = {
    **dict.fromkeys(("AUDIO", "4"), "audio"),
    **dict.fromkeys(("IMAGE", "DOCUMENT", "2", "5"), "image"),
    **dict.fromkeys(("VIDEO", "3"), "video"),
}
# In seconds.
_INPUT_ASSUMED_READ_AFTER = 10


class ResponseMeter:
    """Reads a response to a request whose output limit is `limit`."""

    def __init__(self, request: ModelRequest, limit: int) -> None:
        self._request, self._start = request, monotonic()
        self._held_output = limit * request.candidates
        self._model, self._price_context = request.model, dict(request.price_context)
        self._may_reason = request.may_reason
        self._read: Callable[[Any], None] = getattr(self, f"_read_{request.api}")
        self._buffer = bytearray()
        self._reported: Usage | None = None
        # Whether `_reported` covers all output so far.
        self._is_report_current = False
        # The latest value of each of Anthropic's counters.
        self._counters: Json = {}
        self._stated_cost: Decimal | None = None
        self._tool_uses: Counter[str] = Counter()
        if request.api == "chat_completions" and "web_searches" in request.usage_details:
            self._tool_uses["web_searches"] = 1
        self._has_started_paid_tool = False
        self._output_tokens = self._output_bytes = 0
        self._finished_candidates: set[str] = set()
        # Whether the model has stopped generating.
        self._has_ended = False
        self._error: str | None = None
        self.is_stream = request.is_streamed
        self.is_complete = False
        """Whether the provider has ended the response, successfully or not."""

    def read_body(self, content: bytes) -> None:
        """Reads a whole response that is not streamed."""
        body = parse(content)
        # Without `alt=sse`, a stream of Gemini is one array.
        for chunk in repeated(body):
            self._read(chunk)
            if has(chunk, "error"):
                self._record_error(chunk)
        # A transcript can be plain text, and speech is binary.
        self._has_ended = body is not None or bool(self._request.unreported_usage)
        self.is_stream, self.is_complete = False, True

    def read_chunk(self, chunk: bytes) -> Iterator[bytes]:
        """Yields the events that `chunk` completes, except one that only the meter asked for."""
        start = max(0, len(self._buffer) - 3)
        self._buffer += chunk
        while length := self._event_length(start):
            yield from self._take(length)
            start = 0

    def read_end(self) -> list[bytes]:
        """Returns the rest of a stream that the provider has ended."""
        rest = self._take(len(self._buffer))
        self.is_complete = True
        return rest

    def usage(self) -> Usage:
        """Returns the reported usage, with an estimate for each part that is missing."""
        request, reported = self._request, self._reported
        units = "output_image_tokens", "output_audio_tokens"
        media_unit = next((unit for unit in units if unit in request.usage_details), None)
        fee = Decimal(request.fee_nanos).scaleb(-9)
        if usage := request.unreported_usage:
            if not reported and not self._has_ended:
                usage = replace(usage, output_tokens=self._held_output)
            if media_unit:
                usage = replace(usage, details={media_unit: usage.output_tokens})
            return replace(reported or usage, model=self._model, cost=self._stated_cost)
        reported = reported or Usage(0, 0)
        has_input, output = reported.input_tokens > 0, reported.output_tokens
        is_plausible = output > 0 or (has_input and not self._output_tokens)
        has_output = self._has_ended and self._is_report_current and is_plausible
        usage = reported if has_input else self._estimate_input()
        details = {**+self._tool_uses, **usage.details}
        if not has_output:
            output = max(output, self._estimate_output(has_media=bool(media_unit)))
            if media_unit:
                details[media_unit] = max(0, output - details.get("output_reasoning_tokens", 0))
        return replace(
            usage,
            output_tokens=output,
            details=details,
            model=self._model,
            price_context=self._price_context,
            estimated=not (has_input and has_output),
            cost=self._stated_cost if has_output else None,
            fee=fee if self._has_started_paid_tool or not self._has_ended else None,
        )

    def _estimate_input(self) -> Usage:
        request, tokens = self._request, max(1, self._request.input_tokens)
        has_worked = self._output_tokens or monotonic() - self._start >= _INPUT_ASSUMED_READ_AFTER
        has_failed = {
            "other": True,
            "overload": self._output_tokens,
            None: has_worked and not self._has_ended,
        }[self._error]
        # The proxy also charges the maximum if its caller, whom it cannot trust, stops reading.
        if has_failed and self.is_complete and request.has_only_text:
            tokens = max(tokens, request.max_input_tokens)
        if request.api not in ("messages", "converse") or request.cache_write == "none":
            return Usage(tokens, 0)
        details = {"cache_write_1h_tokens": tokens} if request.cache_write == "long" else {}
        return Usage(tokens, 0, 0, tokens, details)

    def _estimate_output(self, has_media: bool) -> int:
        seen = self._output_tokens
        # Without a stream, nothing shows how far the provider got, and it does not stop early.
        if not self._has_ended and not self.is_stream:
            return self._held_output
        # Beyond twice the limit, the server has ignored it.
        if not has_media and seen // 2 > self._held_output:
            return seen
        margin = max(0, self._output_bytes - seen) if self._error == "other" else 0
        tokens = seen + (1 if self._has_ended else constants.UNDELIVERED_OUTPUT)
        if self._may_reason or has_media:
            hidden = (
                constants.HIDDEN_OUTPUT_MIN
                + int(monotonic() - self._start) * constants.HIDDEN_OUTPUT_PER_SECOND
            )
            tokens += max(hidden * self._request.candidates, seen)
        elif not self._has_ended:
            tokens = seen + _lost_output(self._reported, max(0, seen - margin))
        return min(tokens + margin, self._held_output)

    def _event_length(self, start: int) -> int:
        """Returns the length of the first event in the buffer, or 0 if it is incomplete."""
        size = len(self._buffer)
        if self._request.family == "bedrock":
            length = max(int.from_bytes(self._buffer[:4], "big"), _AWS_PRELUDE_BYTES)
        else:
            end = _END_OF_EVENT.search(self._buffer, start)
            length = end.end() if end else size + 1
        return length if length <= size else size if size > _MAX_EVENT_BYTES else 0

    def _take(self, length: int) -> list[bytes]:
        event = bytes(self._buffer[:length])
        del self._buffer[:length]
        decode = _decode_aws_event if self._request.family == "bedrock" else _decode_event
        name, content = decode(event)
        data = parse(content)
        if content.strip() == b"[DONE]":
            self._has_ended |= self._request.api not in ("responses", "compaction")
            self.is_complete = True
        elif isinstance(data, dict):
            name = text(data, "type") if name in ("", "message") else name
            self._read_event(name, data)
            if name in ("error", "response.failed") or has(data, "error"):
                self._record_error(data)
                # OpenRouter puts an error next to the text, and reports the usage in a later chunk.
                self.is_complete |= not any(has(each, "delta") for each in items(data, "choices"))
            elif self._request.adds_usage_chunk and has(data, "usage") and not data.get("choices"):
                return []
        return [event] if event else []

    def _read_event(self, name: str, data: Json) -> None:
        api = self._request.api
        if api == "messages":
            if name == "message_start":
                self._read(data.get("message"))
                # These counts are provisional, unless the message is complete already.
                self._is_report_current &= has(data.get("message"), "stop_reason")
            elif name == "message_delta":
                self._read_anthropic_usage(data.get("usage"))
            elif name == "content_block_delta":
                self._record_output(data.get("delta"))
            elif name == "content_block_start":
                self._read_anthropic_block(data.get("content_block"))
            self._has_ended |= name in ("message_delta", "message_stop")
            self.is_complete |= name == "message_stop"
        elif api in ("responses", "compaction"):
            self._record_output(data.get("delta"))
            self._may_reason |= text(data, "item", "type") == "reasoning"
            if name == "response.output_item.done":
                self._read_item(data.get("item"))
            self._read(data.get("response"))
            has_failed = name == "response.failed" and has(data.get("response"), "usage")
            if has_failed or name in ("response.completed", "response.incomplete"):
                self._has_ended = self.is_complete = True
        elif api == "converse":
            self._read_converse_block(data.get("delta"))
            self._read(data)
            self._has_ended |= name == "messageStop"
            self.is_complete |= self._has_ended and bool(self._reported)
        else:
            self._read(data)
            self._has_ended |= name.endswith((".done", ".completed"))

    def _read_chat_completions(self, body: Any) -> None:
        choices = items(body, "choices")
        for choice in choices:
            self._record_output(at(choice, "delta") or at(choice, "message"))
            self._record_output(at(choice, "text"))
            if text(choice, "finish_reason"):
                self._finish_candidate(choice)
        self._record_model(text(body, "model"))
        self._record_price_option("service_tier", at(body, "service_tier"))
        # The streams of Groq and Moonshot AI have the usage in other places.
        for place in body, at(body, "x_groq"), *choices[:1]:
            if has(place, "usage"):
                return self._record_usage(_chat_usage, place["usage"])

    _read_completions = _read_chat_completions

    def _read_responses(self, body: Any) -> None:
        self._record_model(text(body, "model"))
        if text(body, "service_tier") != "auto":
            self._record_price_option("service_tier", at(body, "service_tier"))
        if output := items(body, "output"):
            self._tool_uses.clear()
            for item in output:
                self._read_item(item)
            self._output_tokens = max(self._output_tokens, estimate.output_tokens(output))
        if has(body, "usage"):
            self._record_usage(_openai_usage, body["usage"])

    _read_compaction = _read_responses

    def _read_item(self, item: Any) -> None:
        kind = text(item, "type")
        self._may_reason |= kind == "reasoning"
        if kind in ("code_interpreter_call", "shell_call_output"):
            is_new = text(item, "container_id") not in self._request.containers
            self._has_started_paid_tool |= is_new
        elif kind == "file_search_call":
            self._tool_uses["storage_searches"] += 1
        elif kind == "web_search_call" and text(item, "action", "type") in ("", "search"):
            self._tool_uses["web_searches"] += 1

    def _read_messages(self, body: Any) -> None:
        self._record_model(text(body, "model"))
        for block in items(body, "content"):
            self._read_anthropic_block(block)
        self._read_anthropic_usage(at(body, "usage"))

    def _read_anthropic_block(self, block: Any) -> None:
        kind = text(block, "type")
        self._may_reason |= kind in ("thinking", "redacted_thinking")
        if kind == "fallback":
            self._record_model(text(block, "to", "model"))
        elif kind == "server_tool_use" and text(block, "name") == "web_search":
            self._tool_uses["web_searches"] += 1
        if not kind.endswith("_result"):
            self._record_output(block)

    def _read_anthropic_usage(self, usage: Any) -> None:
        self._counters |= {key: value for key, value in members(usage).items() if value is not None}
        for option in constants.PRICE_OPTIONS:
            self._record_price_option(option, at(usage, option))
        for iteration in items(usage, "iterations"):
            if text(iteration, "type") == "fallback_message":
                self._record_model(text(iteration, "model"))
        self._record_usage(_anthropic_usage, self._counters)
        self._is_report_current &= has(usage, "output_tokens")

    def _read_converse(self, body: Any) -> None:
        for block in items(body, "output", "message", "content"):
            self._read_converse_block(block)
        self._record_model(text(body, "trace", "promptRouter", "invokedModelId"))
        self._record_price_option("service_tier", at(body, "serviceTier", "type"))
        self._record_price_option("latency", at(body, "performanceConfig", "latency"))
        if has(body, "usage"):
            self._record_usage(_converse_usage, body["usage"])

    def _read_converse_block(self, block: Any) -> None:
        self._may_reason |= has(block, "reasoningContent")
        self._has_started_paid_tool |= has(block, *constants.SYSTEM_TOOL_OUTPUT)
        if not has(block, "toolResult"):
            self._record_output(block)

    def _read_generate_content(self, body: Any) -> None:
        self._record_model(text(body, "modelVersion"))
        searches = 0
        for candidate in items(body, "candidates"):
            self._record_output(at(candidate, "content"))
            searches += len(items(candidate, "groundingMetadata", "webSearchQueries"))
            sources = items(candidate, "groundingMetadata", "groundingChunks")
            self._has_started_paid_tool |= any(has(source, "maps") for source in sources)
            if at(candidate, "finishReason") not in (None, "", 0, "FINISH_REASON_UNSPECIFIED"):
                self._finish_candidate(candidate)
        self._has_ended |= has(at(body, "promptFeedback"), "blockReason")
        if searches:
            # Before Gemini 3, a request is billed once, however many searches it makes.
            self._tool_uses["web_searches"] = 1 if self._model.startswith("gemini-2") else searches
        usage = members(body, "usageMetadata")
        self._record_price_option("service_tier", _VERTEX_TIERS.get(str(usage.get("trafficType"))))
        self._record_price_option("service_tier", usage.get("serviceTier"))
        # Vertex AI sends the metadata without counts in all chunks but the last.
        if any(key.endswith("Count") for key in usage):
            self._record_usage(_gemini_usage, usage)

    def _read_embeddings(self, body: Any) -> None:
        self._record_model(text(body, "model"))
        if has(body, "usageMetadata"):
            self._record_usage(_gemini_usage, body["usageMetadata"])
        elif has(body, "predictions"):
            self._record_usage(_prediction_usage, body)
        else:
            key = "prompt_tokens" if has(at(body, "usage"), "prompt_tokens") else "total_tokens"
            self._record_usage(lambda usage: Usage(_count(usage, key), 0), at(body, "usage"))

    _read_embed_content = _read_embeddings

    def _read_images(self, body: Any) -> None:
        if has(usage := at(body, "usage"), "input_tokens"):
            return self._record_usage(self._media_usage, usage)
        self._record_cost(usage)
        for value in at(usage, "seconds"), at(usage, "prompt_audio_seconds"), at(body, "duration"):
            with suppress(TypeError, ValueError, OverflowError):
                details = {"input_audio_seconds": math.ceil(float(value))}
                self._reported = Usage(0, 0, details=details)
                return

    _read_speech = _read_transcription = _read_images

    def _media_usage(self, counts: Any) -> Usage:
        usage = _openai_usage(counts)
        details = Counter(usage.details)
        details["input_audio_tokens"] += _count(counts, "input_token_details", "audio_tokens")
        if self._request.api == "images":
            written = _count(counts, "output_tokens_details", "text_tokens")
            details["output_image_tokens"] = usage.output_tokens - written
        return replace(usage, details=+details)

    def _finish_candidate(self, candidate: Json) -> None:
        self._finished_candidates.add(str(candidate.get("index") or 0))
        self._has_ended |= len(self._finished_candidates) >= self._request.candidates

    def _record_model(self, model: str) -> None:
        if model and not self._request.is_model_final:
            self._model = model

    def _record_price_option(self, key: str, value: Any) -> None:
        if option := price_option(value):
            self._price_context[key] = option

    def _record_output(self, output: Any) -> None:
        if tokens := estimate.output_tokens(output):
            self._output_tokens += tokens
            self._output_bytes += _output_bytes(output)
            self._is_report_current = False

    def _record_error(self, data: Json) -> None:
        errors = data, data.get("error"), at(data, "response", "error")
        codes = " ".join(
            str(at(each, key)) for each in errors for key in ("type", "code", "status")
        )
        is_overload = any(part in codes.lower() for part in constants.OVERLOAD_CODES)
        self._error = "overload" if is_overload else "other"

    def _record_usage(self, read: Callable[[Any], Usage], counts: Any) -> None:
        self._record_cost(counts)
        try:
            usage = read(counts)
        except ValueError:
            self._is_report_current = False
            return
        # Some compatible servers leave cached tokens out of the input.
        if (cached := usage.cache_read_tokens + usage.cache_write_tokens) > usage.input_tokens:
            usage = replace(usage, input_tokens=usage.input_tokens + cached)
        self._reported, self._is_report_current = usage, True

    def _record_cost(self, usage: Any) -> None:
        if not (cost := self._request.provider.get("stated_cost")):
            return
        amounts = [at(usage, *cost["field"])]
        if at(usage, "is_byok") is True:
            amounts.append(at(usage, *cost.get("byok_field", ())))
        if all(type(amount) in (int, float) and 0 <= amount < math.inf for amount in amounts):
            self._stated_cost = Decimal(f"{sum(amounts) / cost.get('units_per_usd', 1):.9f}")


def _decode_event(event: bytes) -> tuple[str, bytes]:
    """Returns the name and the data of a server-sent event."""
    lines = (line.partition(b":") for line in event.splitlines())
    fields = [(field, value) for field, _, value in lines]
    name = dict(fields).get(b"event", b"").strip().decode(errors="replace")
    return name, b"\n".join(value for field, value in fields if field == b"data")


def _decode_aws_event(message: bytes) -> tuple[str, bytes]:
    """Returns the name and the data of a message in an event stream of AWS."""
    end = _AWS_PRELUDE_BYTES + int.from_bytes(message[4:8], "big")
    if not (header := _AWS_TYPE_HEADER.search(message, _AWS_PRELUDE_BYTES, end)):
        return "", b""
    name = message[header.end() :][: int.from_bytes(header[2], "big")].decode(errors="replace")
    payload = message[end:-_AWS_CHECKSUM_BYTES]
    if header[1] != b"event-type":
        return "error", dump({"code": name}).encode()
    if name == "chunk":
        with suppress(ValueError):
            return "", base64.b64decode(text(parse(payload), "bytes"))
    return name, payload


def _output_bytes(output: Any) -> int:
    size = len(text(output).encode(errors="replace")) + sum(map(_output_bytes, items(output)))
    for key, member in members(output).items():
        if key not in ("type", "role"):
            size += _output_bytes(dump(member) if key in ("input", "args") else member)
    return size


def _count(owner: Any, *keys: str) -> int:
    """Reads a count. A missing one is zero, and a malformed one raises `ValueError`."""
    count = at(owner, *keys)
    if count is not None and not (type(count) is int and 0 <= count <= constants.COUNT_MAX):
        raise ValueError("malformed count")
    return count or 0


def _openai_usage(usage: Any, input: str = "input", output: str = "output") -> Usage:
    inputs, outputs = (at(usage, f"{word}_tokens_details") for word in (input, output))
    tokens_in, tokens_out = (_count(usage, f"{word}_tokens") for word in (input, output))
    names = "num_cached_tokens", "prompt_cache_hit_tokens", "cached_tokens"
    reads = max(_count(inputs, "cached_tokens"), *(_count(usage, name) for name in names))
    writes = max(
        _count(inputs, "cache_write_tokens"), _count(inputs, "cache_creation_input_tokens")
    )
    # OpenRouter counts the same tokens as written and as read if one request does both.
    if writes == reads <= tokens_in:
        writes = min(writes, tokens_in - reads)
    if tokens_in:
        # Some compatible servers count reasoning only in the total.
        tokens_out = max(tokens_out, _count(usage, "total_tokens") - tokens_in)
    details = Counter(
        cache_write_1h_tokens=_count(inputs, "cache_write_tokens_details", "ttl_12h_tokens")
    )
    for kind in "audio", "image", "video":
        details[f"input_{kind}_tokens"] = _count(inputs, f"{kind}_tokens")
    for kind in "audio", "image", "reasoning":
        details[f"output_{kind}_tokens"] = _count(outputs, f"{kind}_tokens")
    if has(usage, "total_tokens"):
        # OpenRouter counts the reasoning with another tokenizer, so it can exceed the total.
        details["output_reasoning_tokens"] = min(tokens_out, details["output_reasoning_tokens"])
    return Usage(tokens_in, tokens_out, reads, writes, +details)


def _chat_usage(usage: Any) -> Usage:
    return _openai_usage(usage, "prompt", "completion")


def _anthropic_usage(usage: Json) -> Usage:
    # The top-level counts do not include these iterations.
    kinds = "compaction", "advisor_message"
    parts = [usage, *(part for part in items(usage, "iterations") if text(part, "type") in kinds)]

    def total(*keys: str) -> int:
        return sum(_count(part, *keys) for part in parts)

    reads, writes = total("cache_read_input_tokens"), total("cache_creation_input_tokens")
    details = Counter(
        cache_write_5m_tokens=total("cache_creation", "ephemeral_5m_input_tokens"),
        cache_write_1h_tokens=total("cache_creation", "ephemeral_1h_input_tokens"),
        output_reasoning_tokens=_count(usage, "output_tokens_details", "thinking_tokens"),
        web_searches=_count(usage, "server_tool_use", "web_search_requests"),
    )
    tokens_in = total("input_tokens") + reads + writes
    return Usage(tokens_in, total("output_tokens"), reads, writes, +details)


def _converse_usage(usage: Any) -> Usage:
    reads, writes = _count(usage, "cacheReadInputTokens"), _count(usage, "cacheWriteInputTokens")
    details: Counter[str] = Counter()
    for detail in items(usage, "cacheDetails"):
        lifetime = "5m" if text(detail, "ttl") == "5m" else "1h"
        details[f"cache_write_{lifetime}_tokens"] += _count(detail, "inputTokens")
    tokens_in = _count(usage, "inputTokens") + reads + writes
    return Usage(tokens_in, _count(usage, "outputTokens"), reads, writes, +details)


def _gemini_usage(usage: Any) -> Usage:
    def count(name: str) -> int:
        return _count(usage, f"{name}TokenCount")

    details = Counter(output_reasoning_tokens=count("thoughts"))
    for field, unit in (
        ("promptTokensDetails", "input_{}_tokens"),
        ("promptTokenDetails", "input_{}_tokens"),
        ("toolUsePromptTokensDetails", "input_{}_tokens"),
        ("cacheTokensDetails", "cache_{}_read_tokens"),
        ("candidatesTokensDetails", "output_{}_tokens"),
    ):
        for detail in items(usage, field):
            if modality := _GEMINI_MODALITIES.get(str(at(detail, "modality"))):
                details[unit.format(modality)] += _count(detail, "tokenCount")
    tokens_in = count("prompt") + count("toolUsePrompt")
    tokens_out = count("candidates") + count("thoughts")
    return Usage(tokens_in, tokens_out, count("cachedContent"), 0, +details)


def _prediction_usage(body: Json) -> Usage:
    path = "embeddings", "statistics", "token_count"
    return Usage(sum(_count(each, *path) for each in items(body, "predictions")), 0)
