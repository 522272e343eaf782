"""Describes how real providers react to an output limit, so that test servers can do the same.

The rules come from public bug reports. They are deliberately independent of the product's own
description of the providers.
"""

from __future__ import annotations

import re
from typing import Any

_TOO_LARGE = (
    "max_tokens is too large: {limit}. This model supports at most {maximum} completion tokens, "
    "whereas you provided {limit}."
)
_BEYOND_CONTEXT = (
    "This model's maximum context length is {maximum} tokens. However, you requested {total} "
    "tokens ({input} in the messages, {limit} in the completion). Please reduce the length of the "
    "messages or completion."
)
# The first pattern that matches the start of a model's name applies.
_OLDER_OPENAI_MODELS = [
    (r"gpt-3\.?5-turbo-(instruct|0301|0613)", 4097, _BEYOND_CONTEXT),
    (r"gpt-3\.?5-turbo|gpt-4-(turbo|vision|1106|0125)|gpt-4o-2024-05-13", 4096, _TOO_LARGE),
    (r"gpt-4(-0314|-0613)?$", 8192, _BEYOND_CONTEXT),
    (r"davinci-002|babbage-002", 16_385, _BEYOND_CONTEXT),
]


def chat_limit_field(provider: str, path: str) -> str:
    """Returns a field with which a Chat Completions request limits this provider's output."""
    version = re.search(r"api-version=(\d{4}-\d\d)", path)
    is_old_azure = provider == "azure" and version is not None and version[1] < "2024-09"
    knows_only_max_tokens = is_old_azure or provider in ("mistral", "deepseek")
    return "max_tokens" if knows_only_max_tokens else "max_completion_tokens"


def honored_limit(provider: str, body: dict[str, Any]) -> int | None:
    """Returns the output limit that the provider applies to a request in one of OpenAI's APIs."""
    newer = None if provider == "deepseek" else body.get("max_completion_tokens")
    return newer or body.get("max_tokens") or body.get("max_output_tokens")


def rejection(
    provider: str, model: str, path: str, body: dict[str, Any], input_tokens: int
) -> tuple[int, str] | None:
    """Returns the status and the message with which the provider rejects a request's limit."""
    if "max_completion_tokens" in body:
        if provider == "mistral":
            return 422, "Extra inputs are not permitted: max_completion_tokens"
        if provider == "azure" and chat_limit_field(provider, path) == "max_tokens":
            return 400, "Unrecognized request argument supplied: max_completion_tokens"
    if provider == "chatgpt" and "max_output_tokens" in body:
        return 400, "Unsupported parameter: max_output_tokens"
    limit = honored_limit(provider, body)
    if provider not in ("openai", "azure") or not limit:
        return None
    for pattern, maximum, message in _OLDER_OPENAI_MODELS:
        if re.match(pattern, model):
            total = limit + (input_tokens if message == _BEYOND_CONTEXT else 0)
            text = message.format(limit=limit, maximum=maximum, input=input_tokens, total=total)
            return (400, text) if total > maximum else None
    return None
