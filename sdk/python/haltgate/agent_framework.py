"""The adapter for Microsoft Agent Framework.

Usage: `Agent(client, tools=[...], middleware=[HaltgateMiddleware(session)])`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from agent_framework import FunctionInvocationContext, FunctionMiddleware
from pydantic_core import to_jsonable_python

from haltgate._adapter import AnySession, Authorizer, Estimate
from haltgate._client_logic import Wait
from haltgate.verdict import Denied

_ALLOWED_PARAMS_KEY = "haltgate_allowed"


class HaltgateMiddleware(FunctionMiddleware):
    """Middleware that authorizes each call to an agent's function tools.

    Put it last in the middleware list. If later middleware changes a call's arguments or repeats
    the call, that execution is refused.
    """

    def __init__(
        self, session: AnySession, *, estimate: Estimate | None = None, wait: Wait | None = None
    ) -> None:
        """Creates the middleware.

        Args:
            session: The session in which calls are authorized.
            estimate: The expected cost of a call in US dollars.
            wait: How long a call waits for an approver. After that, the model receives a message
                that approval is pending.
        """
        self._authorizer = Authorizer(session, estimate, wait)

    async def process(
        self, context: FunctionInvocationContext, call_next: Callable[[], Awaitable[None]]
    ) -> None:
        params = to_jsonable_python(context.arguments)
        async with self._authorizer.call_async(context.function.name, params) as call:
            if isinstance(call, Denied):
                context.result = call.model_message
                return
            if call.params != params:
                # An approver edited the arguments.
                context.arguments = call.params
            context.metadata[_ALLOWED_PARAMS_KEY] = to_jsonable_python(call.params)
            # Changing the class makes the context check the arguments again when the tool starts.
            context.__class__ = _CheckedContext
            await call_next()
            call.done(result=str(context.result))


class _CheckedContext(FunctionInvocationContext):
    """A context that lets the tool run once per ALLOW, and only with the authorized arguments.

    A tool assigns itself to `context.function` when it starts. That assignment is the only point
    after all middleware at which the call can be checked.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "function":
            allowed = self.metadata.pop(_ALLOWED_PARAMS_KEY, None)
            if allowed != to_jsonable_python(self.arguments):
                raise RuntimeError(
                    "Later middleware changed or repeated this call; put HaltgateMiddleware last."
                )
        super().__setattr__(name, value)
