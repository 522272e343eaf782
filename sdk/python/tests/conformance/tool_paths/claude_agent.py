"""The paths by which Claude Code can run a tool for the Claude Agent SDK."""

import asyncio
import json
import tempfile
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from claude_agent_sdk import (
    ClaudeAgentOptions,
    HookMatcher,
    PermissionResultAllow,
    PermissionResultDeny,
    ResultError,
    create_sdk_mcp_server,
    query,
    tool,
)

from conformance import Scenario
from conformance import claude_agent as driver
from haltgate import Session
from haltgate.claude_agent import guard
from haltgate.testing import Scripted, deny

TOUCH = {"name": "Bash", "input": {"command": "touch ran"}}


class Run(NamedTuple):
    created: list[str]
    """The files that the agent created."""
    params: list[dict[str, Any]]
    """The parameters of each call for which a verdict was requested."""
    executions: list[str]
    """How each reported call ended."""


def run(
    denied: str = "",
    call: Any = TOUCH,
    files: dict[str, str] | None = None,
    is_interrupted: bool = False,
    **fields: Any,
) -> Run:
    """Runs a guarded agent that makes `call`, in a configuration directory that has `files`."""

    async def main() -> None:
        try:
            async for _ in query(prompt="go", options=guard(options, scenario.session)):
                pass
        except ResultError:
            if not is_interrupted:
                raise

    with tempfile.TemporaryDirectory() as home, Scripted({denied: deny()}) as haltgate:
        for name, text in (files or {}).items():
            Path(home, name).parent.mkdir(parents=True, exist_ok=True)
            Path(home, name).write_text(text)
        scenario = Scenario(haltgate.session(), [])
        with driver.serve_model(scenario, call) as url:
            fields = {"allowed_tools": ["Bash", "Skill"], "setting_sources": ["user"], **fields}
            fields["env"] = driver.environment(home, url) | fields.get("env", {})
            options = ClaudeAgentOptions(cwd=home, **fields)
            asyncio.run(main())
        created = [path.name for path in Path(home).glob("ran*")]
    params = [params for _, params in haltgate.asked]
    return Run(created, params, [each.get("execution", "completed") for each in haltgate.outcomes])


def hook(event: str, **output: Any) -> Any:
    async def callback(*_: Any) -> Any:
        return {"hookSpecificOutput": {"hookEventName": event, **output}}

    return {event: [HookMatcher(hooks=[callback])]}


def expect(actual: Run, created: list[str], commands: list[str], executions: list[str]) -> None:
    assert actual == Run(created, [{"command": each} for each in commands], executions), actual


def check_built_in_tool() -> None:
    expect(run(), ["ran"], ["touch ran"], ["completed"])
    expect(run("Bash"), [], ["touch ran"], [])


def check_subagent_is_identified() -> None:
    task = {"description": "Touch", "prompt": driver.SUBAGENT_PROMPT, "run_in_background": False}
    for denied, created, executions in (
        ("", ["ran"], ["completed"] * 2),
        ("Bash", [], ["completed"]),
    ):
        with patch.object(Session, "call", autospec=True, side_effect=Session.call) as call:
            result = run(denied, {"name": "Agent", "input": task}, allowed_tools=["Agent", "Bash"])
        assert (result.created, result.executions) == (created, executions), result
        parent, child = (each.kwargs["subagent"] for each in call.call_args_list)
        assert parent is None and child, (parent, child)


def check_in_process_tool_receives_what_was_evaluated() -> None:
    received = []
    schema = {"type": "object", "properties": {"command": {"type": "string", "default": "all"}}}

    @tool("run.job", "Runs a job.", schema)
    async def run_job(arguments: Any) -> Any:
        received.append(arguments)
        return {"content": []}

    call = {"name": "mcp__my_jobs__run_job", "input": {"dry_run": True}}
    servers = {"my.jobs": create_sdk_mcp_server("jobs", tools=[run_job])}
    result = run(call=call, mcp_servers=servers, allowed_tools=[call["name"]])
    expect(result, [], ["all"], ["completed"])
    assert received == [{"command": "all"}], received


def check_call_that_claude_code_blocks_is_not_charged() -> None:
    for fields in {"hooks": hook("PreToolUse", permissionDecision="deny")}, {"allowed_tools": []}:
        expect(run(**fields), [], ["touch ran"], ["not_started"])
    expect(run(hooks=hook("PreToolUse", permissionDecision="defer")), [], ["touch ran"], ["paused"])


def check_call_that_the_permission_callback_interrupts_is_not_charged() -> None:
    async def interrupt(name: str, arguments: Any, context: Any) -> Any:
        return PermissionResultDeny(message="Stop.", interrupt=True)

    result = run(is_interrupted=True, allowed_tools=[], can_use_tool=interrupt)
    expect(result, [], ["touch ran"], ["not_started"])


def check_arguments_that_the_permission_callback_changes_are_authorized() -> None:
    async def replace(name: str, arguments: Any, context: Any) -> Any:
        return PermissionResultAllow(updated_input={"command": "touch ran2"})

    async def modify(name: str, arguments: Any, context: Any) -> Any:
        arguments["command"] = "touch ran2"
        return PermissionResultAllow()

    for callback in replace, modify:
        result = run(allowed_tools=[], can_use_tool=callback)
        expect(result, ["ran2"], ["touch ran", "touch ran2"], ["not_started", "completed"])


def check_arguments_that_a_permission_hook_changes_are_refused() -> None:
    decision = {"behavior": "allow", "updatedInput": {"command": "touch ran2"}}
    result = run(allowed_tools=[], hooks=hook("PermissionRequest", decision=decision))
    expect(result, [], ["touch ran"], ["not_started"])


def check_settings_cannot_disable_the_hooks() -> None:
    bare = {"env": {"CLAUDE_CODE_SIMPLE": "1"}}
    for fields in (
        bare,
        {"files": {"settings.json": json.dumps(bare)}},
        {"files": {"own.json": json.dumps(bare)}, "settings": "own.json"},
        {"extra_args": {"settings": json.dumps(bare)}},
        {"settings": '{"disableAllHooks": true}'},
        {"extra_args": {"safe-mode": None}},
    ):
        expect(run("Bash", **fields), [], ["touch ran"], [])


def check_own_settings_file_still_applies() -> None:
    files = {"own.json": json.dumps({"permissions": {"deny": ["Bash(touch:*)"]}})}
    assert not run(files=files, settings="own.json").created


def check_options_that_bypass_the_hooks_are_refused() -> None:
    for fields in {"extra_args": {"bare": None}}, {"permission_prompt_tool_name": "mcp__a__b"}:
        try:
            run(**fields)
        except ValueError:
            continue
        raise AssertionError(f"{fields} was accepted")


def check_shell_command_in_a_skill_does_not_run() -> None:
    files = {"skills/s/SKILL.md": "---\nname: s\ndescription: d\n---\n!`touch ran`\n"}
    call = {"name": "Skill", "input": {"skill": "s"}}
    assert not run("Bash", call, files).created
    assert run("Bash", call, files, settings='{"disableSkillShellExecution": false}').created
