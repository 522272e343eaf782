"""The requests and responses of the model APIs, as far as they affect the cost.

This module performs no I/O. `ModelRequest` reads what a request can cost and lowers its output
limit. `ResponseMeter` reads the usage from the response, or estimates it. The proxy refuses the
same options and reads the usage in the same way (see `crates/model-api`). Only the estimates
differ.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any, Literal

from haltgate._models.usage import Usage, estimate_input_tokens, estimate_text_tokens
from haltgate._outcome import token_count
from haltgate.verdict import Denied

Json = dict[str, Any]

# The patterns match the end of a path, because a base URL can have any prefix.
_METERED_PATHS = {
    "chat": re.compile(r"/chat/completions$"),
    "responses": re.compile(r"/responses$"),
    "embeddings": re.compile(r"/embeddings$"),
    "messages": re.compile(r"/v1/messages$"),
    "gemini": re.compile(r"/([^/]+):(generateContent|streamGenerateContent)$"),
}
# These requests count tokens, manage files and conversations, cancel work, or obtain credentials.
_FREE_PATHS = re.compile(
    r"(/count_tokens|/input_tokens|:countTokens|:computeTokens|/moderations|[/:]cancel|/oauth/token"
    r"|/v1\w*/files|/uploads(/[^/]+/\w+)?|/conversations(/[^/]+(/items)?)?)$"
)
_PROVIDERS = {"messages": "anthropic", "gemini": "google"}
_LIMIT_FIELDS = {
    "chat": ("max_completion_tokens", "max_tokens"),
    "responses": ("max_output_tokens",),
    "embeddings": (),
    "messages": ("max_tokens",),
    "gemini": ("maxOutputTokens", "max_output_tokens"),
}
# llama-server's own output limit overrides the standard ones. Other servers ignore it.
_LLAMA_LIMIT = "n_predict"
# The fields that multiply the output, including those of llama-server and vLLM.
_CANDIDATE_FIELDS = ("n", "n_cmpl", "best_of", "candidateCount", "candidate_count")
# With these fields, a server could generate more output than the hold covers.
_REFUSED_FIELDS = {
    "responses": (*_LIMIT_FIELDS["chat"], _LLAMA_LIMIT, *_CANDIDATE_FIELDS),
    "gemini": ("generation_config",),
}
# Gemini also accepts the number of a modality.
_OUTPUT_MODALITIES = {"image": "image", "2": "image", "audio": "audio", "3": "audio"}
_PRICE_OPTIONS = ("service_tier", "speed", "inference_geo")
# The types of tools that the application runs. The provider runs all others.
_CLIENT_TOOLS = re.compile(
    r"|function|custom|function_declarations|bash|text_editor|memory|local_shell|apply_patch"
    r"|computer|computer_use|computer_toolset|browser_toolset"
)
_BILLED_TOOLS = {"web_search": "web_searches", "file_search": "storage_searches"}
# The fields with which a request refers to input that is stored at the provider.
_STORED_INPUT = ("previous_response_id", "conversation", "prompt", "cachedContent", "thread")
_GENERATED_FIELDS = re.compile(r"content|text|delta|arguments|partial_json|thinking|reasoning\w*")
_REASONING_MODELS = re.compile(r"(^|/)(o\d|gpt-[5-9]|gemini-[2-9]|grok-[4-9])")

# A lower output limit than these is not worth paying for.
_USEFUL_OUTPUT = 256
_USEFUL_OUTPUT_WITH_REASONING = 1024
# Anthropic requires a thinking budget of at least this, and below the output limit.
_MIN_THINKING_BUDGET = 1024
_MIN_GEMINI_THINKING_BUDGET = 512
# The following are allowances for what a request or an interrupted response does not show.
_STORED_INPUT_TOKENS = 64_000
_TOOL_TOKENS = 1_500
_DEFAULT_SEARCHES = 5
_HIDDEN_REASONING_TOKENS = 8192
_UNDELIVERED_TOKENS = 128
# The estimate for streamed text can be this many times the real count.
_MAX_OVERESTIMATE = 4


def not_metered(what: str) -> Denied:
    """Returns the error for a request that can cost money but cannot be metered."""
    return Denied(
        f"Haltgate cannot meter {what}, so the wrapped client did not send it; use the original "
        "client, inside session.call or session.model_call to count its cost (not_metered)",
        reason="not_metered",
    )


def is_free(method: str, path: str) -> bool:
    """Returns whether a request is known to have no cost of its own."""
    return method in ("GET", "HEAD", "DELETE") or bool(_FREE_PATHS.search(path))


def find_api(method: str, path: str) -> str:
    """Returns the name of the metered API that a request belongs to, or raises `Denied`."""
    for api, pattern in _METERED_PATHS.items():
        if method == "POST" and pattern.search(path):
            return api
    raise not_metered(f"the request {method} {path}")


def check_query(api: str, parameters: Iterable[tuple[str, str]]) -> None:
    """Raises `Denied` if a query parameter, such as `fields`, could remove the usage."""
    for name, value in parameters:
        is_format = name in ("alt", "$alt") and value in ("sse", "json")
        if api == "gemini" and name != "key" and not is_format:
            raise not_metered(f"a request with the query parameter {name}")


class ModelRequest:
    """A request to one of the metered APIs."""

    def __init__(self, api: str, path: str, content: bytes) -> None:
        self.api, self._content = api, content
        self._body = body = _parse_object(content)
        in_path = _METERED_PATHS["gemini"].search(path)
        self.model = in_path[1] if in_path else str(body.get("model") or "")
        self._check_options()
        self.is_streamed = bool(body.get("stream")) or path.endswith(":streamGenerateContent")
        has_usage = _object(body.get("stream_options")).get("include_usage")
        self.adds_usage_chunk = api == "chat" and self.is_streamed and not has_usage
        self.max_output_tokens = self._own_limit()
        """The application's own output limit, or `None` if it set none."""
        options = _object(body.get("generationConfig")) if api == "gemini" else body
        self.candidates = max(1, *(token_count(options.get(name)) for name in _CANDIDATE_FIELDS))
        self.may_reason = self._may_reason()
        self.cache_write = self._cache_write()
        self.price_context: dict[str, str] = {}
        for attempt in reversed(_attempts(body)):
            self.price_context |= _price_context(attempt)
        self.input_tokens = estimate_input_tokens(body)
        if any(body.get(name) for name in _STORED_INPUT):
            self.input_tokens += _STORED_INPUT_TOKENS
        self.hosted_tools: dict[str, int] = {}
        """The highest number of uses of each tool that the provider runs."""
        self._read_tools()

    def model_call_options(self, default_limit: int) -> Json:
        """Returns the keyword arguments for `Session.model_call`."""
        useful = _USEFUL_OUTPUT_WITH_REASONING if self.may_reason else _USEFUL_OUTPUT
        if any(_object(a.get("thinking")).get("budget_tokens") for a in _attempts(self._body)):
            useful = 2 * _MIN_THINKING_BUDGET
        limit = default_limit if self.max_output_tokens is None else self.max_output_tokens
        tools = self.hosted_tools
        details = {unit: tools[name] for name, unit in _BILLED_TOOLS.items() if name in tools}
        # The cluster applies the price of a modality to all output, whatever the count is.
        details |= {f"output_{modality}_tokens": 1 for modality in self._output_modalities()}
        return {
            "input_tokens": self.input_tokens,
            "max_output_tokens": limit,
            "min_output_tokens": useful,
            "provider": _PROVIDERS.get(self.api, "openai"),
            "candidates": self.candidates,
            "cache_write": self.cache_write,
            "price_context": self.price_context,
            "hosted_tools": list(tools),
            "usage_details": details,
        }

    def content(self, limit: int) -> bytes:
        """Returns the body to send, with an output limit and the option that reports the usage."""
        if limit == self.max_output_tokens and not self.adds_usage_chunk:
            return self._content
        body = _parse_object(self._content)
        if self.adds_usage_chunk:
            body["stream_options"] = {**_object(body.get("stream_options")), "include_usage": True}
        if self.api == "gemini":
            config = body["generationConfig"] = _object(body.get("generationConfig"))
            thinking = _object(config.get("thinkingConfig"))
            for name in "thinkingBudget", "thinking_budget":
                _lower_thinking_budget(thinking, name, limit, _MIN_GEMINI_THINKING_BUDGET)
        if self.max_output_tokens is None:
            owner = body["generationConfig"] if self.api == "gemini" else body
            owner[_LIMIT_FIELDS[self.api][0]] = limit
        for options, name in self._limit_fields(body):
            options[name] = min(token_count(options[name]), limit)
            thinking = _object(options.get("thinking"))
            _lower_thinking_budget(thinking, "budget_tokens", limit, _MIN_THINKING_BUDGET)
        return json.dumps(body, separators=(",", ":")).encode()

    def _check_options(self) -> None:
        """Raises `Denied` if the request has an option whose cost a hold cannot cover."""
        body = self._body
        if not self.model:
            raise not_metered("a request that names no model")
        if body.get("background"):
            raise not_metered("a background response")
        for name in _REFUSED_FIELDS.get(self.api, ()):
            if body.get(name) is not None:
                raise not_metered(f"a request with the field {name}")
        advisors = [tool for tool in _objects(body.get("tools")) if _tool_name(tool) == "advisor"]
        models = [each.get("model") for each in (*_objects(body.get("fallbacks")), *advisors)]
        for model in *models, *_as_list(body.get("models")):
            if model not in (None, self.model):
                raise not_metered(f"a request that also uses the model {model}")

    def _own_limit(self) -> int | None:
        if self.api == "embeddings":
            return 0
        fields = self._limit_fields(self._body)
        # Some servers take zero or less to mean no limit. Anthropic uses zero to fill its cache.
        minimum = 0 if self.api == "messages" else 1
        for options, name in fields:
            if not isinstance(options[name], (int, float)) or options[name] < minimum:
                raise not_metered(f"a request whose {name} is {options[name]!r}")
        if all(name == _LLAMA_LIMIT for _, name in fields):
            return None
        return max(token_count(options[name]) for options, name in fields)

    def _output_modalities(self) -> set[str]:
        """Returns the kinds of output, other than text, that the response can contain."""
        config = _object(self._body.get("generationConfig"))
        names = [
            *_as_list(self._body.get("modalities")),
            *_as_list(config.get("responseModalities") or config.get("response_modalities")),
        ]
        if self.api == "gemini" and "-image" in self.model:
            # These models generate images without being asked to.
            names.append("image")
        return set(filter(None, (_OUTPUT_MODALITIES.get(str(name).lower()) for name in names)))

    def _limit_fields(self, body: Json) -> list[tuple[Json, str]]:
        """Returns each object that has an output limit, with the name of the field."""
        names = (*_LIMIT_FIELDS[self.api], *([_LLAMA_LIMIT] if self.api == "chat" else []))
        is_gemini = self.api == "gemini"
        owners = [_object(body.get("generationConfig"))] if is_gemini else _attempts(body)
        return [(owner, name) for owner in owners for name in names if owner.get(name) is not None]

    def _may_reason(self) -> bool:
        body = self._body
        if self.api == "messages":
            return _object(body.get("thinking")).get("type") not in (None, "disabled")
        thinking = _object(_object(body.get("generationConfig")).get("thinkingConfig"))
        if thinking.get("thinkingBudget", thinking.get("thinking_budget")) == 0:
            return False
        effort = body.get("reasoning_effort") or _object(body.get("reasoning")).get("effort")
        return effort != "none" if effort else bool(_REASONING_MODELS.search(self.model))

    def _cache_write(self) -> Literal["none", "default", "long"]:
        markers = [item["cache_control"] for item in _walk(self._body) if item.get("cache_control")]
        if self.api in ("chat", "responses"):
            # OpenAI writes to its cache without being asked, and charges for that on newer models.
            markers.append(self._body.get("prompt_cache_options"))
        if any(_object(marker).get("ttl") not in (None, "5m", "30m") for marker in markers):
            return "long"
        return "default" if markers else "none"

    def _read_tools(self) -> None:
        body = self._body
        tools = _objects(body.get("tools"))
        for item in _objects(body.get("input")):
            if item.get("type") in ("additional_tools", "tool_search_output"):
                tools += _objects(item.get("tools"))
        tools += [{**server, "type": "mcp"} for server in _objects(body.get("mcp_servers"))]
        if self.api == "chat" and ("web_search_options" in body or "-search-" in self.model):
            tools.append({"type": "web_search", "max_uses": 1})
        while tools:
            tool = tools.pop(0)
            if tool.get("type") == "namespace":
                tools += _objects(tool.get("tools"))
                continue
            uses = token_count(tool.get("max_uses") or body.get("max_tool_calls"))
            for name in _gemini_tool_names(tool) if self.api == "gemini" else [_tool_name(tool)]:
                if name == "image_generation":
                    # The usage omits the fee for the images.
                    raise not_metered("a request with the tool image_generation")
                if name not in ("", "function", "custom", "function_declarations"):
                    # The provider adds its own definition of the tool to the input.
                    self.input_tokens += _TOOL_TOKENS
                if not _CLIENT_TOOLS.fullmatch(name):
                    self.hosted_tools[name] = uses or _DEFAULT_SEARCHES


