"""The adapter for the OpenAI Agents SDK.

Usage: `Runner.run(guard(agent, session), ...)`.
"""

from __future__ import annotations

import copy
import dataclasses
import json
from collections.abc import Collection
from typing import Any, ClassVar, TypeVar, cast

from agents import Agent, FunctionTool, Handoff, RunContextWrapper, Tool, UserError
from agents.tool_context import ToolContext

from haltgate import _adapter
from haltgate._adapter import AnySession, Estimate
from haltgate._client_logic import Wait
from haltgate.verdict import Denied

AnyAgent = TypeVar("AnyAgent", bound=Agent[Any])


def guard(
    agent: AnyAgent,
    session: AnySession,
    *,
    estimate: Estimate | None = None,
    wait: Wait | None = None,
    unguarded: Collection[str] = (),
) -> AnyAgent:
    """Returns a copy of `agent` that authorizes each call to its function tools and MCP tools.

    Agents that it hands off to are guarded in the same way. The original agent is not changed and
    remains unguarded. A run fails with `UserError` if the agent has a tool that cannot be guarded
    and is not listed in `unguarded`, or if it uses an unguarded agent as a tool.

    Args:
        agent: The agent to copy.
        session: The session in which calls are authorized.
        estimate: The expected cost of a call in US dollars.
        wait: How long a call waits for an approver. After that, the model receives a message that
            approval is pending.
        unguarded: The names of tools that Haltgate cannot intercept and that may run anyway, such
            as `web_search`, `hosted_mcp` or `shell`.
    """
    return _AgentWrapper(session, estimate, wait, unguarded).agent(agent)


class _AgentWrapper(_adapter.Authorizer):
    """Creates guarded copies of agents, tools and handoffs."""

    def __init__(
        self,
        session: AnySession,
        estimate: Estimate | None,
        wait: Wait | None,
        unguarded: Collection[str],
    ) -> None:
        super().__init__(session, estimate, wait)
        self._unguarded = unguarded
        # Maps an agent's id to the agent and its copy. Keeping the original alive prevents its id
        # from being reused.
        self._agents: dict[int, tuple[Agent[Any], Agent[Any]]] = {}

    def agent(self, agent: AnyAgent) -> AnyAgent:
        """Returns the guarded copy of `agent`, and creates it on first use."""
        if isinstance(agent, _GuardedAgent):
            return agent
        if id(agent) not in self._agents:
            guarded = copy.copy(agent)
            # Give the copy a new class that adds the `_GuardedAgent` mixin to its original class.
            guarded.__class__ = type(
                type(agent).__name__, (_GuardedAgent, type(agent)), {"_haltgate": self}
            )
            # Handoffs can form a cycle, so each agent is copied only once.
            self._agents[id(agent)] = agent, guarded
            guarded.handoffs = list(agent.handoffs)
        return cast(AnyAgent, self._agents[id(agent)][1])

    def tool(self, tool: Tool) -> Tool:
        """Returns a guarded copy of `tool`, or `tool` itself if it may run unguarded."""
        if isinstance(tool, FunctionTool):
            if tool._is_agent_tool and not isinstance(tool._agent_instance, _GuardedAgent):
                raise UserError(
                    f"the tool {tool.name} runs an agent that is not guarded; "
                    "create the tool with guard(agent, session).as_tool(...)"
                )
            guarded = copy.copy(tool)
            guarded.on_invoke_tool = _GuardedInvoker(self, tool)
            return guarded
        if tool.name not in self._unguarded:
            raise UserError(
                f"Haltgate cannot guard the tool {tool.name}; "
                "remove it, or list it in guard(..., unguarded=[...])"
            )
        return tool

    def handoff(self, handoff: Agent[Any] | Handoff[Any, Any]) -> Agent[Any] | Handoff[Any, Any]:
        """Returns a handoff that guards the agent to which it passes control."""
        if isinstance(handoff, Agent):
            return self.agent(handoff)
        if hasattr(handoff.on_invoke_handoff, "haltgate"):
            return handoff

        async def invoke(context: RunContextWrapper[Any], input: str) -> Any:
            return self.agent(await handoff.on_invoke_handoff(context, input))

        vars(invoke)["haltgate"] = self  # Marks the handoff as guarded.
        return dataclasses.replace(handoff, on_invoke_handoff=invoke)


class _GuardedAgent(Agent[Any]):
    """A mixin that guards an agent's handoffs and tools whenever the SDK reads them."""

    _haltgate: ClassVar[_AgentWrapper]

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name == "handoffs":
            # Guard on every access, because handoffs can be appended later (as in a cycle) or
            # replaced by `clone`. The list may belong to the caller, so it is not modified.
            guarded = [self._haltgate.handoff(handoff) for handoff in value]
            if any(new is not old for new, old in zip(guarded, value)):
                value = self.handoffs = guarded
        return value

    async def get_all_tools(self, run_context: RunContextWrapper[Any]) -> list[Tool]:
        # The SDK calls this on every turn, so it covers MCP tools and tools that were added later.
        return [self._haltgate.tool(tool) for tool in await super().get_all_tools(run_context)]


class _GuardedInvoker:
    """An `on_invoke_tool` callback that runs the tool only if Haltgate allows the call."""

    def __init__(self, authorizer: _AgentWrapper, tool: FunctionTool) -> None:
        self._authorizer, self._tool = authorizer, tool

    async def __call__(self, context: ToolContext[Any], input: str) -> Any:
        try:
            params = json.loads(input or "{}")
        except ValueError:
            return f"{self._tool.name} did not run: its arguments are not valid JSON."
        async with self._authorizer.call_async(self._tool.name, params) as call:
            if isinstance(call, Denied):
                return call.model_message
            result = await self._tool.on_invoke_tool(context, json.dumps(call.params))
            # The SDK converts a tool's exception to text for the model. This private attribute is
            # the only indication that the tool failed.
            failed = getattr(context, "_function_tool_default_failure_handled", False)
            call.done(ok=not failed, error=str(result) if failed else "", result=result)
            return result
