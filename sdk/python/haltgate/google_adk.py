"""Google ADK: `Runner(…, plugins=[HaltgatePlugin(session)])`."""

from __future__ import annotations

from typing import Any

from google.adk.agents import LlmAgent
from google.adk.plugins import BasePlugin
from google.adk.tools.base_tool import BaseTool
from google.adk.tools.tool_context import ToolContext

from haltgate import _adapter
from haltgate._adapter import AnyCall, AnySession, Estimate, Guard
from haltgate._core import Wait, copied
from haltgate.verdict import Denied

_ALLOWED = "_haltgate_allowed"


class HaltgatePlugin(BasePlugin):
    """Has each tool of a runner's agents ask before it runs. It should be the last plugin: a call whose arguments
    are changed after it is refused.

    `estimate`: dollars, or a function of tool and arguments. `wait`: how long a call waits for people; after that the model reads that
    a person is asked.
    """

    def __init__(self, session: AnySession, *, estimate: Estimate | None = None, wait: Wait | None = None) -> None:
        super().__init__(name="haltgate")
        self._guard = Guard(session, estimate, wait)
        # Each call has a context of its own; kept, so that its id stays its own.
        self._calls: dict[int, tuple[ToolContext, AnyCall]] = {}

    async def before_tool_callback(
        self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: ToolContext
    ) -> dict[str, Any] | None:
        call = await self._guard.begin_awaited(tool.name, tool_args)
        if isinstance(call, Denied):
            return {"error": call.model_message}
        self._calls[id(tool_context)] = tool_context, call
        if call.params != tool_args:
            # A person put others in. The tool gets this very dict.
            tool_args.clear()
            tool_args.update(call.params)
        setattr(tool_context, _ALLOWED, copied(call.params))
        # An agent's own callbacks come after all plugins.
        if isinstance(agent := tool_context._invocation_context.agent, LlmAgent):
            others = [callback for callback in agent.canonical_before_tool_callbacks if callback is not _unchanged]
            agent.before_tool_callback = [*others, _unchanged]
        return None

    async def after_tool_callback(
        self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: ToolContext, result: dict[str, Any]
    ) -> None:
        self._end(tool_context, None, result)

    async def on_tool_error_callback(
        self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: ToolContext, error: BaseException
    ) -> None:
        self._end(tool_context, error, None)

    def _end(self, context: ToolContext, error: BaseException | None, result: Any) -> None:
        # Also called where the tool did not run.
        _, call = self._calls.pop(id(context), (None, None))
        if call:
            call.done(result=result)
            _adapter.end(call, error)


def _unchanged(tool: BaseTool, args: dict[str, Any], tool_context: ToolContext) -> dict[str, Any] | None:
    # The agent may be of a runner without the plugin, too.
    if getattr(tool_context, _ALLOWED, args) != args:
        return {"error": "A callback changed what Haltgate was asked about, so it did not run."}
    return None
