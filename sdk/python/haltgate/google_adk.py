"""The adapter for the Google Agent Development Kit (ADK).

Usage: `App(..., plugins=[HaltgatePlugin(session)])`.
"""

from __future__ import annotations

from typing import Any

from google.adk.agents import LlmAgent
from google.adk.plugins import BasePlugin
from google.adk.tools.base_tool import BaseTool
from google.adk.tools.tool_context import ToolContext

from haltgate import _adapter
from haltgate._adapter import AnyCall, AnySession, Authorizer, Estimate
from haltgate._client_logic import Wait, copy_params
from haltgate.verdict import Denied

# The attribute of the tool context that stores a copy of the authorized arguments.
_ALLOWED_PARAMS_ATTRIBUTE = "_haltgate_allowed"


class HaltgatePlugin(BasePlugin):
    """A plugin that authorizes each tool call of an app's agents.

    Put it last in the plugin list. If a later plugin or an agent's callback changes a call's
    arguments, the call is refused.
    """

    def __init__(
        self, session: AnySession, *, estimate: Estimate | None = None, wait: Wait | None = None
    ) -> None:
        """Creates the plugin.

        Args:
            session: The session in which calls are authorized.
            estimate: The expected cost of a call in US dollars.
            wait: How long a call waits for an approver. After that, the model receives a message
                that approval is pending.
        """
        super().__init__(name="haltgate")
        self._authorizer = Authorizer(session, estimate, wait)
        # Calls are keyed by the identity of their context. The value keeps the context alive so
        # that its id is not reused.
        self._calls: dict[int, tuple[ToolContext, AnyCall]] = {}

    async def before_tool_callback(
        self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: ToolContext
    ) -> dict[str, Any] | None:
        call = await self._authorizer.begin_async(tool.name, tool_args)
        if isinstance(call, Denied):
            return {"error": call.model_message}
        self._calls[id(tool_context)] = tool_context, call
        if call.params != tool_args:
            # An approver edited the arguments. The tool receives this dict, so update it in place.
            tool_args.clear()
            tool_args.update(call.params)
        setattr(tool_context, _ALLOWED_PARAMS_ATTRIBUTE, copy_params(call.params))
        # An agent's callbacks run after all plugins, so the final check must be the last of them.
        if isinstance(agent := tool_context._invocation_context.agent, LlmAgent):
            callbacks = agent.canonical_before_tool_callbacks
            others = [callback for callback in callbacks if callback is not _check_args_unchanged]
            agent.before_tool_callback = [*others, _check_args_unchanged]
        return None

    async def after_tool_callback(
        self,
        *,
        tool: BaseTool,
        tool_args: dict[str, Any],
        tool_context: ToolContext,
        result: dict[str, Any],
    ) -> None:
        self._finish(tool_context, None, result)

    async def on_tool_error_callback(
        self,
        *,
        tool: BaseTool,
        tool_args: dict[str, Any],
        tool_context: ToolContext,
        error: BaseException,
    ) -> None:
        self._finish(tool_context, error, None)

    def _finish(self, context: ToolContext, error: BaseException | None, result: Any) -> None:
        # ADK also calls the callbacks for tools that did not run.
        _, call = self._calls.pop(id(context), (None, None))
        if call:
            call.done(result=result)
            _adapter.finish(call, error)


def _check_args_unchanged(
    tool: BaseTool, args: dict[str, Any], tool_context: ToolContext
) -> dict[str, Any] | None:
    """Returns an error result, which stops the tool, if the authorized arguments have changed."""
    # The attribute is missing if the agent is also used by a runner without this plugin.
    if getattr(tool_context, _ALLOWED_PARAMS_ATTRIBUTE, args) != args:
        return {"error": "The tool did not run: a callback changed its authorized arguments."}
    return None
