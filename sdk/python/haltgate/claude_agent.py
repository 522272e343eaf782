"""The adapter for the Claude Agent SDK.

Usage: `query(prompt=..., options=guard(ClaudeAgentOptions(...), session))`.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from claude_agent_sdk import ClaudeAgentOptions, HookCallback, HookContext, HookMatcher

from haltgate import _adapter
from haltgate._adapter import AnyCall, AnySession, Estimate
from haltgate._client_logic import Wait, parse_wait
from haltgate.verdict import Denied

# Claude Code's timeout for the hook exceeds the approval wait by this many seconds.
_HOOK_TIMEOUT_MARGIN = 15.0


def guard(
    options: ClaudeAgentOptions,
    session: AnySession,
    *,
    estimate: Estimate | None = None,
    wait: Wait | None = None,
) -> ClaudeAgentOptions:
    """Returns a copy of `options` with hooks that authorize each built-in and MCP tool call.

    A call that Haltgate allows must still pass Claude Code's own permission rules.

    Args:
        options: The options to copy.
        session: The session in which calls are authorized.
        estimate: The expected cost of a call in US dollars.
        wait: How long a call waits for an approver. After that, the model receives a message that
            approval is pending.
    """
    hooks = dict(options.hooks or {})
    others = hooks.get("PreToolUse", [])
    haltgate_hooks = _Hooks(session, estimate, wait)
    before = HookMatcher(
        hooks=[haltgate_hooks.before],
        timeout=parse_wait(wait) + _HOOK_TIMEOUT_MARGIN,
        on_failure="block",
    )
    hooks["PreToolUse"] = [before] + [
        dataclasses.replace(other, hooks=[_forbid_input_changes(hook) for hook in other.hooks])
        for other in others
    ]
    for event in "PostToolUse", "PostToolUseFailure":
        hooks[event] = [*hooks.get(event, []), HookMatcher(hooks=[haltgate_hooks.after])]
    return dataclasses.replace(options, hooks=hooks)


class _Hooks(_adapter.Authorizer):
    """The hooks that authorize a call before it runs and report its outcome afterward."""

    def __init__(self, session: AnySession, estimate: Estimate | None, wait: Wait | None) -> None:
        super().__init__(session, estimate, wait)
        self._calls: dict[str, AnyCall] = {}

    async def before(self, event: Any, tool_use_id: str | None, context: HookContext) -> Any:
        call = await self.begin_async(_tool_name(event["tool_name"]), event["tool_input"])
        if isinstance(call, Denied):
            return _deny(call.model_message)
        self._calls[event["tool_use_id"]] = call
        return _hook_output(updatedInput=call.params) if call.params != event["tool_input"] else {}

    async def after(self, event: Any, tool_use_id: str | None, context: HookContext) -> Any:
        if call := self._calls.pop(event["tool_use_id"], None):
            call.done(
                ok="error" not in event,
                error=event.get("error", ""),
                result=event.get("tool_response"),
            )
            _adapter.finish(call)
        return {}


def _forbid_input_changes(hook: HookCallback) -> HookCallback:
    """Wraps another `PreToolUse` hook so that the call is denied if the hook changes its arguments.

    Hooks run concurrently, so Haltgate never sees the changed arguments.
    """

    async def run(event: Any, tool_use_id: str | None, context: HookContext) -> Any:
        output: Any = await hook(event, tool_use_id, context)
        if "updatedInput" in (output or {}).get("hookSpecificOutput", {}):
            return _deny("A hook changed the arguments that Haltgate checked.")
        return output

    return run


def _deny(reason: str) -> dict[str, Any]:
    return _hook_output(permissionDecision="deny", permissionDecisionReason=reason)


def _hook_output(**fields: Any) -> dict[str, Any]:
    return {"hookSpecificOutput": {"hookEventName": "PreToolUse", **fields}}


def _tool_name(name: str) -> str:
    """Converts `mcp__files__read` to `mcp.files.read`, as the server's Claude Code hook does."""
    kind, _, rest = name.partition("__")
    server, separator, tool = rest.partition("__")
    return f"mcp.{server}.{tool}" if kind == "mcp" and separator else name
