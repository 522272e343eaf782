"""The adapter for Pydantic AI.

Usage: `Agent(model, tools=[...], capabilities=[HaltgateCapability(session)])`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from pydantic_ai import ApprovalRequired, RunContext, ToolFailed
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.toolsets import AbstractToolset, ToolsetTool, WrapperToolset
from pydantic_core import to_jsonable_python

from haltgate._adapter import AnySession, Authorizer, Estimate
from haltgate._client_logic import Wait
from haltgate.verdict import ApprovalPending, Denied


class HaltgateCapability(AbstractCapability[Any]):
    """A capability that authorizes each call to an agent's function, toolset and MCP tools."""

    def __init__(
        self,
        session: AnySession,
        *,
        estimate: Estimate | None = None,
        wait: Wait | None = None,
        suspend: bool = False,
    ) -> None:
        """Creates the capability.

        Args:
            session: The session in which calls are authorized.
            estimate: The expected cost of a call in US dollars.
            wait: How long a call waits for an approver. After that, the model receives a message
                that approval is pending.
            suspend: End the run with `DeferredToolRequests` instead if approval is still pending
                after `wait`. Resuming the run requests a new verdict.
        """
        self._authorizer, self._suspend = Authorizer(session, estimate, wait), suspend

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="innermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        # `wrap_tool_execute` is unsuitable, because other capabilities can change the arguments
        # after it.
        return _GuardedToolset(toolset, self._authorizer, self._suspend)


@dataclass
class _GuardedToolset(WrapperToolset[Any]):
    """A toolset wrapper that runs a tool only if Haltgate allows the call."""

    authorizer: Authorizer
    suspend: bool

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        params = to_jsonable_python(tool_args)
        async with self.authorizer.call_async(name, params) as call:
            if isinstance(call, Denied):
                if self.suspend and isinstance(call, ApprovalPending):
                    raise ApprovalRequired({"reason": call.reason})
                raise ToolFailed(call.model_message)
            if call.params != params:
                # An approver edited the arguments.
                tool_args = tool.args_validator.validate_python(call.params)
            result = await super().call_tool(name, tool_args, ctx, tool)
            call.done(result=result)
            return result
