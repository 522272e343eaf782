"""The token counts of a model call, and an estimate of them for when they are not known."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal

_BYTES_PER_TOKEN = 3
_TOKENS_PER_REQUEST = 16
# A provider scales an image down, so its tokens do not depend on the size of the file.
_IMAGE_TOKENS = 5_000
_BASE64 = re.compile("(?<=['\",])[A-Za-z0-9+/]{15000,}")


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
    """Returns a rough estimate of the tokens in a prompt: one for every three bytes of its text.

    This is high for prose and code. A long Base64 string counts as one image. Add your own allowance
    for documents, recordings, and anything that the prompt only refers to.

    Args:
        value: Everything that the model will read, such as the messages and the tool definitions.
    """
    text, images = _BASE64.subn("", str(value))
    size = len(text.encode(errors="replace"))
    return _TOKENS_PER_REQUEST + size // _BYTES_PER_TOKEN + images * _IMAGE_TOKENS
