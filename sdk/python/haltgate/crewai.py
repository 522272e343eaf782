"""The adapter for CrewAI.

Usage: `with guard(session): crew.kickoff()`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from operator import attrgetter
from typing import Any, NoReturn

from crewai.hooks.dispatch import HookAborted, InterceptionPoint, register, unregister
from crewai.hooks.tool_hooks import ToolCallHookContext

from haltgate import _adapter
from haltgate._client_logic import Wait
from haltgate.client import Call, Session
from haltgate.verdict import Denied

# CrewAI runs the tool if a hook raises an exception, and blocks it if a hook returns False. To fail
# closed, the adapter uses two hooks and this attribute of the context, which is False by default.
# The first hook authorizes the call and, as its last step, sets the attribute to None, which CrewAI
# treats as "continue". The second hook only returns the attribute, so it cannot fail.
_MAY_RUN = "haltgate_may_run"
setattr(ToolCallHookContext, _MAY_RUN, False)
_may_run_hook = attrgetter(_MAY_RUN)

# CrewAI signals that a tool failed or was blocked only by starting its result with one of these.
_FAILURE_PREFIXES = (
    "Error executing tool",
    "I encountered an error while trying to use the tool",
    "Tool execution blocked by hook",
)

# CrewAI's hooks are global to the process, so two guards would authorize every call twice.
_guard_lock = threading.Lock()


def guard(
    session: Session, *, estimate: _adapter.Estimate | None = None, wait: Wait | None = None
) -> AbstractContextManager[object, None]:
    """Authorizes every CrewAI tool call in this process until the returned context manager exits.

    The hooks are installed immediately. Only one guard can be active in a process at a time.

    Args:
        session: The session in which calls are authorized. `AsyncSession` is not supported.
        estimate: The expected cost of a call in US dollars.
        wait: How long a call waits for an approver. After that, the model receives a message that
            approval is pending.

    Raises:
        RuntimeError: Another guard is active. The context manager also raises this error on exit if
            other code removed its hooks.
    """
    if not _guard_lock.acquire(blocking=False):
        raise RuntimeError(
            "a CrewAI guard is already active; a process can have only one at a time"
        )
    hooks = _Hooks(session, estimate, wait)
    # Register the hooks now, so that tools are guarded even if the caller forgets `with`.
    register(InterceptionPoint.PRE_TOOL_CALL, hooks.before)
    register(InterceptionPoint.PRE_TOOL_CALL, _may_run_hook)
    register(InterceptionPoint.POST_TOOL_CALL, hooks.after)
    stack: ExitStack[None] = ExitStack()
    stack.callback(_uninstall, hooks)
    return stack


def _uninstall(hooks: _Hooks) -> None:
    unregister(InterceptionPoint.PRE_TOOL_CALL, hooks.before)
    was_removed = not unregister(InterceptionPoint.PRE_TOOL_CALL, _may_run_hook)
    unregister(InterceptionPoint.POST_TOOL_CALL, hooks.after)
    _guard_lock.release()
    if was_removed:
        raise RuntimeError("Haltgate's CrewAI hook was removed, so tools may have run unguarded")


class _Hooks(_adapter.Authorizer):
    """The hooks that authorize a call before it runs and report its outcome afterward."""

    def __init__(
        self, session: Session, estimate: _adapter.Estimate | None, wait: Wait | None
    ) -> None:
        super().__init__(session, estimate, wait)
        # Calls are keyed by the identity of their arguments dict, which is the only object that
        # `before` and `after` both receive. The value keeps the dict alive so that its id is not
        # reused.
        self._calls: dict[int, tuple[dict[str, Any], Call | Denied]] = {}

    def before(self, context: ToolCallHookContext) -> None:
        args = context.tool_input
        call = self.begin(context.tool_name, args)
        self._calls[id(args)] = args, call
        if isinstance(call, Denied):
            return
        if call.params != args:
            # An approver edited the arguments. The tool receives this dict, so update it in place.
            args.clear()
            args.update(call.params)
        # Limit the tool to one execution, and keep later hooks from changing its arguments.
        if context.tool:
            context.tool.func = _RunOnce(context.tool.func)
        context.tool_input = _read_only(args)
        setattr(context, _MAY_RUN, None)

    def after(self, context: ToolCallHookContext) -> str | None:
        """Reports an allowed call, or returns the message for the model if the call was denied."""
        _, call = self._calls.pop(id(context.tool_input), (None, None))
        if isinstance(call, Denied):
            return call.model_message
        if call:
            result = context.tool_result or ""
            failed = result.lstrip().startswith(_FAILURE_PREFIXES)
            call.done(ok=not failed, error=result if failed else "", result=result)
            _adapter.finish(call)
        return None


def _abort(*_: Any, **__: Any) -> NoReturn:
    raise HookAborted("A hook changed authorized arguments; register that hook before guard().")


def _read_only_type(base: type, *mutators: str) -> Any:
    """Returns a subclass of `base` whose mutating methods abort the tool call."""
    overrides = dict.fromkeys(("__setitem__", "__delitem__", "clear", "pop", *mutators), _abort)
    # Copies have the base type and can be modified.
    return type(
        base.__name__,
        (base,),
        {**overrides, "__reduce_ex__": lambda self, _: (base, (base(self),))},
    )


_ReadOnlyDict = _read_only_type(dict, "__ior__", "popitem", "setdefault", "update")
_ReadOnlyList = _read_only_type(
    list, "__iadd__", "__imul__", "append", "extend", "insert", "remove", "reverse", "sort"
)


def _read_only(value: Any) -> Any:
    """Returns a read-only copy of the arguments for later hooks. Modifying it blocks the call."""
    if isinstance(value, dict):
        return _ReadOnlyDict({name: _read_only(member) for name, member in value.items()})
    return _ReadOnlyList(map(_read_only, value)) if isinstance(value, list) else value


class _RunOnce:
    """Wraps a tool's function so that it runs at most once per ALLOW.

    If the model has no native tool calling, CrewAI retries a failed tool without calling the hooks.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function: Callable[..., Any] = (
            function._function if isinstance(function, _RunOnce) else function
        )
        self._has_run = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._has_run:
            raise RuntimeError(
                "The tool failed. To retry, call the tool again so that Haltgate checks it."
            )
        self._has_run = True
        return self._function(*args, **kwargs)
