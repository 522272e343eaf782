"""A LiteLLM proxy callback that refuses the tool calls that the Haltgate guardrail cannot see.

Usage: `callbacks: [haltgate.litellm.refuse_unchecked]` under `litellm_settings`.

The proxy sends function calls to the guardrail, which decides them. It forwards everything that it
does not recognize without a check. This callback makes no decisions and needs no connection to the
cluster. It only turns those unchecked paths into errors.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Iterator
from typing import Any, NoReturn

from fastapi import HTTPException
from litellm.integrations.custom_logger import CustomLogger
from pydantic import BaseModel

# LiteLLM's names for the requests whose responses the guardrail checks.
_CHECKED_CALL_TYPES = {"completion", "acompletion", "anthropic_messages", "responses", "aresponses"}
# The requests whose responses contain no tool calls.
_TOOLLESS_CALL_TYPES = {
    prefix + name
    for prefix in ("", "a")
    for name in (
        "embedding",
        "embeddings",
        "image_edit",
        "image_generation",
        "moderation",
        "rerank",
        "speech",
        "text_completion",
        "transcription",
    )
}
# The output items of the Responses API that the guardrail checks.
_CHECKED_ITEMS = {"function_call", "custom_tool_call", "tool_search_call"}
# The output items that ask the client to do nothing. Their tools have run at the model provider.
_PASSIVE_ITEMS = {
    "code_interpreter_call",
    "compaction",
    "file_search_call",
    "image_generation_call",
    "message",
    "reasoning",
    "tool_search_output",
    "web_search_call",
}
_FINAL_EVENTS = {"response.completed", "response.failed", "response.incomplete"}


class _RefuseUnchecked(CustomLogger):
    async def async_pre_call_hook(
        self, user_api_key_dict: Any, cache: Any, data: dict[str, Any], call_type: str
    ) -> None:
        if call_type in _TOOLLESS_CALL_TYPES:
            return
        if call_type not in _CHECKED_CALL_TYPES:
            _refuse("this route", "Use /v1/chat/completions, /v1/messages or /v1/responses.")
        if data.get("functions"):
            _refuse("the legacy `functions` parameter", "Use `tools`.")
        if data.get("background"):
            _refuse("a background response", "Omit `background`.")
        # The proxy or the provider runs these tools before the guardrail sees a response.
        tool_types = {
            tool.get("type") for tool in data.get("tools") or [] if isinstance(tool, dict)
        }
        if "mcp" in tool_types or data.get("mcp_servers"):
            _refuse("an MCP server in the request", "Connect the client to the MCP server.")

    async def async_post_call_success_hook(
        self, data: dict[str, Any], user_api_key_dict: Any, response: Any
    ) -> None:
        for body in _parse([response]):
            _check_formats(body)

    async def async_post_call_streaming_iterator_hook(
        self, user_api_key_dict: Any, response: Any, request_data: dict[str, Any]
    ) -> AsyncGenerator[Any, None]:
        chunks = [chunk async for chunk in response]
        events = list(_parse(chunks))
        for event in events:
            _check_formats(event)
        if _has_unfinished_calls(events):
            _refuse("a tool call in a stream that ended early", "Repeat the request.")
        for chunk in chunks:
            yield chunk


refuse_unchecked = _RefuseUnchecked()
"""The callback to name in the proxy's configuration."""


def _check_formats(body: dict[str, Any]) -> None:
    """Refuses a response or stream event that has a call in a format that the guardrail ignores."""
    for message in _chat_messages(body):
        if message.get("function_call"):
            _refuse("a call in the legacy `function_call` format", "Use `tools`.")
        for call in message.get("tool_calls") or []:
            if call.get("custom") or call.get("type") not in (None, "function"):
                _refuse("a call to a custom tool", "Use a function tool.")
    for item in _output_items(body):
        if item.get("type") not in _CHECKED_ITEMS | _PASSIVE_ITEMS:
            _refuse(f"an output item of type {item.get('type')}", "Use a function tool.")
        if item.get("namespace"):
            # The guardrail receives only the name, which other namespaces can also contain.
            _refuse("a call to a tool in a namespace", "Give each tool a unique name instead.")


def _has_unfinished_calls(events: list[dict[str, Any]]) -> bool:
    """Returns whether a stream has calls but lacks the event that makes the proxy check them."""
    if any(message.get("tool_calls") for event in events for message in _chat_messages(event)):
        return not any(
            event["choices"][0].get("finish_reason") for event in events if event["choices"]
        )
    if any(event.get("content_block", {}).get("type") == "tool_use" for event in events):
        return not any(event.get("delta", {}).get("stop_reason") for event in events)
    # In the Responses API, the proxy checks only the calls that the final event repeats.
    streamed = {call for event in events for call in _call_ids(event)}
    is_final = bool(events) and events[-1].get("type") in _FINAL_EVENTS
    return bool(streamed - _call_ids(events[-1]) if is_final else streamed)


def _chat_messages(body: dict[str, Any]) -> list[dict[str, Any]]:
    choices = body.get("choices") or []
    return [choice.get("message") or choice.get("delta") or {} for choice in choices]


def _output_items(body: dict[str, Any]) -> list[dict[str, Any]]:
    if item := body.get("item"):
        return [item]
    return (body.get("response") or body).get("output") or []


def _call_ids(event: dict[str, Any]) -> set[Any]:
    return {item.get("call_id") for item in _output_items(event) if item["type"] in _CHECKED_ITEMS}


def _parse(chunks: list[Any]) -> Iterator[dict[str, Any]]:
    """Yields the JSON objects in a list of models, dictionaries or parts of an event stream."""
    stream = bytearray()
    for chunk in chunks:
        if isinstance(chunk, BaseModel):
            yield chunk.model_dump(warnings=False)
        elif isinstance(chunk, dict):
            yield chunk
        elif isinstance(chunk, (str, bytes)):
            stream += chunk.encode() if isinstance(chunk, str) else chunk
    for line in stream.splitlines():
        if line.startswith(b"data:") and (data := line[5:].strip()) != b"[DONE]":
            yield json.loads(data)


def _refuse(subject: str, advice: str) -> NoReturn:
    raise HTTPException(400, f"Haltgate cannot check {subject}, so it was refused. {advice}")
