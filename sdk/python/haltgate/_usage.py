"""The token counts of a model call, and an estimate of them for when they are not known."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

# English text has about four bytes per token, and code has about three. Digits, punctuation and
# long runs without spaces, such as hashes, can need a token for each character.
_BYTES_PER_TOKEN = 3
_DENSE_TEXT = re.compile(r"(?<![A-Za-z0-9+/])[A-Za-z0-9+/]{32,}|[^A-Za-z ]")
# Providers add tokens for the role and the boundaries of each message.
_TOKENS_PER_OBJECT = 3
_TOKENS_PER_REQUEST = 16
# A provider scales an image down, so its tokens do not depend on the size of the file.
_IMAGE_TOKENS = 5_000
# The allowance for a document, recording or video. A larger inline file counts by its size.
_FILE_TOKENS = 20_000
_FILE_BYTES_PER_TOKEN = 20
_IMAGE_TYPES = ("image", "image_url", "input_image", "computer_screenshot")
_FILE_TYPES = ("file", "input_file", "document", "audio", "input_audio", "video")
# Encrypted reasoning is billed as the text that it contains, which base64 has made longer.
_ENCRYPTED_FIELDS = ("encrypted_content", "signature", "thoughtSignature", "thought_signature")
_ENCRYPTED_BYTES_PER_TOKEN = 5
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


def estimate_input_tokens(value: object) -> int:
    """Returns a deliberately high estimate of the number of tokens in a prompt.

    Images and files count by their type, and not by the length of their base64 encoding.

    Args:
        value: Everything that the model will read, such as the messages and the tool definitions.
            It can contain JSON values, bytes, dataclasses and pydantic models.
    """
    return _TOKENS_PER_REQUEST + _count(value, ())


def estimate_text_tokens(text: str) -> int:
    """Returns a high estimate of the number of tokens in a text."""
    ascii_text = text.encode("ascii", "ignore").decode()
    ordinary = len(_DENSE_TEXT.sub("", ascii_text))
    # Any other character counts one token for each of its bytes after the first.
    other = len(text.encode(errors="surrogatepass")) - len(text)
    return -(-ordinary // _BYTES_PER_TOKEN) + len(ascii_text) - ordinary + other


def _count(value: Any, parents: tuple[int, ...]) -> int:
    if value is None or id(value) in parents or len(parents) > _MAX_DEPTH:
        return 0
    if isinstance(value, str):
        if value.startswith("data:") and ";base64," in value[:128]:
            return _media_tokens(value.startswith("data:image/"), value)
        return estimate_text_tokens(value)
    if isinstance(value, (bytes, bytearray)):
        return _media_tokens(False, value)
    if isinstance(value, (int, float)):
        return 1 + len(str(value)) // _BYTES_PER_TOKEN
    parents = (*parents, id(value))
    if isinstance(value, (list, tuple, set, frozenset)):
        return sum(_count(item, parents) for item in value)
    if isinstance(value, type):
        schema = getattr(value, "model_json_schema", None)
        return _count(schema() if schema else value.__name__, parents)
    fields = _fields(value)
    if fields is None:
        return estimate_text_tokens(str(value))
    if (media := _media_part_tokens(fields)) is not None:
        return media
    return _TOKENS_PER_OBJECT + sum(
        _count(name, parents)
        + (
            len(str(item)) // _ENCRYPTED_BYTES_PER_TOKEN
            if name in _ENCRYPTED_FIELDS
            else _count(item, parents)
        )
        for name, item in fields.items()
        if item is not None
    )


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
    if kind in _IMAGE_TYPES or mime.startswith("image/"):
        return _IMAGE_TOKENS
    if kind not in _FILE_TYPES and not mime:
        return None
    source = _fields(fields.get("source") or fields.get(kind)) or fields
    if source.get("type") in ("text", "content"):
        return None
    data = source.get("data") or source.get("file_data") or source.get("base64")
    if not isinstance(data, (str, bytes)):
        return _FILE_TOKENS
    if mime.startswith("text/"):
        return len(data) // _BYTES_PER_TOKEN + 1
    return _media_tokens(False, data)


def _media_tokens(is_image: bool, data: str | bytes | bytearray) -> int:
    return _IMAGE_TOKENS if is_image else max(_FILE_TOKENS, len(data) // _FILE_BYTES_PER_TOKEN)
