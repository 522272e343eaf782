"""Reads the JSON of requests and responses, in which any value can be missing or malformed."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

Json = dict[str, Any]


def parse(content: bytes | str) -> Any:
    """Returns a JSON value, or `None` if the content is not one."""
    try:
        return json.loads(content)
    except (ValueError, RecursionError):
        return None


def dump(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def at(value: Any, *keys: str) -> Any:
    """Returns the value at a path of keys, or `None`."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def has(value: Any, *keys: str) -> bool:
    """Returns whether an object has any of the keys, with a value other than `null`."""
    return any(at(value, key) is not None for key in keys)


def text(value: Any, *keys: str) -> str:
    found = at(value, *keys)
    return found if isinstance(found, str) else ""


def items(value: Any, *keys: str) -> list[Any]:
    found = at(value, *keys)
    return found if isinstance(found, list) else []


def members(value: Any, *keys: str) -> Json:
    found = at(value, *keys)
    return found if isinstance(found, dict) else {}


def repeated(value: Any) -> list[Any]:
    """Returns the elements of a list. Google's APIs accept a single value in place of one."""
    return value if isinstance(value, list) else [] if value is None else [value]


def objects(value: Any) -> Iterator[Json]:
    """Yields every object in a value."""
    stack = [value]
    while stack:
        item = stack.pop()
        if isinstance(item, dict):
            yield item
            stack += item.values()
        elif isinstance(item, list):
            stack += item


def snake_case(name: str) -> str:
    return re.sub(r"[A-Z]", lambda match: f"_{match[0].lower()}", name)