class ResponseMeter:
    """Collects what a response reveals about its cost."""

    def __init__(self, request: ModelRequest, limit: int) -> None:
        self._request = request
        self._max_output = limit * request.candidates
        self._model = request.model
        self._price_context: dict[str, str] = {}
        self._reported: Json = {}
        self._uses: Counter[str] = Counter()
        self._output_seen = 0
        # Whether the provider has stopped generating.
        self._has_ended = False
        # Whether `_reported` covers all output that has arrived.
        self._is_usage_current = False
        self._finished_candidates: set[object] = set()
        self.is_complete = False
        """Whether the last event of a stream has arrived."""

    def read_body(self, content: bytes) -> None:
        """Reads a response that is not streamed."""
        if body := _parse_object(content):
            self._count_output(body)
            self._read_response(body)
            self._has_ended = self._is_usage_current = True

    def read_event(self, event: bytes) -> bool:
        """Reads a server-sent event, and returns whether the application should receive it."""
        data = b"\n".join(line[5:] for line in event.splitlines() if line.startswith(b"data:"))
        if data.strip() == b"[DONE]":
            self._has_ended = self.is_complete = True
        body = _parse_object(data)
        kind = str(body.get("type"))
        if self._request.api == "responses":
            self._count_output({"delta": body.get("delta")})
            if kind in ("response.completed", "response.incomplete", "response.failed"):
                self._has_ended = self.is_complete = True
            self._read_response(_object(body.get("response")))
        elif self._request.api == "messages":
            self._count_output(body.get("delta"))
            self._read_response(_object(body.get("message")) or body)
            if kind == "message_start":
                self._is_usage_current = False
            self._has_ended |= kind == "message_delta"
            self.is_complete |= kind == "message_stop"
        else:
            candidates = _objects(body.get("choices") or body.get("candidates"))
            self._count_output(candidates)
            self._read_response(body)
            for candidate in candidates:
                if candidate.get("finish_reason") or candidate.get("finishReason"):
                    self._finished_candidates.add(token_count(candidate.get("index")))
            self._has_ended |= len(self._finished_candidates) >= self._request.candidates
            self._has_ended |= bool(_object(body.get("promptFeedback")).get("blockReason"))
            return not (self._request.adds_usage_chunk and body.get("usage") and not candidates)
        return True

    def usage(self) -> Usage:
        """Returns the reported usage, or else an estimate that is never zero."""
        request = self._request
        usage = _USAGE_READERS[request.api](self._reported)
        has_input = usage.input_tokens > 0
        is_plausible = usage.output_tokens > 0 or (has_input and not self._output_seen)
        has_output = self._has_ended and self._is_usage_current and is_plausible
        output = usage.output_tokens
        if not has_input:
            tokens = request.input_tokens
            writes = tokens if request.api == "messages" and request.cache_write != "none" else 0
            long_writes = writes if request.cache_write == "long" else 0
            usage = Usage(tokens, 0, 0, writes, {"cache_write_1h_tokens": long_writes})
        searches = int(request.api == "chat" and "web_search" in request.hosted_tools)
        return replace(
            usage,
            output_tokens=output if has_output else max(output, self._estimate_output()),
            details={"web_searches": searches, **self._uses, **usage.details},
            model=self._model,
            price_context=self._price_context,
            estimated=not (has_input and has_output),
        )

    def _estimate_output(self) -> int:
        # Without a stream, nothing shows how far the provider got, and it does not stop early.
        if not self._has_ended and not self._request.is_streamed:
            return self._max_output
        if self._output_seen > _MAX_OVERESTIMATE * self._max_output:
            # The server has ignored the limit.
            return self._output_seen
        hidden = max(_HIDDEN_REASONING_TOKENS, self._output_seen) if self._request.may_reason else 0
        undelivered = 1 if self._has_ended else _UNDELIVERED_TOKENS
        return min(self._max_output, self._output_seen + hidden + undelivered)

    def _count_output(self, value: Any) -> None:
        for item in _walk(value):
            for name, field in item.items():
                is_text = isinstance(field, str) and _GENERATED_FIELDS.fullmatch(name)
                if field and (is_text or name in ("args", "input")):
                    self._output_seen += estimate_text_tokens(str(field))
                    self._is_usage_current = False

    def _read_response(self, response: Json) -> None:
        """Reads a whole response, or the part of one that an event carries."""
        usage = _object(response.get("usage") or response.get("usageMetadata"))
        # Counters in a stream are totals, so a later value replaces an earlier one.
        self._reported |= {name: value for name, value in usage.items() if value is not None}
        self._is_usage_current |= bool(usage)
        self._price_context |= _price_context(response) | _price_context(usage)
        fallbacks = [
            i for i in _objects(usage.get("iterations")) if "fallback" in str(i.get("type"))
        ]
        for source in response, *fallbacks:
            model = source.get("model") or source.get("modelVersion")
            self._model = model if model and isinstance(model, str) else self._model
        uses: Counter[str] = Counter()
        for item in _objects(response.get("output")):
            unit = _BILLED_TOOLS.get(str(item.get("type")).removesuffix("_call"))
            if unit and _object(item.get("action")).get("type", "search") == "search":
                uses[unit] += 1
        for candidate in _objects(response.get("candidates")):
            queries = _object(candidate.get("groundingMetadata")).get("webSearchQueries")
            uses["web_searches"] += len(queries) if isinstance(queries, list) else 0
        self._uses |= uses


