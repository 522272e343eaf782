"""Recognizes functions such as `call_tool(name, args)`, which run the tool that they are given.

Mistaking a tool for a dispatcher would let a model choose the name under which it is evaluated. The
opposite mistake hides the tool's name and parameters from the rules. If the name of a function and
its parameters disagree, as in `create_user(name, params)`, the developer is asked to decide.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from haltgate._params import dump_json, encode_params
from haltgate._transport.client_logic import parse_strict_json
from haltgate._transport.http import log
from haltgate.verdict import Denied

_FUNCTION = re.compile(
    r"_*(a|async_)?((call|run|exec|execute|invoke|use|handle|route)_?(tool|function)(_?call)?"
    r"|call|invoke|execute|tool_(call|router|executor|runner|handler)|\w*dispatch\w*)(_async)?_*",
    re.IGNORECASE,
)
_NAME = re.compile(r"name|tool|(tool|function|fn)_?name", re.IGNORECASE)
_PARAMS = re.compile(r"(tool_?)?(args|arguments|params|parameters|inputs?|kwargs)", re.IGNORECASE)


class Slots(NamedTuple):
    """The parameters in which a dispatcher receives the tool's name and arguments."""

    name: str
    params: str

    def read(self, arguments: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
        """Returns the tool and its parameters, or raises `Denied`."""
        tool, params = arguments[self.name], arguments[self.params]
        if isinstance(params, str):
            with suppress(ValueError, RecursionError):
                params = parse_strict_json(params.encode()) if params else None
        if isinstance(tool, str) and tool and isinstance(params, (Mapping, type(None))):
            return tool, params or {}
        problem = "the call did not run, because it needs a tool name and an object of arguments"
        raise Denied(
            f"{problem}; if the function is not a dispatcher, pass dispatcher=False to guard",
            reason="INVALID_REQUEST",
            model_message=f"{problem.capitalize()}.",
        )

    def write(self, arguments: dict[str, Any], params: dict[str, Any], is_edited: bool) -> None:
        """Stores the authorized parameters, in the form in which they were passed."""
        original = arguments[self.params]
        if isinstance(original, str):
            if is_edited:
                arguments[self.params] = dump_json(encode_params(params).values, sort_keys=False)
        elif original is not None or is_edited:
            # The caller could have changed its own mapping while the call waited.
            arguments[self.params] = params


def find_slots(
    function: Callable[..., Any], exclude: Collection[str], is_declared: bool | None
) -> Slots | None:
    """Returns the slots of a dispatcher, or `None` if the function is an ordinary tool."""
    skipped = {"self", "cls", *([exclude] if isinstance(exclude, str) else exclude)}
    parameters = inspect.signature(function).parameters.values()
    match [each for each in parameters if each.name not in skipped]:
        case [name, params, *_] if inspect.Parameter.VAR_POSITIONAL not in (name.kind, params.kind):
            if is_declared or _is_dispatcher(getattr(function, "__name__", ""), name, params):
                return Slots(name.name, params.name)
    if is_declared:
        raise TypeError("a dispatcher must take a tool's name and arguments, as in f(name, args)")
    return None


def _is_dispatcher(function: str, first: inspect.Parameter, second: inspect.Parameter) -> bool:
    """Decides by the names of a function and its first two parameters, or raises `TypeError`."""
    is_kwargs = second.kind is second.VAR_KEYWORD
    if not (_NAME.fullmatch(first.name) and (is_kwargs or _PARAMS.fullmatch(second.name))):
        return False
    if _FUNCTION.fullmatch(function):
        return True
    advice = "pass dispatcher=True to haltgate.guard if it runs other tools, or dispatcher=False"
    if first.name.lower() != "name":
        raise TypeError(f"cannot tell whether {function} is a dispatcher; {advice}")
    # Many ordinary tools have the form `f(name, **kwargs)`.
    if not is_kwargs:
        log.warning("%s is guarded as a single tool; %s", function, advice)
    return False
