"""CrewAI: `with guard(session): crew.kickoff()`."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from operator import attrgetter
from typing import Any, NoReturn

from crewai.hooks.dispatch import HookAborted, InterceptionPoint, register, unregister
from crewai.hooks.tool_hooks import ToolCallHookContext

from haltgate import _adapter
from haltgate._core import Wait
from haltgate.client import Call, Session
from haltgate.verdict import Denied

# CrewAI runs the tool where a hook raises, and does not where it returns False. So one hook asks, and a second one, which has no
# code that could fail, returns False unless the first came to its end.
_MAY_RUN = "haltgate_may_run"
setattr(ToolCallHookContext, _MAY_RUN, False)
_check = attrgetter(_MAY_RUN)

# What the model reads where a tool raised, or another hook blocked it; nothing else says so.
_FAILED = "Error executing tool", "I encountered an error while trying to use the tool", "Tool execution blocked by hook"

# Hooks are the process's: two guards would ask twice about each call.
_one = threading.Lock()


def guard(session: Session, *, estimate: _adapter.Estimate | None = None, wait: Wait | None = None) -> AbstractContextManager[object, None]:
    """Has each tool that agents of this process call ask before it runs: from now on, until its `with` ends. There can be one guard at a time.

    `estimate`: dollars, or a function of tool and arguments. `wait`: how long a call waits for people; after that the model reads that
    a person is asked.
    """
    if not _one.acquire(blocking=False):
        raise RuntimeError("this process has a guard already: CrewAI's hooks cannot tell two apart")
    hooks = _Hooks(session, estimate, wait)
    # At once: whoever forgets `with` is guarded for good.
    register(InterceptionPoint.PRE_TOOL_CALL, hooks.before)
    register(InterceptionPoint.PRE_TOOL_CALL, _check)
    register(InterceptionPoint.POST_TOOL_CALL, hooks.after)
    block: ExitStack[None] = ExitStack()
    block.callback(_leave, hooks)
    return block


def _leave(hooks: _Hooks) -> None:
    unregister(InterceptionPoint.PRE_TOOL_CALL, hooks.before)
    gone = not unregister(InterceptionPoint.PRE_TOOL_CALL, _check)
    unregister(InterceptionPoint.POST_TOOL_CALL, hooks.after)
    _one.release()
    if gone:
        raise RuntimeError("somebody removed Haltgate's hook while it was needed: tools may have run unasked")


class _Hooks(_adapter.Guard):
    def __init__(self, session: Session, estimate: _adapter.Estimate | None, wait: Wait | None) -> None:
        super().__init__(session, estimate, wait)
        # By the arguments' dict, which is all that both hooks see of one call; kept, so that its id stays its own.
        self._calls: dict[int, tuple[dict[str, Any], Call | Denied]] = {}

    def before(self, context: ToolCallHookContext) -> None:
        args = context.tool_input
        call = self.begin(context.tool_name, args)
        self._calls[id(args)] = args, call
        if isinstance(call, Denied):
            return
        if call.params != args:
            # A person put others in. The tool gets this very dict.
            args.clear()
            args.update(call.params)
        if context.tool:
            context.tool.func = _Once(context.tool.func)
        context.tool_input = _fixed(args)
        setattr(context, _MAY_RUN, None)

    def after(self, context: ToolCallHookContext) -> str | None:
        """Also called where the tool did not run: what is returned is what the model reads."""
        _, call = self._calls.pop(id(context.tool_input), (None, None))
        if isinstance(call, Denied):
            return call.model_message
        if call:
            result = context.tool_result or ""
            failed = result.lstrip().startswith(_FAILED)
            call.done(ok=not failed, error=result if failed else "", result=result)
            _adapter.end(call)
        return None


def _abort(*_: Any, **__: Any) -> NoReturn:
    raise HookAborted("A hook changed what Haltgate was asked about: register it before the guard.")


def _unchanging(kind: type, *changes: str) -> Any:
    refused = dict.fromkeys(("__setitem__", "__delitem__", "clear", "pop", *changes), _abort)
    # A copy is its maker's own.
    return type(kind.__name__, (kind,), {**refused, "__reduce_ex__": lambda self, _: (kind, (kind(self),))})


_Dict = _unchanging(dict, "__ior__", "popitem", "setdefault", "update")
_List = _unchanging(list, "__iadd__", "__imul__", "append", "extend", "insert", "remove", "reverse", "sort")


def _fixed(value: Any) -> Any:
    """What later hooks see in the place of the tool's own arguments: whoever changes it blocks the call."""
    if isinstance(value, dict):
        return _Dict({name: _fixed(member) for name, member in value.items()})
    return _List(map(_fixed, value)) if isinstance(value, list) else value


class _Once:
    """One ALLOW, one run. For models without tool calls of their own CrewAI runs a tool that fails again and again."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function: Callable[..., Any] = function._function if isinstance(function, _Once) else function
        self._has_run = False

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._has_run:
            raise RuntimeError("The tool failed. It runs again only where Haltgate is asked again.")
        self._has_run = True
        return self._function(*args, **kwargs)