def _openai_usage(usage: Json, input: str = "input", output: str = "output") -> Usage:
    inputs, outputs = (_object(usage.get(f"{word}_tokens_details")) for word in (input, output))
    tokens_in, tokens_out = (token_count(usage.get(f"{word}_tokens")) for word in (input, output))
    if tokens_in:
        # Some compatible servers count reasoning only in the total.
        tokens_out = max(tokens_out, token_count(usage.get("total_tokens")) - tokens_in)
    writes = _object(inputs.get("cache_write_tokens_details"))
    details = _counts(
        cache_write_1h_tokens=writes.get("ttl_12h_tokens"),
        input_audio_tokens=inputs.get("audio_tokens"),
        input_image_tokens=inputs.get("image_tokens"),
        output_audio_tokens=outputs.get("audio_tokens"),
        output_reasoning_tokens=outputs.get("reasoning_tokens"),
    )
    cached = token_count(inputs.get("cached_tokens"))
    return Usage(
        tokens_in, tokens_out, cached, token_count(inputs.get("cache_write_tokens")), details
    )


def _chat_usage(usage: Json) -> Usage:
    return _openai_usage(usage, "prompt", "completion")


def _messages_usage(usage: Json) -> Usage:
    # The top-level counts do not include these iterations.
    iterations = _objects(usage.get("iterations"))
    parts = [usage, *(i for i in iterations if i.get("type") in ("compaction", "advisor_message"))]

    def total(name: str, group: str = "") -> int:
        return sum(token_count((_object(p.get(group)) if group else p).get(name)) for p in parts)

    reads, writes = total("cache_read_input_tokens"), total("cache_creation_input_tokens")
    details = _counts(
        cache_write_5m_tokens=total("ephemeral_5m_input_tokens", "cache_creation"),
        cache_write_1h_tokens=total("ephemeral_1h_input_tokens", "cache_creation"),
        output_reasoning_tokens=total("thinking_tokens", "output_tokens_details"),
        web_searches=total("web_search_requests", "server_tool_use"),
    )
    # Anthropic's count of input tokens excludes those that involve the cache.
    tokens_in = total("input_tokens") + reads + writes
    return Usage(tokens_in, total("output_tokens"), reads, writes, details)


