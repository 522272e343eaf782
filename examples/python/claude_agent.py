"""Guards an agent of the Claude Agent SDK."""

import asyncio

import haltgate
from claude_agent_sdk import ClaudeAgentOptions, ResultMessage, create_sdk_mcp_server, query, tool
from haltgate.claude_agent import guard

TASKS = [
    "List the files.",
    "Wait for the build.",
    "Summarize the archive.",
    "Reset the test data.",
    "Free up disk space.",
]

haltgate.init(budget_usd="5.00", allowed_tools=["mcp.ops.shell"], max_repeats=3)


@tool("shell", "Runs a shell command.", {"command": str})
async def shell(args: dict) -> dict:
    return {"content": [{"type": "text", "text": f"simulated: {args['command']}"}]}


@tool("delete_database", "Deletes a database.", {"name": str})
async def delete_database(args: dict) -> dict:
    return {"content": [{"type": "text", "text": f"simulated: deleted {args['name']}"}]}


options = ClaudeAgentOptions(
    model="claude-sonnet-4-6",
    # The built-in tools are turned off, so that this example cannot change your machine.
    tools=[],
    mcp_servers={"ops": create_sdk_mcp_server("ops", tools=[shell, delete_database])},
    allowed_tools=["mcp__ops"],
    setting_sources=[],
)


async def main() -> None:
    for task in TASKS:
        # Each run has its own budget and its own history of calls.
        async with haltgate.run(budget_usd="0.50") as run:
            try:
                async for message in query(prompt=task, options=guard(options)):
                    if isinstance(message, ResultMessage):
                        print(task, message.result)
            except haltgate.RunStopped as stopped:
                print(task, "Stopped:", run.state().stopped_by or stopped.reason)


asyncio.run(main())
