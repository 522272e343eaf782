"""The adapter for LangChain and LangGraph.

Usage: `create_agent(model, tools, middleware=[HaltgateMiddleware(session)])`.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from langchain.agents.middleware import AgentMiddleware
from langchain.agents.middleware.types import ToolCallRequest
from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool
from langgraph.types import Command, interrupt
from pydantic import PrivateAttr

from haltgate._adapter import AnySession, Authorizer, Estimate
from haltgate._client_logic import Wait
from haltgate.verdict import ApprovalPending, Denied

Result = ToolMessage | Command[Any]


class HaltgateMiddleware(AgentMiddleware[Any, Any]):
    """Middleware that authorizes each tool call of an agent.

    It can have any position in the middleware list. In a custom graph, pass its `wrap_tool_call`
    and `awrap_tool_call` methods to `ToolNode`.
    """

    def __init__(
        self,
        session: AnySession,
        *,
        estimate: Estimate | None = None,
        wait: Wait | None = None,
        suspend: bool = False,
    ) -> None:
        """Creates the middleware.

        Args:
            session: The session in which calls are authorized.
            estimate: The expected cost of a call in US dollars.
            wait: How long a call waits for an approver. After that, the model receives a message
                that approval is pending.
            suspend: Interrupt the graph instead if approval is still pending after `wait`. This
                requires a checkpointer. Resuming with `Command(resume=True)` requests a new
                verdict.
        """
        super().__init__()
        self._authorizer, self._suspend = Authorizer(session, estimate, wait), suspend

    def wrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Result]
    ) -> Result:
        if not request.tool:
            return _unknown_tool_error(request)
        return handler(self._with_guarded_tool(request))

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[Result]]
    ) -> Result:
        if not request.tool:
            return _unknown_tool_error(request)
        return await handler(self._with_guarded_tool(request))

    def _with_guarded_tool(self, request: ToolCallRequest) -> ToolCallRequest:
        # Authorization happens inside the tool, because later middleware can change the arguments
        # or run the tool twice.
        return request.override(tool=_GuardedTool(request, self._authorizer, self._suspend))


class _GuardedTool(BaseTool):
    """A wrapper that runs a tool only if Haltgate allows the call."""

    _tool: BaseTool = PrivateAttr()
    _injected_names: frozenset[str] = PrivateAttr()
    _authorizer: Authorizer = PrivateAttr()
    _suspend: bool = PrivateAttr()

    def __init__(self, request: ToolCallRequest, authorizer: Authorizer, suspend: bool) -> None:
        tool = request.tool
        assert tool
        super().__init__(name=tool.name, description=tool.description, args_schema=tool.args_schema)
        self._tool, self._injected_names = tool, _injected_names(tool, request)
        self._authorizer, self._suspend = authorizer, suspend

    def invoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:
        params, injected = self._split(input)
        with self._authorizer.call(self.name, params) as call:
            if isinstance(call, Denied):
                return self._handle_denial(input, call) or self.invoke(input, config, **kwargs)
            authorized = {**input, "args": {**call.params, **injected}}
            result = self._tool.invoke(authorized, config, **kwargs)
            call.done(**_outcome(result))
            return result

    async def ainvoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:
        params, injected = self._split(input)
        async with self._authorizer.call_async(self.name, params) as call:
            if isinstance(call, Denied):
                message = self._handle_denial(input, call)
                return message or await self.ainvoke(input, config, **kwargs)
            authorized = {**input, "args": {**call.params, **injected}}
            result = await self._tool.ainvoke(authorized, config, **kwargs)
            call.done(**_outcome(result))
            return result

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        # `BaseTool` requires this method, but `invoke` and `ainvoke` above never call it.
        raise NotImplementedError

    def _split(self, input: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        """Separates the model's arguments from those that LangGraph injects, such as the state."""
        args = input["args"].items()
        params = {name: value for name, value in args if name not in self._injected_names}
        return params, {name: value for name, value in args if name in self._injected_names}

    def _handle_denial(self, input: Any, denied: Denied) -> ToolMessage | None:
        """Returns the message for the model, or `None` to retry after the graph has resumed."""
        if self._suspend and isinstance(denied, ApprovalPending) and denied.verdict is not None:
            approval = denied.verdict.approval
            # `interrupt` raises an exception that suspends the graph. When the graph resumes, the
            # tool call runs again, and `interrupt` then returns instead.
            interrupt(
                {"type": "tool_approval", "tool": self.name, "approval": approval and approval.id}
            )
            return None
        return ToolMessage(
            denied.model_message, name=self.name, tool_call_id=input["id"], status="error"
        )


def _injected_names(tool: BaseTool, request: ToolCallRequest) -> frozenset[str]:
    """Returns the names of the injected parameters, which the model neither sees nor supplies."""
    function = getattr(tool, "func", None) or getattr(tool, "coroutine", None) or tool._run
    parameters = frozenset(inspect.signature(function).parameters)
    return parameters.difference(tool.args, request.tool_call["args"])


def _outcome(result: Any) -> dict[str, Any]:
    if not isinstance(result, ToolMessage):
        return {}
    return {"ok": result.status != "error", "result": result.content}


def _unknown_tool_error(request: ToolCallRequest) -> ToolMessage:
    # Reject the call here, because later middleware could supply an unguarded tool.
    name, id = request.tool_call["name"], request.tool_call["id"]
    message = f"{name} is not a tool of this agent."
    return ToolMessage(message, name=name, tool_call_id=id, status="error")