def _gemini_usage(usage: Json) -> Usage:
    def count(name: str) -> int:
        return token_count(usage.get(f"{name}TokenCount"))

    details = _counts(output_reasoning_tokens=count("thoughts"))
    modalities = {"AUDIO": "audio", "IMAGE": "image", "DOCUMENT": "image", "VIDEO": "video"}
    for field, unit in (
        ("prompt", "input_{}_tokens"),
        ("toolUsePrompt", "input_{}_tokens"),
        ("cache", "cache_{}_read_tokens"),
        ("candidates", "output_{}_tokens"),
    ):
        for detail in _objects(usage.get(f"{field}TokensDetails")):
            if modality := modalities.get(str(detail.get("modality"))):
                details[unit.format(modality)] += token_count(detail.get("tokenCount"))
    tokens_in = count("prompt") + count("toolUsePrompt")
    tokens_out = count("candidates") + count("thoughts")
    return Usage(tokens_in, tokens_out, count("cachedContent"), 0, details)


_USAGE_READERS: dict[str, Callable[[Json], Usage]] = {
    "chat": _chat_usage,
    "responses": _openai_usage,
    "embeddings": _chat_usage,
    "messages": _messages_usage,
    "gemini": _gemini_usage,
}


def _price_context(fields: Json) -> dict[str, str]:
    traffic = str(fields.get("trafficType"))
    tier = traffic.startswith("ON_DEMAND") and (traffic[len("ON_DEMAND_") :] or "standard")
    options = {"service_tier": fields.get("serviceTier") or tier, **fields}
    return {
        name: options[name].lower().removeprefix("service_tier_")
        for name in _PRICE_OPTIONS
        if options.get(name) and isinstance(options[name], str)
    }


