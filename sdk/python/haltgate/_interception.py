"""Support for the adapters that authorize a call at the point where its tool starts.

The hooks of CrewAI, Google ADK and Microsoft Agent Framework run before other hooks, before
validation or before the framework's own retries, so a hook cannot know what will execute. Their
adapters wrap the methods that start a tool instead. A wrapper does nothing for an agent that is not
guarded.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from haltgate._arguments import Arguments, _copy
from haltgate._params import encode_value
from haltgate.verdict import Denied

_ORIGINAL = "_haltgate_original"


def intercept(cls: type, name: str, wrapper: Callable[..., Any]) -> None:
    """Makes the method `name` of `cls` call `wrapper(original, self, ...)`, even if called twice.

    The method is replaced in the class that defines it. This function raises an exception if no
    class does, so an incompatible version of a framework fails closed.
    """
    getattr(cls, name)
    owner = next(base for base in cls.__mro__ if name in vars(base))
    current = vars(owner)[name]
    original = vars(current).get(_ORIGINAL, current)

    def method(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    async def async_method(*args: Any, **kwargs: Any) -> Any:
        return await wrapper(original, *args, **kwargs)

    replacement = async_method if inspect.iscoroutinefunction(original) else method
    setattr(functools.update_wrapper(replacement, original), _ORIGINAL, original)
    setattr(owner, name, replacement)


@contextmanager
def assigned(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    """Sets a context variable for the duration of a block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def with_defaults(
    function: Callable[..., Any], values: Mapping[str, Any], injected: Collection[object] = ()
) -> dict[str, Any]:
    """Returns `values` and the defaults of the other parameters of `function`, except `injected`."""
    defaults = {}
    for name, parameter in parameters(function).items():
        if name not in values and name not in injected and parameter.default is not parameter.empty:
            # A default without a JSON form is a sentinel or a resource, such as a connection. It is
            # the same in every call, and the model cannot influence it.
            with suppress(Denied):
                encode_value(parameter.default)
                defaults[name] = _copy(parameter.default)
    return {**values, **defaults}


def parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    try:
        return inspect.signature(function).parameters
    except ValueError:
        # Some built-in functions have no signature.
        return {}


class _Validation(NamedTuple):
    raw: Mapping[str, Any]
    result: Mapping[str, Any]
    repeat: Callable[[dict[str, Any]], Mapping[str, Any]]


_last_validation: ContextVar[_Validation | None] = ContextVar("haltgate_validation", default=None)


def record_validation(validate: Callable[..., Any], tool: Any, raw: Any) -> Any:
    """Wraps a framework's validation method, so that `validated_arguments` knows its input."""
    # A validator may modify its input.
    snapshot = _copy(raw)
    result = validate(tool, raw)
    if isinstance(snapshot, Mapping):
        _last_validation.set(_Validation(snapshot, dict(result), functools.partial(validate, tool)))
    return result


def validated_arguments(
    values: Mapping[str, Any], complete: Callable[[Mapping[str, Any]], Any], model: Any
) -> Arguments:
    """Returns the arguments of a tool that is about to receive `values`.

    Args:
        values: The result of the framework's validation, if it has validated this call.
        complete: A function that adds the defaults that the tool itself applies.
        model: The Pydantic model with which the framework validates the tool's arguments, if any.
    """
    last = _last_validation.get()
    _last_validation.set(None)
    if last is None or _identities(last.result) != _identities(values):
        return Arguments(values, complete)
    repeat = last.repeat
    return Arguments(
        last.raw, lambda raw: complete(repeat(raw)), validated=complete(values), model=model
    )


def _identities(values: Mapping[str, Any]) -> dict[str, int]:
    return {name: id(value) for name, value in values.items()}


remaining_sends: ContextVar[list[None] | None] = ContextVar("haltgate_sends", default=None)
"""While an MCP tool runs, a list with one item for each request that it may still send."""


async def send_once(send: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wraps the method that sends an MCP tool call, so that the framework cannot repeat the call.

    Frameworks retry after a timeout or a lost connection, although the tool may have run.
    """
    remaining = remaining_sends.get()
    if remaining is not None:
        if not remaining:
            raise RuntimeError(
                "The MCP server did not answer, so the tool may have run. Haltgate allowed only "
                "one execution, so the call was not repeated."
            )
        remaining.pop()
    return await send(*args, **kwargs)
