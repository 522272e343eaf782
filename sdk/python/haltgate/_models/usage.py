"""The token counts of a model call, and an estimate of them for when they are not known."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

from haltgate._models import constants
from haltgate._models.constants import CONTENT_KEYS, ENCRYPTED_BYTES_PER_TOKEN
from haltgate._models.estimate import text_tokens

_BYTES_PER_TOKEN = 3
# Providers add tokens for the role and the boundaries of each message.
_TOKENS_PER_OBJECT = 3
_TOKENS_PER_REQUEST = 16
# A provider scales an image down, so its tokens do not depend on the size of the file.
_IMAGE_TOKENS = 5_000
# The allowance for a document, recording or video. A larger inline file counts by its size.
_FILE_TOKENS = 20_000
_FILE_BYTES_PER_TOKEN = 20
_IMAGE_TYPES = ("image", "image_url", "input_image", "computer_screenshot", "image_generation_call")
_FILE_TYPES = (
    *("file", "input_file", "document"),
    *("audio", "input_audio", "audio_url", "video", "input_video", "video_url"),
)
# The fields that lead to the parts of a message. Elsewhere, such as in a schema or in the arguments
# of a tool call, the model reads an object as text even if it looks like an image.
_CONTENT_FIELDS = (
    *CONTENT_KEYS,
    *("items", "inlineData", "inline_data", "fileData", "file_data", "extras"),
)
# The fields that contain the data or the URL of an image or a file.
_PAYLOAD_FIELDS = ("data", "base64", "file_data", "result", "url", "uri", "image_url")
# Encrypted reasoning is billed as the text that it contains, which base64 has made longer.
_ENCRYPTED_FIELDS = (
    *("encrypted_content", "encrypted_index"),
    *("signature", "thoughtSignature", "thought_signature"),
)
_ENCRYPTED_TYPES = ("redacted_thinking", "reasoning.encrypted")
_MAX_DEPTH = 64


@dataclass(frozen=True, slots=True)
class Usage:
    """The tokens that one model call used."""

    input_tokens: int
    """All input tokens, including those that were read from or written to a cache."""
    output_tokens: int
    """All output tokens, including those used for reasoning."""
    cache_read_tokens: int = 0
    """The part of `input_tokens` that was read from a cache."""
    cache_write_tokens: int = 0
    """The part of `input_tokens` that was written to a cache."""
    details: Mapping[str, int] = field(default_factory=dict)
    """Counts that have their own price, such as `cache_write_1h_tokens` and `web_searches`."""
    model: str | None = None
    """The model that answered. The default is the model that was requested."""
    price_context: Mapping[str, str] = field(default_factory=dict)
    """Properties of the response that select a price, such as `service_tier`."""
    estimated: bool = False
    """Whether the counts are an estimate and were not reported by the provider."""
    cost: Decimal | None = None
    """The cost in US dollars that the provider stated. It replaces the list price."""
    fee: Decimal | None = None
    """A further cost in US dollars that the price table lacks, such as that of a hosted tool."""


def estimate_input_tokens(value: object) -> int:
    """Returns a deliberately high estimate of the number of tokens in a prompt.

    An image or a file in a message counts by its type, and not by the length of its base64
    encoding. Everything else counts as text.

    Args:
        value: Everything that the model will read, such as the messages and the tool definitions.
            It can contain JSON values, bytes, dataclasses and pydantic models.
    """
    return _TOKENS_PER_REQUEST + _count(value, (), is_content=True)


def _lost_output(reported: Usage | None, seen: int) -> int:
    """Estimates the output tokens that a broken stream has lost, as `estimate.rs` does."""
    if reported:
        seen += (reported.input_tokens - reported.cache_read_tokens) // constants.INPUT_PER_OUTPUT
        seen += reported.cache_read_tokens // constants.CACHED_INPUT_PER_OUTPUT
    return max(constants.UNDELIVERED_OUTPUT, seen)


def _count(value: Any, parents: tuple[int, ...], is_content: bool = False) -> int:
    """Estimates the tokens of a value. It can contain images and files only if `is_content`."""
    if value is None or id(value) in parents or len(parents) > _MAX_DEPTH:
        return 0
    if isinstance(value, str):
        return text_tokens(value)
    if isinstance(value, (bytes, bytearray)):
        return _file_tokens(value)
    if isinstance(value, (int, float)):
        return 1 + len(str(value)) // _BYTES_PER_TOKEN
    parents = (*parents, id(value))
    if isinstance(value, (list, tuple, set, frozenset)):
        return sum(_count(item, parents, is_content) for item in value)
    if isinstance(value, type):
        schema = getattr(value, "model_json_schema", None)
        return _count(schema() if schema else value.__name__, parents)
    fields = _fields(value)
    if fields is None:
        return text_tokens(str(value))
    if is_content and (media := _media_part_tokens(fields)) is not None:
        return media + _count(_without_payload(fields), parents)
    tokens = _TOKENS_PER_OBJECT
    for name, item in fields.items():
        if is_content and isinstance(item, (str, bytes)) and _is_encrypted(fields, name):
            tokens += len(item) // ENCRYPTED_BYTES_PER_TOKEN
        elif item is not None:
            # In a part that has a type, `input` contains the arguments of a tool call.
            has_parts = name in _CONTENT_FIELDS or (name == "input" and "type" not in fields)
            tokens += _count(name, parents) + _count(item, parents, is_content and has_parts)
    return tokens


def _is_encrypted(fields: Mapping[Any, Any], name: object) -> bool:
    return name in _ENCRYPTED_FIELDS or (name == "data" and fields.get("type") in _ENCRYPTED_TYPES)


def _fields(value: Any) -> Mapping[Any, Any] | None:
    """Returns the fields of a mapping, dataclass or pydantic model, without copying the values."""
    if isinstance(value, Mapping):
        return value
    if dataclasses.is_dataclass(value):
        return {item.name: getattr(value, item.name, None) for item in dataclasses.fields(value)}
    if hasattr(type(value), "model_fields"):
        return {**vars(value), **(getattr(value, "model_extra", None) or {})}
    return None


def _media_part_tokens(fields: Mapping[Any, Any]) -> int | None:
    """Returns the tokens of an image or file in a message, or `None` for any other object."""
    kind = fields.get("type")
    kind = kind if isinstance(kind, str) else ""
    mime = str(fields.get("mimeType") or fields.get("mime_type") or fields.get("media_type") or "")
    url = fields.get("url")
    if not mime and isinstance(url, str) and url.startswith("data:"):
        mime = url[len("data:") : 64]
    if kind in _IMAGE_TYPES or mime.startswith("image/"):
        return _IMAGE_TOKENS
    if kind not in _FILE_TYPES and not mime:
        return None
    source = _fields(fields.get("source") or fields.get(kind)) or fields
    if source.get("type") in ("text", "content"):
        return None
    data = next(filter(None, map(source.get, _PAYLOAD_FIELDS)), None)
    if not isinstance(data, (str, bytes)):
        return _FILE_TOKENS
    if mime.startswith("text/"):
        return len(data) // _BYTES_PER_TOKEN + 1
    return _file_tokens(data)


def _without_payload(part: Mapping[Any, Any]) -> dict[Any, Any]:
    """Returns the fields of an image or file that its allowance does not cover."""

    def other_fields(fields: Mapping[Any, Any]) -> dict[Any, Any]:
        return {
            name: item
            for name, item in fields.items()
            if not (name in _PAYLOAD_FIELDS and isinstance(item, (str, bytes, bytearray)))
        }

    rest = other_fields(part)
    for name in "source", str(part.get("type")):
        if source := _fields(rest.get(name)):
            rest[name] = other_fields(source)
    return rest


def _file_tokens(data: str | bytes | bytearray) -> int:
    return max(_FILE_TOKENS, len(data) // _FILE_BYTES_PER_TOKEN)