def _tool_name(tool: Json) -> str:
    """Returns the type of a tool without its version, as in `web_search_20250305`."""
    kind = str(tool.get("type") or "").rstrip("0123456789_").removesuffix("_preview")
    if kind in ("mcp", "mcp_toolset"):
        return f"mcp__{tool.get('server_label') or tool.get('mcp_server_name') or tool.get('name')}"
    if kind == "shell" and _object(tool.get("environment")).get("type", "local") == "local":
        return "local_shell"
    return "custom" if tool.get("execution") == "client" else kind


def _gemini_tool_names(tool: Json) -> Iterator[str]:
    for key, value in tool.items():
        name = re.sub(r"[A-Z]", lambda match: f"_{match[0].lower()}", key)
        if name == "mcp_servers":
            yield from (f"mcp__{server.get('name')}" for server in _objects(value))
        elif value is not None:
            yield "web_search" if name.startswith("google_search") else name


def _lower_thinking_budget(thinking: Json, name: str, limit: int, minimum: int) -> None:
    """Keeps a thinking budget below the output limit, leaving room for the answer."""
    if token_count(thinking.get(name)) >= limit:
        thinking[name] = min(thinking[name], max(minimum, limit - min(1024, limit // 2)))


def _attempts(body: Json) -> list[Json]:
    """Returns a request and its fallbacks, each of which can have its own limits and options."""
    return [body, *_objects(body.get("fallbacks"))]


def _counts(**counts: Any) -> Counter[str]:
    return +Counter({name: token_count(count) for name, count in counts.items()})


def _parse_object(content: bytes) -> Json:
    """Returns a JSON object, or an empty one if the content is anything else."""
    try:
        return _object(json.loads(content))
    except (ValueError, RecursionError):
        return {}


def _object(value: Any) -> Json:
    return value if isinstance(value, dict) else {}


def _objects(value: Any) -> list[Json]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _walk(value: Any) -> Iterator[Json]:
    """Yields every object in a JSON value."""
    stack = [value]
    while stack:
        item = stack.pop()
        if isinstance(item, dict):
            yield item
            stack += item.values()
        elif isinstance(item, list):
            stack += item
