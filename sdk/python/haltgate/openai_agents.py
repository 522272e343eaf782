"""OpenAI Agents SDK: `Runner.run(guard(agent, session), …)`."""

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
from haltgate._core import Wait
from haltgate.verdict import Denied

AnyAgent = TypeVar("AnyAgent", bound=Agent[Any])


def guard(
    agent: AnyAgent, session: AnySession, *, estimate: Estimate | None = None, wait: Wait | None = None, unasked: Collection[str] = ()
) -> AnyAgent:
    """A copy of the agent whose function tools, MCP servers' too, ask before they run; and so for the agents that it hands off to.

    `estimate`: dollars, or a function of tool and arguments. `wait`: how long a call waits for people; after that the model reads that
    a person is asked. `unasked`: names of other tools (`web_search`, `hosted_mcp`, `shell`, …) that may run all the same. Nobody can be
    asked about those, so a run with one that is not named here fails.
    """
    return _Guard(session, estimate, wait, unasked).agent(agent)


class _Guard(_adapter.Guard):
    def __init__(self, session: AnySession, estimate: Estimate | None, wait: Wait | None, unasked: Collection[str]) -> None:
        super().__init__(session, estimate, wait)
        self._unasked = unasked
        # With the originals, so that no id is given again.
        self._agents: dict[int, tuple[Agent[Any], Agent[Any]]] = {}

    def agent(self, agent: AnyAgent) -> AnyAgent:
        if isinstance(agent, _Guarded):
            return agent
        if id(agent) not in self._agents:
            guarded = copy.copy(agent)
            guarded.__class__ = type(type(agent).__name__, (_Guarded, type(agent)), {"_haltgate": self})
            # Agents may hand off to each other in a circle.
            self._agents[id(agent)] = agent, guarded
            guarded.handoffs = list(agent.handoffs)
        return cast(AnyAgent, self._agents[id(agent)][1])

    def tool(self, tool: Tool) -> Tool:
        if isinstance(tool, FunctionTool):
            if tool._is_agent_tool and not isinstance(tool._agent_instance, _Guarded):
                raise UserError(f"{tool.name} is an agent that asks nobody: use guard(agent, session).as_tool(…)")
            guarded = copy.copy(tool)
            guarded.on_invoke_tool = _Asking(self, tool)
            return guarded
        if tool.name not in self._unasked:
            raise UserError(f"Haltgate cannot be asked about {tool.name}: take it out, or name it in guard(…, unasked=…)")
        return tool

    def handoff(self, handoff: Agent[Any] | Handoff[Any, Any]) -> Agent[Any] | Handoff[Any, Any]:
        if isinstance(handoff, Agent):
            return self.agent(handoff)
        if hasattr(handoff.on_invoke_handoff, "haltgate"):
            return handoff

        async def invoke(context: RunContextWrapper[Any], input: str) -> Any:
            return self.agent(await handoff.on_invoke_handoff(context, input))

        setattr(invoke, "haltgate", self)
        return dataclasses.replace(handoff, on_invoke_handoff=invoke)


class _Guarded(Agent[Any]):
    _haltgate: ClassVar[_Guard]

    def __getattribute__(self, name: str) -> Any:
        found = super().__getattribute__(name)
        if name == "handoffs":
            # At each look, since they may come later: appended, as those in a circle are, or with a clone, whose list is another's.
            guarded = [self._haltgate.handoff(handoff) for handoff in found]
            if any(new is not old for new, old in zip(guarded, found)):
                found = self.handoffs = guarded
        return found

    async def get_all_tools(self, run_context: RunContextWrapper[Any]) -> list[Tool]:
        # Asked for at each turn: here are the tools of MCP servers, too, and those that were added meanwhile.
        return [self._haltgate.tool(tool) for tool in await super().get_all_tools(run_context)]


class _Asking:
    """What a tool does when it is called."""

    def __init__(self, guard: _Guard, tool: FunctionTool) -> None:
        self._guard, self._tool = guard, tool

    async def __call__(self, context: ToolContext[Any], input: str) -> Any:
        try:
            params = json.loads(input or "{}")
        except ValueError:
            return f"{self._tool.name} did not run: its arguments are not JSON."
        async with self._guard.awaited(self._tool.name, params) as call:
            if isinstance(call, Denied):
                return call.model_message
            result = await self._tool.on_invoke_tool(context, json.dumps(call.params))
            # The SDK makes text for the model of what a tool raises, and notes only here that it did.
            failed = getattr(context, "_function_tool_default_failure_handled", False)
            call.done(ok=not failed, error=str(result) if failed else "", result=result)
            return result
