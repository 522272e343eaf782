"""Reads what a request to a model can cost, and lowers its limits to what its hold covers.

This module performs no I/O. `crates/model-api` is the reference, and explains the rules and the
numbers. Sharing its code would need a native extension. The cases in `tests/data/model-calls` keep
the two equal. The proxy also rejects spellings with which a caller could deceive it, which a
program has no need to do to its own SDK.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable
from dataclasses import replace
from decimal import Decimal
from typing import Any
from urllib.parse import parse_qsl

from haltgate._models import constants, estimate
from haltgate._models.call import DEFAULT_OUTPUT_TOKENS, LIMIT_ERROR
from haltgate._models.json_values import (
    Json,
    at,
    has,
    items,
    members,
    objects,
    parse,
    repeated,
    snake_case,
    text,
)
from haltgate._models.providers import Route
from haltgate._models.usage import Usage
from haltgate._tags import end_user_tags
from haltgate.verdict import Denied

_CACHE_WRITES = ("none", "default", "long")
_OPENAI_CLIENT_TOOLS = {"shell", "local_shell", "apply_patch", "computer", "computer_use"}
_SEARCH_UNITS = {"web_search": "web_searches", "file_search": "storage_searches"}
_REASONING_MODELS = re.compile(r"o[1-9]|gpt-[5-9]|gemini-[2-9]|grok-[4-9]")
_CONVERSE_LIMITS = re.compile(r"max.*(token|len).*|n|numgenerations|numresults")
_MAX_MODEL_OUTPUT = 128_000


def not_metered(what: str) -> Denied:
    """Returns the error for a request that can cost money but cannot be metered."""
    return Denied(
        f"Haltgate cannot meter {what}, so it was not sent; to count its cost yourself, send it "
        "inside session.model_call, with a client that is not wrapped; to exempt its URL, pass "
        "providers={URL: None} to haltgate.init (not_metered)",
        reason="not_metered",
    )


class ModelRequest:
    """A request to one of the metered APIs. The constructor raises `Denied` for any other."""

    def __init__(
        self,
        route: Route,
        content: bytes,
        query: str = "",
        content_type: str = "",
        is_signed: bool = False,
    ) -> None:
        self.provider, self.family, self.api = route.provider, route.family, route.api
        self._content, self._query = content, parse_qsl(query)
        body, self._files = _parse_form(content_type, content) or (parse(content), [])
        default = "dall-e-2" if self.api == "images" else ""
        self._name = route.model or text(body, "model") or default
        # An ARN ends with the ID of the model or of the inference profile.
        self.model = self._name.rpartition("/")[2] if self._name.startswith("arn:") else self._name
        if not (self.model and isinstance(body, dict)):
            raise not_metered("a request that is not JSON or names no model")
        self.is_model_final = (
            self.family == "bedrock" and "." in self.model and "prompt-router" not in self._name
        )
        """Whether `model` is more specific than the name in the response."""
        self.tags = end_user_tags(body)
        self.is_embedding = self.api in ("embeddings", "embed_content")
        self.is_streamed = bool(route.is_streamed or body.get("stream"))
        self.input_tokens = self.context_reads = self.fee_nanos = 0
        self.max_input_tokens = 0
        """The most tokens that any tokenizer can count for the text, plus all allowances."""
        self.has_only_text = False
        """Whether the request has no media, and the provider adds no input."""
        self.max_output_tokens: int | None = None
        """The application's own output limit, if it set one."""
        self.min_output_tokens, self.candidates = constants.USEFUL_OUTPUT, 1
        self.cache_write = "none"
        self.price_context: dict[str, str] = {}
        self.hosted_tools: list[str] = []
        self.other_models: list[str] = []
        """The model that a router's tool calls, and the router's presets."""
        self.warnings: set[str] = set()
        """The messages about costs that are not charged."""
        self.containers: set[str] = set()
        """The IDs of the containers that the request names, which have been paid for."""
        self.usage_details: dict[str, int] = {}
        self.unreported_usage: Usage | None = None
        """The usage that is charged unless the response reports one, for images and audio."""
        self.may_reason = self.adds_usage_chunk = self._must_write_limit = False
        self._limit_field: str = self.provider.get("output_limit", "max_tokens")
        oldest = self.provider.get("max_tokens_before_api_version", "")
        if any(name == "api-version" and value < oldest for name, value in self._query):
            self._limit_field = "max_tokens"
        if is_signed or self.is_embedding or self.api == "compaction":
            self._limit_field = "none"

        getattr(self, f"_read_{self.api}")(body)
        self._read_router_options(body)
        if not self.unreported_usage:
            self._estimate_input(body)
        name = self.model.rpartition("/")[2]
        if name.startswith(tuple(constants.GOOGLE_MODELS_WITHOUT_REASONING)):
            self.may_reason = False
        if self.may_reason:
            self.min_output_tokens = max(
                self.min_output_tokens, constants.USEFUL_OUTPUT_WITH_REASONING
            )
        self._can_limit = self._limit_field != "none"
        self.adds_usage_chunk &= self._can_limit
        if (own := self.max_output_tokens) is not None:
            self.min_output_tokens = min(self.min_output_tokens, own) if self._can_limit else own
        elif not self._can_limit:
            self._may_read_context(1)

    @property
    def price_provider(self) -> str:
        return str(self.provider.get("price_provider", self.provider["id"]))

    def read_cloud_options(self, path: str, header: Callable[[str], str]) -> None:
        """Reads the parts of the path and the headers that raise the price at a cloud."""
        if header("x-amzn-bedrock-guardrailidentifier"):
            self.warnings.add(constants.GUARDRAIL_WARNING)
        for name, option in constants.BEDROCK_PRICE_HEADERS:
            if header(name) in ("optimized", "priority"):
                self.price_context[option] = header(name)
        is_regional = "/publishers/anthropic/" in path and "/locations/global/" not in path
        has_one_price = f"{self.model}@".startswith(tuple(constants.CLAUDE_WITHOUT_REGIONAL_PRICE))
        if is_regional and not has_one_price:
            self.warnings.add(constants.REGIONAL_PRICE_WARNING)

    def model_call_options(self) -> Json:
        """Returns the keyword arguments for `Session.model_call`."""
        lowest, limit = self.min_output_tokens, self.max_output_tokens
        if limit is None and not self._can_limit:
            lowest, limit = DEFAULT_OUTPUT_TOKENS, _MAX_MODEL_OUTPUT
        return {
            "input_tokens": self.input_tokens,
            "max_output_tokens": max(DEFAULT_OUTPUT_TOKENS, lowest) if limit is None else limit,
            "min_output_tokens": lowest,
            "provider": self.price_provider,
            "candidates": self.candidates,
            "cache_write": self.cache_write,
            "price_context": self.price_context,
            "hosted_tools": self.hosted_tools,
            "usage_details": self.usage_details,
            "max_input_tokens": self.max_input_tokens,
            "context_reads": self.context_reads,
            "fee": Decimal(self.fee_nanos).scaleb(-9),
            "tags": self.tags,
        }

    def content(self, limit: int | None, covered_input_tokens: int) -> bytes:
        """Returns the body to send, with the limits that a hold covers and the option for usage."""
        if limit == self.max_output_tokens and not self._must_write_limit:
            limit = None
        limits_tools = covered_input_tokens and self.hosted_tools
        if not self._can_limit or (limit is None and not (self.adds_usage_chunk or limits_tools)):
            return self._content
        body = parse(self._content)
        if limit is not None:
            self._set_limit(body, limit)
        if limits_tools:
            self._limit_tool_uses(body, covered_input_tokens)
        if self.adds_usage_chunk:
            body["stream_options"] = {**members(body, "stream_options"), "include_usage": True}
        return json.dumps(body, separators=(",", ":")).encode()

    def limit_after_error(self, sent: int, error: bytes) -> int | None:
        """Returns a lower limit to try, if the provider rejected a limit that the SDK added."""
        message = error.decode(errors="replace").lower().replace("_", "")
        is_added = self.max_output_tokens is None and self._can_limit
        if not (is_added and LIMIT_ERROR.search(message)):
            return None
        numbers = map(int, re.findall(r"(?<![a-z0-9-])[0-9]{1,9}(?![a-z0-9-])", message))
        # An error about the context gives the length of the prompt, but no maximum for the output.
        stated = () if "context length" in message else numbers
        limit = max(
            (n for n in stated if constants.MODEL_OUTPUT_MIN <= n < sent), default=sent // 2
        )
        return limit if limit >= self.min_output_tokens else None

    def _read_chat_completions(self, body: Json) -> None:
        self._read_chat_options(body)
        # OpenAI does not support an output limit together with a predicted output.
        needs_only_limit = self.max_output_tokens is None and not self.adds_usage_chunk
        if has(body, "prediction") and self.model.startswith("gpt-4") and needs_only_limit:
            self._limit_field = "none"
        if has(body, "web_search_options") or "-search-" in self.model:
            self._add_hosted_tool("web_search", 1)
        for tool in items(body, "tools"):
            if (kind := _tool_type(tool)) == "mcp":
                self._add_hosted_tool(f"mcp__{text(tool, 'server_label')}")
            elif kind not in ("", "function", "custom"):
                self._add_hosted_tool(kind)

    def _read_completions(self, body: Json) -> None:
        if self._limit_field != "none":
            self._limit_field = "max_tokens"
        self._read_chat_options(body)
        if any(part in self.model for part in constants.COMPLETION_MODELS):
            self.max_output_tokens = self.max_output_tokens or constants.COMPLETION_LIMIT_DEFAULT
        # Each prompt gets its own responses. A list of numbers is one tokenized prompt.
        self.candidates *= max(1, sum(type(each) is not int for each in items(body, "prompt")))

    def _read_chat_options(self, body: Json) -> None:
        self._read_openai_options(body, text(body, "reasoning_effort"))
        for field in constants.CHAT_LIMIT_FIELDS:
            self._read_limit(body, field)
        # Only llama-server reads this field, so it is not a limit on its own.
        if _positive(body, "n_predict") and self.max_output_tokens:
            self._read_limit(body, "n_predict")
        self.candidates = max(_positive(body, field) or 1 for field in constants.CANDIDATE_FIELDS)
        has_usage = at(body, "stream_options", "include_usage")
        has_usage = has_usage or self.provider.get("always_streams_usage")
        self.adds_usage_chunk = self.is_streamed and not has_usage
        self._must_write_limit = self._limit_field == "max_tokens" and not has(body, "max_tokens")

    def _read_openai_options(self, body: Json, effort: str) -> None:
        if body.get("background"):
            raise not_metered("a background response")
        for modality in items(body, "modalities"):
            self._add_output_modality(modality)
        # OpenAI writes to its cache without being asked, and charges for that on newer models.
        is_long = text(body, "prompt_cache_options", "ttl") not in ("", "30m")
        self.cache_write = "long" if is_long or _cache_write(body) == "long" else "default"
        by_default = bool(_REASONING_MODELS.match(self.model.rpartition("/")[2]))
        self.may_reason = effort != "none" if effort else by_default
        self._read_price_option("service_tier", body.get("service_tier"))

    def _read_responses(self, body: Json) -> None:
        for field in (*constants.CHAT_LIMIT_FIELDS, "n_predict", *constants.CANDIDATE_FIELDS):
            if has(body, field):
                raise not_metered(f"a request with the field {field}")
        self._read_openai_options(body, text(body, "reasoning", "effort"))
        self._read_limit(body, "max_output_tokens")
        inputs = items(body, "input")
        owners = (each for field in ("input", "tools") for each in objects(body.get(field)))
        self.containers = {text(each, "container_id") or text(each, "container") for each in owners}
        self.containers.discard("")
        if has(body, "previous_response_id", "conversation", "prompt") or any(
            text(item, "type") == "item_reference"
            or (has(item, "id") and not has(item, "type", "role"))
            for item in inputs
        ):
            self.input_tokens += constants.STORED_INPUT
        if has(body, "context_management") or text(body, "reasoning", "mode") not in (
            "",
            "standard",
        ):
            self._may_read_context(2)
        kinds = "additional_tools", "tool_search_output"
        for owner in body, *(item for item in inputs if text(item, "type") in kinds):
            self._read_responses_tools(owner, _positive(body, "max_tool_calls"))

    def _read_compaction(self, body: Json) -> None:
        self._read_responses(body)
        # This API has no output limit, so one in the request proves nothing.
        self.max_output_tokens = None

    def _read_responses_tools(self, owner: Any, uses: int | None) -> None:
        for tool in items(owner, "tools"):
            if (kind := _tool_type(tool)) == "namespace":
                self._read_responses_tools(tool, uses)
            elif kind == "mcp":
                self._add_hosted_tool(f"mcp__{text(tool, 'server_label')}")
            elif kind == "shell" and text(tool, "environment", "type") not in ("", "local"):
                self._add_hosted_tool(kind, uses, _billed_gigabytes(tool["environment"]))
            elif kind == "code_interpreter":
                self._add_hosted_tool(kind, uses, _billed_gigabytes(tool.get("container")))
            elif kind in _OPENAI_CLIENT_TOOLS:
                self.input_tokens += constants.BUILT_IN_TOOL
            elif kind not in ("", "function", "custom") and text(tool, "execution") != "client":
                self._add_hosted_tool(kind, uses)

    def _read_messages(self, body: Json) -> None:
        is_anthropic = has(body, "anthropic_version") and has(body, "messages")
        if self.family == "bedrock" and not is_anthropic:
            raise not_metered("Bedrock's invoke in any format but Anthropic's (use Converse)")
        self.cache_write = _cache_write(body)
        # A limit of zero fills the cache without generating anything.
        if body.get("max_tokens") == 0:
            self.max_output_tokens = 0
        for attempt in body, *items(body, "fallbacks"):
            self._refuse_other_models([at(attempt, "model")])
            if has(body, "max_tokens") and at(attempt, "max_tokens") != 0:
                self._read_limit(attempt, "max_tokens")
            self._read_thinking(at(attempt, "thinking"))
            for option in constants.PRICE_OPTIONS:
                if self.price_context.get(option, "standard") == "standard":
                    self._read_price_option(option, at(attempt, option))
        if has(body.get("thread"), "previous_message_id"):
            self.input_tokens += constants.STORED_INPUT
        edits = items(body, "context_management", "edits")
        if has(body, "fallbacks") or any(text(e, "type").startswith("compact") for e in edits):
            self._may_read_context(2)
        self._read_anthropic_tools(body)

    def _read_thinking(self, thinking: Any) -> None:
        self.may_reason |= thinking is not None and text(thinking, "type") != "disabled"
        if _positive(thinking, "budget_tokens"):
            self.min_output_tokens = 2 * constants.CLAUDE_THINKING_BUDGET_MIN

    def _read_anthropic_tools(self, body: Json) -> None:
        for tool in items(body, "tools"):
            if (kind := _tool_type(tool)) == "advisor":
                self._refuse_other_models([tool.get("model")])
            if kind == "mcp_toolset":
                self._add_hosted_tool(f"mcp__{text(tool, 'mcp_server_name')}")
            elif kind in constants.ANTHROPIC_CLIENT_TOOLS:
                self.input_tokens += constants.BUILT_IN_TOOL
            elif kind not in ("", "custom"):
                self._add_hosted_tool(kind, _positive(tool, "max_uses"))
        for server in items(body, "mcp_servers"):
            self._add_hosted_tool(f"mcp__{text(server, 'name')}")

    def _read_converse(self, body: Json) -> None:
        fields = members(body, "additionalModelRequestFields")
        self._read_limit(body.get("inferenceConfig"), "maxTokens")
        for key in (key for each in (fields, *fields.values()) for key in members(each)):
            if _CONVERSE_LIMITS.fullmatch(_fold(key)):
                raise not_metered(f"a request with {key} in additionalModelRequestFields")
        self.cache_write = _cache_write(body)
        self._read_price_option("service_tier", at(body, "serviceTier", "type"))
        self._read_price_option("latency", at(body, "performanceConfig", "latency"))
        if has(body, "guardrailConfig"):
            self.warnings.add(constants.GUARDRAIL_WARNING)
        self.may_reason = has(
            fields, "thinking", "reasoning_config", "reasoningConfig", "reasoning_effort"
        )
        for field in constants.THINKING_FIELDS:
            self._read_thinking(fields.get(field))
        self._read_anthropic_tools(fields)
        for tool in items(body, "toolConfig", "tools"):
            if has(tool, "systemTool"):
                self._add_hosted_tool(name := text(tool, "systemTool", "name"))
                if not self._tool_fee(name):
                    self.warnings.add(constants.SYSTEM_TOOL_WARNING)

    def _read_generate_content(self, body: Json) -> None:
        query = {name.lstrip("$"): value for name, value in self._query}
        if "fields" in query:
            raise not_metered("a request with the query parameter fields")
        if self.is_streamed and not query.get("alt", "json").startswith(("sse", "json")):
            raise not_metered("a stream that is neither server-sent events nor JSON")
        config = _field(body, "generationConfig")
        self._read_limit(config, _key(config, "maxOutputTokens"))
        self.candidates = _positive(config, _key(config, "candidateCount")) or 1
        for modality in repeated(_field(config, "responseModalities")):
            self._add_output_modality({"2": "image", "3": "audio"}.get(str(modality), modality))
        if "-image" in self.model:
            self._add_output_modality("image")
        self.may_reason = _field(_field(config, "thinkingConfig"), "thinkingBudget") != 0
        self._read_price_option("service_tier", _field(body, "serviceTier"))
        if _field(body, "cachedContent") is not None:
            self.input_tokens += constants.STORED_INPUT
        for tool in repeated(body.get("tools")):
            for name in (snake_case(key) for key in members(tool) if has(tool, key)):
                if name == "computer_use":
                    self.input_tokens += constants.BUILT_IN_TOOL
                elif name == "mcp_servers":
                    for server in repeated(_field(tool, "mcpServers")):
                        self._add_hosted_tool(f"mcp__{text(server, 'name')}")
                elif name.startswith("google_search"):
                    self._add_hosted_tool("web_search")
                elif name != "function_declarations":
                    self._add_hosted_tool(name)

    def _read_embeddings(self, body: Json) -> None:
        def tokens(value: Any) -> int:
            if isinstance(value, list):
                return sum(map(tokens, value)) + constants.EMBEDDING_MARKERS
            return (
                1
                if type(value) is int
                else estimate.input_tokens(value) + constants.EMBEDDING_MARKERS
            )

        self.input_tokens, self.max_output_tokens = tokens(body.get("input")), 0

    def _read_embed_content(self, body: Json) -> None:
        embeds_text = "embedding" in self.model and "multimodalembedding" not in self.model
        if has(body, "instances") and not embeds_text:
            raise not_metered(f"this method of {self.model}, which is not a text embedding model")
        self.max_output_tokens = 0
        for each in repeated(body.get("requests")) + repeated(body.get("instances")) or [body]:
            parts = repeated(at(each, "content", "parts"))
            texts = [part["text"] if has(part, "text") else part for part in parts] or [each]
            self.input_tokens += sum(map(estimate.input_tokens, [*texts, at(each, "title")]))
            self.input_tokens += constants.EMBEDDING_MARKERS

    def _read_images(self, body: Json) -> None:
        self.candidates = _positive(body, "n") or 1
        images = len(self._files) + len(items(body, "images"))
        tokens = estimate.input_tokens(body.get("prompt")) + images * constants.IMAGE
        self._add_output_modality("image")
        self._expect(
            Usage(tokens, constants.IMAGE_TOKENS_UNREPORTED * self.candidates, estimated=True)
        )
        self.max_output_tokens = constants.IMAGE_TOKENS_HELD

    def _read_speech(self, body: Json) -> None:
        script = text(body, "input")
        if not self._is_audio_priced_by_token():
            return self._expect(Usage(0, 0, details={"input_characters": len(script)}))
        tokens = estimate.text_tokens(script) + estimate.input_tokens(body.get("instructions"))
        speed = body["speed"] if isinstance(body.get("speed"), (int, float)) else 1
        slowdown = 4 if speed < 0.5 else 2 if speed < 1 else 1
        output = len(script) * constants.SPEECH_TOKENS_PER_CHARACTER * slowdown
        self._expect(Usage(tokens, output, estimated=True))

    def _read_transcription(self, body: Json) -> None:
        if not self._files or has(body, "url", "file_url", "file_id"):
            raise not_metered("a recording that is not uploaded in the field file")
        seconds = sum(map(_duration, self._files))
        usage = Usage(0, 0, details={"input_audio_seconds": seconds})
        if self._is_audio_priced_by_token():
            audio = seconds * constants.AUDIO_TOKENS_PER_SECOND
            tokens = audio + estimate.input_tokens(body.get("prompt"))
            output = seconds * constants.TRANSCRIPT_TOKENS_PER_SECOND
            usage = Usage(tokens, output, details={"input_audio_tokens": audio})
        self._expect(replace(usage, estimated=True))

    def _is_audio_priced_by_token(self) -> bool:
        return "gpt-4o" in self.model or "gemini" in self.model

    def _expect(self, usage: Usage) -> None:
        """Holds the usage that is charged unless the response reports one."""
        self.input_tokens, self.max_output_tokens = usage.input_tokens, usage.output_tokens
        self.usage_details |= usage.details
        self._limit_field, self.unreported_usage = "none", usage
        self._may_read_context(int(usage.estimated))

    def _estimate_input(self, body: Json) -> None:
        has_format = any(has(body.get(field), "format") for field in ("output_config", "text"))
        if items(body, "tools") or has(body, *constants.SCHEMA_FIELDS) or has_format:
            self.input_tokens += constants.TOOL_INSTRUCTIONS
        if self.hosted_tools:
            self.input_tokens += constants.HOSTED_TOOL_INPUT
        attachments = estimate.attachments(body)
        is_stored = _refers_to_stored_object(body) or any(
            text(item, "id") and not _has_content(item) for item in repeated(body.get("input"))
        )
        adds_input = self._is_listed("unbounded_models") or has(body, *constants.ADDED_INPUT_FIELDS)
        is_hidden = is_stored or adds_input or self.hosted_tools
        is_estimated = self.provider.get("is_router") or self._is_listed("estimated_models")
        if is_hidden or not all(attachments) or is_estimated:
            self._may_read_context(1)
        if self.provider.get("is_router"):
            self._may_read_context(2 * max(attachments.count(False), bool(items(body, "plugins"))))
            if has(body, "preset") or "@preset/" in self.model.lower():
                self._may_read_context(constants.SECOND_MODEL_READS)
        self.has_only_text = not is_hidden and not estimate.has_media(body)
        if "gpt-4o-mini" in self.model.lower():
            self.input_tokens += sum(attachments) * (constants.GPT_4O_MINI_IMAGE - constants.IMAGE)
        allowances = self.input_tokens + constants.TEMPLATE
        self.max_input_tokens = allowances + estimate.max_input_tokens(body)
        if not self.is_embedding:
            self.input_tokens += constants.TEMPLATE + estimate.input_tokens(body)

    def _is_listed(self, field: str) -> bool:
        return any(part in self.model.lower() for part in self.provider.get(field, ()))

    def _read_router_options(self, body: Json) -> None:
        """Reads the options with which a router searches the web or asks further models."""
        self._refuse_other_models(items(body, "models"))
        self._refuse_other_models(items(body, "providerOptions", "gateway", "models"))
        is_free = bool(re.search(r":free|/free$", self.model.lower()))
        for tool in items(body, "tools"):
            router, _, name = text(tool, "type").partition(":")
            if router == "openrouter":
                model = at(tool, "parameters", "model")
                needs_model = name in ("advisor", "subagent", "image_generation")
                if name == "fusion" or (needs_model and model is None):
                    raise not_metered(f"a request whose tool {tool['type']} chooses its own model")
                if items(tool, "parameters", "tools"):
                    raise not_metered(f"a request whose tool {tool['type']} has its own tools")
                if is_free or self.other_models:
                    self._refuse_other_models([model])
                elif model not in (None, self._name):
                    self.other_models.append(str(model))
                    self._may_read_context(constants.SECOND_MODEL_READS)
        names = [*self.other_models, self.model]
        presets = [preset for name in names for preset in re.findall("(?i)@preset/.*", name)]
        if self.provider.get("is_router") and has(body, "preset"):
            presets.append("@preset/" + text(body, "preset").removeprefix("@preset/"))
        self.other_models += [preset for preset in presets if preset != self.model]
        plugins, searches = items(body, "plugins"), any(":online" in name.lower() for name in names)
        for plugin in plugins:
            if text(plugin, "id") == "fusion":
                raise not_metered("a request with the plugin fusion")
            searches |= text(plugin, "id") == "web" and at(plugin, "enabled") is not False
        if searches and "web_searches" not in self.usage_details:
            self._add_hosted_tool("web_search", None)
            # The response states the cost of these searches, and not their number.
            del self.usage_details["web_searches"]
        if is_free and (plugins or self.hosted_tools):
            self.fee_nanos = max(self.fee_nanos, self._tool_fee("any"))

    def _tool_fee(self, name: str) -> int:
        return int(Decimal(self.provider.get("tool_fees", {}).get(name, 0)).scaleb(9))

    def _refuse_other_models(self, models: list[Any]) -> None:
        for model in models:
            if model not in (None, self._name):
                raise not_metered(f"a request that also uses the model {model}")

    def _read_limit(self, owner: Any, field: str) -> None:
        """Reads one spelling of the output limit. The highest one counts."""
        if limit := _positive(owner, field):
            self.max_output_tokens = max(self.max_output_tokens or 0, limit)

    def _read_price_option(self, key: str, value: Any) -> None:
        # The hold uses the standard price for a discount that the provider might not grant.
        if price_option(value) not in ("", "auto", "flex", "standard_only", "unspecified"):
            self.price_context[key] = price_option(value)

    def _add_output_modality(self, modality: Any) -> None:
        if (name := text(modality).lower()) in ("audio", "image"):
            # The cluster applies the price to all output, whatever the count is.
            self.usage_details[f"output_{name}_tokens"] = 1

    def _add_hosted_tool(self, name: str, uses: int | None = None, fee_multiplier: int = 1) -> None:
        self.fee_nanos += fee_multiplier * self._tool_fee(name)
        if name == "image_generation":
            raise not_metered("a request with the tool image_generation")
        rounds = (uses or constants.TOOL_ROUNDS_MAX) + max(self.context_reads, 1)
        self._may_read_context(min(rounds, constants.TOOL_ROUNDS_MAX + 1))
        if name not in self.hosted_tools:
            self.hosted_tools.append(name)
            if unit := _SEARCH_UNITS.get(name):
                searches = uses or constants.SEARCHES_DEFAULT
                self.usage_details[unit] = min(searches, constants.TOOL_ROUNDS_MAX)

    def _may_read_context(self, times: int) -> None:
        self.context_reads = max(self.context_reads, times)

    def _set_limit(self, body: Json, limit: int) -> None:
        if self.api == "responses":
            body["max_output_tokens"] = limit
        elif self.api == "messages":
            if not has(body, "max_tokens"):
                body["max_tokens"] = limit
            for attempt in body, *items(body, "fallbacks"):
                _lower(attempt, "max_tokens", limit)
                for field in constants.THINKING_FIELDS:
                    _lower_thinking(at(attempt, field), "budget_tokens", limit)
        elif self.api == "converse":
            body["inferenceConfig"] = {**members(body, "inferenceConfig"), "maxTokens": limit}
            for field in constants.THINKING_FIELDS:
                thinking = at(body, "additionalModelRequestFields", field)
                _lower_thinking(thinking, "budget_tokens", limit)
        elif self.api == "generate_content":
            config = members(_field(body, "generationConfig"))
            body[_key(body, "generationConfig")] = config
            config[_key(config, "maxOutputTokens")] = limit
            thinking = _field(config, "thinkingConfig")
            budget = _key(thinking, "thinkingBudget")
            _lower_thinking(thinking, budget, limit, constants.GEMINI_THINKING_BUDGET_MIN)
        else:
            if self._must_write_limit:
                body.pop("max_completion_tokens", None)
            if not has(body, *constants.CHAT_LIMIT_FIELDS):
                body[self._limit_field] = limit
            for field in (*constants.CHAT_LIMIT_FIELDS, "n_predict"):
                _lower(body, field, limit)

    def _limit_tool_uses(self, body: Json, covered_tokens: int) -> None:
        """Limits the hosted tools. After each use, the model reads everything so far again."""
        result = constants.HOSTED_TOOL_INPUT
        uses = constants.TOOL_ROUNDS_MAX
        while uses > 1 and (
            (uses + 1) * (self.input_tokens - result + uses * result // 2) > covered_tokens
        ):
            uses -= 1
        if self.api == "responses":
            body["max_tool_calls"] = min(body.get("max_tool_calls") or uses, uses)
        elif self.api == "messages":
            kinds = "web_search", "web_fetch", "advisor"
            tools = [tool for tool in items(body, "tools") if _tool_type(tool) in kinds]
            for tool in tools:
                tool["max_uses"] = min(tool.get("max_uses") or uses, max(1, uses // len(tools)))


def price_option(value: Any) -> str:
    return text(value).lower().removeprefix("service_tier_")


def _positive(owner: Any, field: str) -> int | None:
    """Reads a limit. Some servers take zero or less to mean that there is none."""
    if (value := at(owner, field)) is None:
        return None
    if type(value) not in (int, float) or not 1 <= value < 2**63:
        raise not_metered(f"a request whose {field} is {value!r}")
    return int(value)


def _lower(owner: Any, field: str, limit: int) -> None:
    if (at(owner, field) or 0) > limit:
        owner[field] = limit


def _lower_thinking(
    thinking: Any, key: str, limit: int, least: int = constants.CLAUDE_THINKING_BUDGET_MIN
) -> None:
    """Lowers a thinking budget that would use up the output limit."""
    if isinstance(budget := at(thinking, key), (int, float)) and budget >= limit:
        _lower(thinking, key, max(least, limit - min(constants.ANSWER_RESERVE, limit // 2)))


def _key(owner: Any, name: str) -> str:
    """Returns the spelling of a field in one of Google's APIs, which accept two."""
    return snake_case(name) if has(owner, snake_case(name)) else name


def _field(owner: Any, name: str) -> Any:
    return at(owner, _key(owner, name))


def _fold(key: str) -> str:
    return key.lower().replace("_", "")


def _tool_type(tool: Any) -> str:
    """Returns the type of a tool without its version, as in `web_search_20250305`."""
    return text(tool, "type").rstrip("0123456789_").removesuffix("_preview")


def _billed_gigabytes(container: Any) -> int:
    """Returns the memory of a tool's container. One that is given by its ID has been paid for."""
    if isinstance(container, str) or text(container, "type") == "container_reference":
        return 0
    size = text(container, "memory_limit").rstrip("g")
    return max(1, int(size)) if size.isdecimal() else 1


def _cache_write(body: Json) -> str:
    markers = (each.get("cachePoint", each.get("cache_control")) for each in objects(body))
    levels = (1 if text(m, "ttl") in ("", "5m") else 2 for m in markers if m is not None)
    return _CACHE_WRITES[max(levels, default=0)]


def _refers_to_stored_object(value: Any) -> bool:
    """Returns whether a value refers to a file, a conversation or the like at the provider."""
    for name, member in members(value).items():
        key = _fold(name)
        if key in constants.DATA_KEYS or (
            key == "input" and text(value, "type").endswith("tool_use")
        ):
            continue
        scheme, separator, _ = text(member).partition("://") if key.endswith("url") else ("",) * 3
        if (
            (key in constants.REFERENCE_KEYS and any(map(text, repeated(member))))
            or (key in constants.KEYS_WITH_ID and text(member, "id"))
            or any(
                (key, _fold(inner)) in constants.NESTED_REFERENCES and text(id)
                for inner, id in members(member).items()
            )
            or (separator and scheme not in ("http", "https"))
            or _refers_to_stored_object(member)
        ):
            return True
    return any(map(_refers_to_stored_object, items(value)))


def _has_content(item: Json) -> bool:
    """Returns whether an input item is complete, so that the provider does not load it."""
    if (kind := text(item, "type")) in ("", "message"):
        return has(item, "role") and has(item, "content")
    if kind in ("reasoning", "compaction"):
        return bool(text(item, "encrypted_content"))
    if kind in ("function_call", "custom_tool_call"):
        return has(item, "call_id")
    return kind.endswith("_call_output")


def _parse_form(content_type: str, content: bytes) -> tuple[Json, list[bytes]] | None:
    """Returns the fields and the files of a body, if its type is `multipart/form-data`."""
    if not (boundary := re.match(r'(?i)multipart/form-data.*boundary="?([^";]+)', content_type)):
        return None
    fields: Json = {}
    files = []
    for part in (b"\r\n" + content).split(f"\r\n--{boundary[1]}".encode())[1:-1]:
        head, _, data = part.partition(b"\r\n\r\n")
        name = re.search(rb'\bname="?([^";\r]*)', head)
        if not name or name[1] == b"file" or b"filename" in head:
            files.append(data)
        else:
            value = (
                int(data) if data.isdigit() and len(data) < 19 else data.decode(errors="replace")
            )
            fields[name[1].decode(errors="replace")] = value
    return fields, files


def _duration(file: bytes) -> int:
    """Estimates the length of a recording in seconds."""
    rate = constants.AUDIO_BYTES_PER_SECOND
    if len(file) >= 36 and file.startswith(b"RIFF") and file[8:16] == b"WAVEfmt ":
        encoding, channels, samples, bits = struct.unpack_from("<HHI6xH", file, 20)
        if encoding == 1 and bits <= 32:
            rate = max(rate, samples * channels * bits // 8)
    return max(1, -(-len(file) // rate))
