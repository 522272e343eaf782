"""Estimates the tokens of requests and responses.

`crates/model-api/src/estimate.rs` is the reference.
"""

from __future__ import annotations

import functools
import re
import unicodedata
from collections.abc import Callable
from typing import Any

from haltgate._models import constants
from haltgate._models.json_values import Json, at, has, items, members, objects, text

_ENCRYPTED_KEYS = {
    *("encrypted_content", "encrypted_index", "thoughtSignature", "thought_signature"),
    "redactedContent",
}
_NOT_GENERATED_KEYS = {"type", "role", "id", "call_id", "index", "status", "logprobs"}
_BY_KIND = {"image": constants.IMAGE, "audio": constants.AUDIO, "video": constants.VIDEO}
# The allowance for each type of a part, and each key that has the part's payload.
_ALLOWANCES = {
    (kind, key): allowance
    for kinds, keys, allowance in (
        ("image", "source", constants.IMAGE),
        ("image_url input_image computer_screenshot", "image_url file_id", constants.IMAGE),
        ("image_generation_call", "result", constants.IMAGE),
        ("input_audio audio_url", "input_audio audio_url", constants.AUDIO),
        ("input_video video_url", "input_video video_url", constants.VIDEO),
        ("input_file", "file_data file_url file_id", constants.FILE),
        ("document_url", "document_url", constants.FILE),
        ("file", "file", constants.FILE),
    )
    for kind in kinds.split()
    for key in keys.split()
}
_PIECES = re.compile(r"[A-Za-z0-9]+|[^A-Za-z0-9]+")
_SPACE_BEFORE_DIGIT = re.compile(r" [0-9]")
_PUNCTUATION = frozenset(r"""!"#$%&'()*+,-./:;<=>?@[\]^_`{|}~""")
# Longer pieces rarely repeat, and would fill the cache's memory.
_MAX_CACHED_PIECE = 32

_TokenCounter = Callable[[str], int]


