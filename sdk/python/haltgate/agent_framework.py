"""Microsoft Agent Framework: `Agent(client, tools=…, middleware=[HaltgateMiddleware(session)])`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from agent_framework import FunctionInvocationContext, FunctionMiddleware
from pydantic_core import to_jsonable_python

from haltgate._adapter import AnySession, Estimate, Guard
from haltgate._core import Wait
from haltgate.verdict import Denied

_ALLOWED = "haltgate_allowed"


class HaltgateMiddleware(FunctionMiddleware):
    """Has each function tool of an agent ask before it runs. It should be the last middleware: a call that later ones
    change, or run again, is refused.

    `estimate`: dollars, or a function of tool and arguments. `wait`: how long a call waits for people; after that the model reads that
    a person is asked.
    """

    def __init__(self, session: AnySession, *, estimate: Estimate | None = None, wait: Wait | None = None) -> None:
        self._guard = Guard(session, estimate, wait)

    async def process(self, context: FunctionInvocationContext, call_next: Callable[[], Awaitable[None]]) -> None:
        params = to_jsonable_python(context.arguments)
        async with self._guard.awaited(context.function.name, params) as call:
            if isinstance(call, Denied):
                context.result = call.model_message
                return
            if call.params != params:
                # A person put others in.
                context.arguments = call.params
            context.metadata[_ALLOWED] = to_jsonable_python(call.params)
            context.__class__ = _Watched
            await call_next()
            call.done(result=str(context.result))


class _Watched(FunctionInvocationContext):
    """One ALLOW, one run, with what was judged. A tool writes itself into its context as it starts: nothing else comes after all middleware."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "function" and self.metadata.pop(_ALLOWED, None) != to_jsonable_python(self.arguments):
            raise RuntimeError("Middleware after Haltgate's changed this call, or ran it again: put Haltgate's last.")
        super().__setattr__(name, value)
