"""Conversion of an approver's edit back to the Python types that a tool expects.

An approver edits the JSON form of a call's arguments (see `haltgate._params`). A value that the
approver left unchanged keeps its original object. A changed value gets the type of the value that
it replaces, or else the type of its annotation. If the result would not be exactly what the
approver wrote, the edit is refused.
"""

from __future__ import annotations

import base64
import copy
import dataclasses
import datetime
import types
import typing
from collections import deque
from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from typing import Any

from haltgate._params import (
    TYPES_KEY,
    child_path,
    dump_json,
    encode_value,
    is_model,
    is_numpy,
    is_secret,
    key_names,
    record_fields,
)
from haltgate.verdict import Denied

_JSON_TYPES = (type(None), bool, int, float, str, list, dict)
# The number of characters of edited arguments that are quoted for the model.
_MAX_QUOTED_LENGTH = 4096


def apply_edit(
    original: Mapping[str, Any], edited: Mapping[str, Any], hints: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Returns the arguments that result from editing `original` into the JSON object `edited`.

    `hints` contains the type annotations of the arguments, if they are known. Without one, a plain
    JSON value can be replaced by any other, so the caller must validate the result.

    Raises:
        Denied: An edited value cannot be converted to the type of its argument.
    """
    arguments = {}
    for name, value in edited.items():
        if name == TYPES_KEY and name not in original:
            continue
        try:
            arguments[name] = _restore(original.get(name), value, (hints or {}).get(name, Any))
        except Exception as error:  # noqa: BLE001 (constructors and validators can raise anything)
            # The exception is not chained, because its message can contain a secret.
            problem = f"the new value of {name} is not valid for it ({type(error).__name__})"
            raise unusable_edit(problem) from None
    return arguments


def unusable_edit(problem: str) -> Denied:
    """Builds the error for an edit with which the tool cannot run."""
    return Denied(
        f"an approver edited the arguments, but {problem} (invalid_edit)",
        reason="invalid_edit",
        model_message=f"An approver edited this call, but {problem}, so it did not run. "
        "Tell the user.",
    )


def changed_names(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Returns the names of the JSON parameters that an edit added, removed or changed."""
    same = {name for name in before if name in after and is_equal_json(before[name], after[name])}
    return sorted({*before, *after} - same - {TYPES_KEY})


def describe_edit(
    tool: str,
    before: Mapping[str, Any],
    after: Mapping[str, Any],
    secret_paths: Collection[str],
    note: str,
) -> str:
    """Returns a notice for the model about how an approver changed a call's JSON parameters.

    Unchanged parameters are omitted, because they can hold values that the model has never seen.
    `note` is the approver's note, or an empty string.
    """
    masked = _masked(after, "", secret_paths)
    changes = ", ".join(
        f"{name} is now {dump_json(masked[name])}" if name in after else f"{name} was removed"
        for name in changed_names(before, after)
    )
    if len(changes) > _MAX_QUOTED_LENGTH:
        changes = f"{changes[:_MAX_QUOTED_LENGTH]} [truncated]"
    text = f"Haltgate: An approver changed the arguments of this call to {tool} before it ran"
    text = f"{text}: {changes}."
    return f'{text} The approver\'s note: "{note}".' if note else text


def _masked(value: Any, path: str, secret_paths: Collection[str]) -> Any:
    if path in secret_paths:
        return "[masked]"
    if isinstance(value, Mapping):
        return {key: _masked(value[key], child_path(path, key), secret_paths) for key in value}
    if isinstance(value, list):
        return [_masked(item, f"{path}/{n}", secret_paths) for n, item in enumerate(value)]
    return value


def _restore(old: Any, new: Any, hint: Any) -> Any:
    """Returns the Python value for the JSON value `new`, which replaces the Python value `old`."""
    if _encodes_to(old, new):
        return old
    if hint is Any:
        if type(old) in _JSON_TYPES and not (
            isinstance(old, (list, dict)) and type(new) is type(old)
        ):
            return new
        return _restore_like(old, new, ())
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin is typing.Literal:
        return next(choice for choice in arguments if _encodes_to(choice, new))
    if origin in (typing.Union, types.UnionType):
        # Prefer the member of the union to which the old value belongs.
        for member in sorted(arguments, key=lambda member: not _has_type(old, member)):
            with suppress(Exception):
                return _restore(old, new, member)
        raise TypeError("the value matches no member of the union")
    if origin is object or not isinstance(origin, type) or typing.is_typeddict(origin):
        return _restore(old, new, Any)
    if _has_type(old, origin):
        return _restore_like(old, new, arguments)
    if origin in (list, tuple, set, frozenset, dict):
        return _restore_like(origin(), new, arguments)
    return _construct(origin, new)


def _restore_like(old: Any, new: Any, hints: tuple[Any, ...]) -> Any:
    """Converts `new` to the type of `old`. `hints` are the arguments of a generic annotation."""
    kind: Any = type(old)
    if isinstance(old, Enum):
        return _construct(kind, new)
    if is_secret(old):
        inner = old.get_secret_value()
        return kind(_restore(inner, new, type(inner)))
    if is_numpy(old):
        return _checked(old.dtype.type(new), new)
    if isinstance(old, Mapping):
        key_hint, value_hint = hints if len(hints) == 2 else (Any, Any)
        keys = {name: key for key, name in key_names(old).items()}
        members = {}
        for name, item in new.items():
            if name in keys:
                members[keys[name]] = _restore(old[keys[name]], item, value_hint)
            elif key_hint in (str, Any) and all(type(key) is str for key in old):
                members[name] = _restore(None, item, value_hint)
            else:
                key_type: Any = type(next(iter(old))) if old else key_hint
                members[key_type(name)] = _restore(None, item, value_hint)
        return members if kind is dict else _checked(kind(members), encode_value(members))
    if isinstance(old, (list, tuple, deque, AbstractSet)):
        if not isinstance(new, list):
            raise TypeError("expected a list")
        items = _restore_items(list(old), new, hints)
        return kind(*items) if hasattr(old, "_fields") else kind(items)
    if isinstance(old, (bytes, bytearray)) and encode_value(old).encode() != old:
        return kind(base64.b64decode(new, validate=True))
    if (fields := record_fields(old)) is not None:
        return _restore_record(old, fields, new)
    return _construct(kind, new)


def _restore_items(old: list[Any], new: list[Any], hints: tuple[Any, ...]) -> list[Any]:
    is_fixed_tuple = len(hints) > 1 and hints[1] is not ...
    if is_fixed_tuple and len(hints) != len(new):
        raise ValueError("the tuple has the wrong length")
    items = []
    for index, item in enumerate(new):
        hint = hints[index if is_fixed_tuple else 0] if hints else Any
        # An item moves if the approver removes an earlier one. Such an item keeps its object.
        candidates = old[index : index + 1] + old
        same = (candidate for candidate in candidates if _encodes_to(candidate, item))
        template = next(same, candidates[0] if old else None)
        # Without a position to go by, the class of a changed item in a mixed list is unknown.
        is_mixed = len({type(other) for other in old if type(other) not in _JSON_TYPES}) > 1
        if is_mixed and len(old) != len(new) and not _encodes_to(template, item):
            raise TypeError("the type of the item is ambiguous")
        items.append(_restore(template, item, hint))
    return items


def _restore_record(old: Any, fields: dict[str, Any], new: Any) -> Any:
    """Returns a validated copy of a model or dataclass with the fields of `new`."""
    kind = type(old)
    if getattr(old, "__pydantic_root_model__", False):
        return _checked(kind(_restore(old.root, new, Any)), new)
    before = encode_value(old)
    if new.keys() != before.keys():
        raise TypeError("fields cannot be added or removed")
    hints: dict[str, Any] = {}
    if not is_model(old):
        with suppress(Exception):
            hints = typing.get_type_hints(kind)
    changes = {
        name: _restore(fields[name], item, hints.get(name, Any))
        for name, item in new.items()
        if dump_json(item) != dump_json(before[name])
    }
    if dataclasses.is_dataclass(kind):
        record = dataclasses.replace(old, **changes)
    else:
        # Only the changed fields are validated, because validators need not be idempotent.
        record = copy.copy(old)
        for name, item in changes.items():
            kind.__pydantic_validator__.validate_assignment(record, name, item)
    for name, item in (record_fields(record) or {}).items():
        _checked(item, encode_value(changes[name]) if name in changes else before[name])
    return record


def _construct(kind: Any, new: Any) -> Any:
    """Converts a JSON value to an instance of `kind`."""
    is_number = issubclass(type(new), (int, float)) and not issubclass(type(new), bool)
    if issubclass(kind, Enum):
        return next(member for member in kind if _encodes_to(member, new))
    if kind is float and is_number:
        return _checked(float(new), new)
    if issubclass(kind, Decimal) and is_number:
        return kind(dump_json(new))
    if issubclass(kind, datetime.timedelta) and is_number:
        return _checked(kind(seconds=new), new)
    if issubclass(kind, (datetime.date, datetime.time)):
        # Before Python 3.11, `fromisoformat` does not accept the suffix Z.
        return kind.fromisoformat(new.replace("Z", "+00:00"))
    if issubclass(kind, (bytes, bytearray)):
        return kind(new.encode())
    if type(new) is kind:
        return new
    if kind in _JSON_TYPES:
        raise TypeError(f"expected {kind.__name__}")
    return _checked(kind(**new) if isinstance(new, dict) else kind(new), new)


def _checked(value: Any, expected: Any) -> Any:
    """Returns `value` if its JSON form is `expected`, which is what the cluster evaluates."""
    if not _encodes_to(value, expected):
        raise ValueError("the conversion changed the value")
    return value


def _encodes_to(value: Any, encoded: Any) -> bool:
    return is_equal_json(encode_value(value), encoded)


def is_equal_json(left: Any, right: Any) -> bool:
    """Compares JSON values. `1` equals `1.0`, as in a browser, but does not equal `true`."""
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(
            is_equal_json(left[key], right[key]) for key in left
        )
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(is_equal_json, left, right))
    if all(isinstance(side, (int, float)) and not isinstance(side, bool) for side in (left, right)):
        return Decimal(dump_json(left)) == Decimal(dump_json(right))
    return dump_json(left) == dump_json(right)


def _has_type(value: Any, hint: Any) -> bool:
    origin = typing.get_origin(hint) or hint
    try:
        return isinstance(value, origin)
    except TypeError:
        return False
