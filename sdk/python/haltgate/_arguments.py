"""The identity and the arguments of a tool call, in the form in which the tool receives them.

A model's raw arguments are not what a tool receives. The framework first validates them, which adds
defaults, resolves aliases, converts values and drops unknown fields. Haltgate must evaluate the
result of that step, or a model could evade a rule by omitting an argument or by spelling it
differently.

Validation is not repeatable: a `default_factory` returns a new value each time, and a validator
may change a value that it has already changed. An adapter therefore lets `Arguments` validate the
call, and gives the resulting objects to the tool without validating them again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from haltgate._edits import _is_equal
from haltgate._params import TYPES_KEY, dump_json, encode_params, record_fields

Validator = Callable[[dict[str, Any]], Any]
"""Converts raw arguments to a mapping or a Pydantic model, and raises if they are invalid."""

_MISSING: Any = object()


def tool_name(name: str, *, namespace: str | None = None, mcp_server: str | None = None) -> str:
    """Returns the name under which a tool is authorized, such as `mcp.github.delete_repo`.

    The name is `NAME`, `NAMESPACE.NAME` or `mcp.SERVER.NAME`. Special characters in the namespace
    and the server are percent-encoded, so that two different tools never get the same name.
    """
    qualifiers = [_escape(part) for part in (mcp_server, namespace) if part]
    if mcp_server:
        qualifiers.insert(0, "mcp")
    elif namespace and namespace.lower() == "mcp":
        # This namespace must not look like the prefix of an MCP server.
        qualifiers = [f"%{ord(namespace[0]):02X}{namespace[1:]}"]
    return ".".join([*qualifiers, name])


def _escape(part: str) -> str:
    return re.sub(r"[%.*\x00-\x20\x7f]", lambda match: f"%{ord(match[0]):02X}", part)


class Arguments:
    """The validated arguments of one tool call."""

    def __init__(
        self,
        raw: Mapping[str, Any],
        validate: Validator | None = None,
        *,
        validated: Any = None,
        aliases: Mapping[str, str] | None = None,
    ) -> None:
        """Validates `raw`. An exception from `validate` is passed to the caller.

        Args:
            raw: The arguments before validation, without those that the framework injects.
            validate: The framework's validation. Omit it if the tool receives `raw` unchanged.
            validated: The result of `validate(raw)`, if the framework has already computed it.
            aliases: The key in `raw` for each parameter that has an alias. It is needed only if
                `validate` returns a mapping, because a model describes its own aliases.
        """
        self._raw, self._validate, self._aliases = _copy(raw), validate, aliases or {}
        self.validated: Any = self._run(raw) if validated is None else validated
        """The object that `validate` returned."""

    @property
    def values(self) -> dict[str, Any]:
        """The values that the tool must receive, by parameter name."""
        return _fields(self.validated) or {}

    def input_key(self) -> str:
        """Returns a string that is equal for two calls if their raw arguments are equal."""
        return canonical(self._raw)

    def has_json_form(self, params: Mapping[str, Any]) -> bool:
        """Returns whether `params` is the JSON form of `values`, apart from the type details."""
        return _is_equal(_without_types(encode_params(self.values).values), _without_types(params))

    def with_edit(self, edited: Mapping[str, Any]) -> Arguments:
        """Returns these arguments with an approver's edit applied and validated.

        `edited` is an edited copy of the JSON form of `values`. That form is not valid input in
        general, so the differences are applied to the raw arguments instead. A field that the
        approver did not change therefore keeps its value and its type.
        """
        shown, edited = _without_types(encode_params(self.values).values), _without_types(edited)
        raw = _apply_edit(self._raw, shown, edited, self.validated, self._aliases)
        result = Arguments(raw, self._validate, aliases=self._aliases)
        _keep_generated(result.validated, self.validated, self._run(self._raw), shown, edited)
        return result

    def _run(self, raw: Mapping[str, Any]) -> Any:
        # A validator may modify its input, and other code may hold references into `raw`.
        return self._validate(_copy(raw)) if self._validate else _copy(raw)


def canonical(params: Mapping[str, Any]) -> str:
    """Returns the JSON text of `params`. Unlike `==`, it distinguishes `1`, `1.0` and `True`."""
    return dump_json(encode_params(params).values)


def _copy(value: Any) -> Any:
    """Copies nested dictionaries and lists, and shares all other objects."""
    if isinstance(value, Mapping):
        return {key: _copy(member) for key, member in value.items()}
    return [_copy(member) for member in value] if type(value) is list else value


def _fields(value: Any) -> dict[str, Any] | None:
    """Returns the members of a mapping, Pydantic model or dataclass, and otherwise `None`."""
    return dict(value) if isinstance(value, Mapping) else record_fields(value)


def _same(first: Any, second: Any) -> bool:
    if first is _MISSING or second is _MISSING:
        return first is second
    return _is_equal(encode_params({"": first}).values, encode_params({"": second}).values)


def _without_types(params: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in params.items() if name != TYPES_KEY}


def _apply_edit(raw: Any, shown: Any, edited: Any, value: Any, aliases: Mapping[str, str]) -> Any:
    """Returns `raw` with the differences between `shown` and `edited`.

    `value` is the validated form of `raw`, and `shown` is the JSON form of `value`.
    """
    if _same(shown, edited):
        return raw
    lists = raw, shown, edited, value
    if all(isinstance(each, (list, tuple)) and len(each) == len(raw) for each in lists):
        return [_apply_edit(r, s, e, v, {}) for r, s, e, v in zip(*lists)]
    members = _fields(value)
    if members is None or not isinstance(shown, dict) or not isinstance(edited, Mapping):
        return edited
    result = dict(raw) if isinstance(raw, Mapping) else {}
    for name in [*shown, *(name for name in edited if name not in shown)]:
        old, new = shown.get(name, _MISSING), edited.get(name, _MISSING)
        if isinstance(raw, Mapping) and _same(old, new):
            continue
        keys = [*_alias_keys(value, name), aliases.get(name, name), name]
        key = next((key for key in keys if key in result), keys[0])
        if new is _MISSING:
            result.pop(key, None)
        elif _same(old, new):
            result[key] = members.get(name, new)
        else:
            result[key] = _apply_edit(result.get(key), old, new, members.get(name), {})
    return result


def _alias_keys(value: Any, name: str) -> list[str]:
    """Returns the aliases under which a Pydantic model accepts the field `name`."""
    kind = type(value)
    fields = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__fields__", {})
    field = fields.get(name)
    alias = getattr(field, "validation_alias", None) or getattr(field, "alias", None)
    return [key for key in getattr(alias, "choices", [alias]) if isinstance(key, str)]


def _keep_generated(new: Any, old: Any, repeated: Any, shown: Any, edited: Any) -> None:
    """Restores the generated values, such as random IDs, that an approver saw and did not edit.

    `old` and `repeated` are two validations of the same input, so they differ only in generated
    values and in those that the application's hooks changed. `new` is the validation of the edited
    input, and is updated in place.
    """
    if all(isinstance(each, list) for each in (new, old, repeated, shown, edited)):
        for items in zip(new, old, repeated, shown, edited):
            _keep_generated(*items)
        return
    news, olds, repeats = _fields(new), _fields(old), _fields(repeated)
    if news is None or olds is None or repeats is None:
        return
    if not isinstance(shown, dict) or not isinstance(edited, Mapping):
        return
    for name in olds.keys() & shown.keys() & edited.keys():
        if not _same(shown[name], edited[name]):
            _keep_generated(
                news.get(name), olds[name], repeats.get(name), shown[name], edited[name]
            )
        elif _same(olds[name], repeats.get(name, _MISSING)):
            continue
        elif isinstance(new, dict):
            new[name] = olds[name]
        else:
            object.__setattr__(new, name, olds[name])
    if isinstance(new, dict):
        for name in repeats.keys() - olds.keys() - edited.keys():
            new.pop(name, None)