def text_tokens(value: str) -> int:
    """Returns a high estimate of the number of tokens in a text."""
    return -(-_text_cost(value) // 100)


def max_input_tokens(body: Json) -> int:
    """Returns the most tokens that any tokenizer can count for a request."""
    return input_tokens(body, _max_text_tokens)


def _max_text_tokens(value: str) -> int:
    forms = value, unicodedata.normalize("NFKC", value)
    return max(len(form.encode(errors="surrogatepass")) for form in forms) + 2


def input_tokens(value: Any, count: _TokenCounter = text_tokens) -> int:
    """Estimates the tokens of a request, or of a part of its messages."""
    if isinstance(value, list):
        return sum(input_tokens(item, count) + 1 for item in value)
    if not isinstance(value, dict):
        return _literal(value, count)
    tokens = 0
    for key, member in value.items():
        if isinstance(member, str) and _is_encrypted(value, key):
            tokens += -(-len(member) // constants.ENCRYPTED_BYTES_PER_TOKEN)
        elif (media := _media(value, key, count)) is not None:
            tokens += media
        # In a block with a type, `input` has the arguments of a call.
        elif key in constants.CONTENT_KEYS or (key == "input" and not has(value, "type")):
            tokens += count(key) + input_tokens(member, count) + 1
        else:
            tokens += _literal({key: member}, count)
    return tokens


def output_tokens(value: Any) -> int:
    """Estimates the tokens that the model generated for a part of a response."""
    if value is None:
        return 0
    if isinstance(value, list):
        return sum(map(output_tokens, value))
    if not isinstance(value, dict):
        # Rounding up would nearly double a stream that has one token in each event.
        cost = _text_cost(_scalar(value))
        return cost and max(1, (cost + 50) // 100)
    tokens = 0
    for key, member in value.items():
        if key in _NOT_GENERATED_KEYS or _is_encrypted(value, key):
            continue
        if key in ("input", "args") and isinstance(member, dict):
            tokens += _literal(member)
        elif key == "audio" and has(member, "data"):
            tokens += -(-len(text(member, "data")) // constants.AUDIO_BYTES_PER_TOKEN)
            tokens += output_tokens(member.get("transcript"))
        else:
            tokens += _media(value, key) or output_tokens(member)
    return tokens


def has_media(body: Json) -> bool:
    """Returns whether a request has a part that is not known to be text."""
    return any(
        any(_allowance(each, key) is not None for key in each)
        or any(
            text(part, "type") not in constants.TEXT_PARTS
            and members(part).keys() - constants.CONVERSE_TEXT_PARTS
            for part in items(each, "content")
        )
        for each in objects(body)
    )


def attachments(value: Any) -> list[bool]:
    """Returns for each attachment whether it is an image that the provider scales down."""
    found = [each for item in items(value) for each in attachments(item)]
    for key, member in members(value).items():
        if (allowance := _allowance(value, key)) is None:
            found += attachments(member)
        else:
            is_original = "original" in (text(value, "detail"), text(member, "detail"))
            found.append(allowance == constants.IMAGE and not is_original)
    return found


def _literal(value: Any, count: _TokenCounter = text_tokens) -> int:
    """Estimates the tokens of a value that the model reads entirely as text."""
    if isinstance(value, list):
        return sum(_literal(item, count) + 1 for item in value)
    if isinstance(value, dict):
        return sum(count(key) + _literal(member, count) + 1 for key, member in value.items())
    return 1 if value is None else count(_scalar(value))


def _scalar(value: object) -> str:
    return value if isinstance(value, str) else str(value).lower()


def _is_encrypted(part: Json, key: str) -> bool:
    if key == "data":
        return text(part, "type") in ("redacted_thinking", "reasoning.encrypted")
    return key in _ENCRYPTED_KEYS or (key == "signature" and has(part, "type"))


def _media(part: Json, key: str, count: _TokenCounter = text_tokens) -> int | None:
    """Estimates a member that is an attachment. Everything next to the payload counts as text."""
    if (allowance := _allowance(part, key)) is None:
        return None
    return allowance + sum(
        _literal({name: value}, count)
        for name, value in members(part, key).items()
        if not (name in constants.PAYLOAD_KEYS and isinstance(value, str))
        and not (name == "source" and _is_converse_file(value))
    )


def _is_converse_file(source: Any) -> bool:
    return len(members(source)) == 1 and has(source, "bytes", "s3Location")


def _allowance(part: Json, key: str) -> int | None:
    member = part[key]
    if not isinstance(member, (dict, str)):
        return None
    kind = text(part, "type")
    if allowance := _ALLOWANCES.get((kind, key)):
        return allowance
    if isinstance(member, str):
        return None
    if not kind and key in (*_BY_KIND, "document") and _is_converse_file(at(member, "source")):
        return _BY_KIND.get(key, constants.FILE)
    if (kind, key) == ("document", "source") and text(member, "type") in ("base64", "url", "file"):
        return constants.FILE
    if key not in ("inlineData", "inline_data", "fileData", "file_data"):
        return None
    kind = (text(member, "mimeType") or text(member, "mime_type")).partition("/")[0]
    if kind == "text" and isinstance(member.get("data"), str):
        return -(-len(member["data"]) // 3)
    return _BY_KIND.get(kind, constants.FILE)


def _text_cost(value: str) -> int:
    """Returns the cost of a text, in hundredths of a token."""
    # A text is read as if it followed a line break, whose own cost is subtracted.
    pieces = _PIECES.findall(f"\n{value}")
    cost = sum(
        _cached_piece_cost(piece) if len(piece) <= _MAX_CACHED_PIECE else _piece_cost(piece)
        for piece in pieces
    )
    return cost + 100 * (len(_SPACE_BEFORE_DIGIT.findall(value)) - 1)


def _piece_cost(piece: str) -> int:
    if piece.isascii() and piece.isalnum():
        return _word_cost(piece)
    cost, previous = 0, ""
    for character in piece:
        if character == " ":
            cost += 15 if previous == " " else 60 if previous == "\n" else 0
        elif character == previous and character.isascii():
            cost += 50
        elif character in _PUNCTUATION and previous in _PUNCTUATION:
            cost += 70
        else:
            cost += 100 if character < "\u0800" else 200 if character <= "\uffff" else 400
        previous = character
    return cost


_cached_piece_cost = functools.lru_cache(maxsize=16_384)(_piece_cost)


def _word_cost(word: str) -> int:
    cost, previous, letters, consonants = 0, "0", 0, 0
    for character in word:
        is_upper = character.isupper()
        if character.isdigit() or previous.isdigit() or (is_upper and previous.islower()):
            letters = consonants = 0
        letters += 1
        consonants = 0 if character in "aeiouyAEIOUY" else consonants + 1
        if letters == 1:
            cost += 100
        elif letters > 12 or consonants > 3:
            cost += 70
        else:
            cost += 45 if is_upper else 28 if letters > 4 else 0
        previous = character
    looks_random = len(word) >= 6 and not word.isalpha()
    return max(cost, len(word) * 92) if looks_random else cost
