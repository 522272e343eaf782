"""Guards a Microsoft Agent Framework agent."""

import asyncio

import haltgate
from agent_framework import Agent
from agent_framework.openai import OpenAIChatCompletionClient
from haltgate.agent_framework import HaltgateMiddleware

TASKS = [
    "List the files.",
    "Wait for the build.",
    "Summarize the archive.",
    "Reset the test data.",
    "Free up disk space.",
]

haltgate.init(budget_usd="5.00", allowed_tools=["shell"], max_repeats=3)


def shell(command: str) -> str:
    """Runs a shell command."""
    return f"simulated: {command}"


def delete_database(name: str) -> str:
    """Deletes a database."""
    return f"simulated: deleted {name}"


client = OpenAIChatCompletionClient(model="gpt-4o")
agent = Agent(client, tools=[shell, delete_database], middleware=[HaltgateMiddleware()])


async def main() -> None:
    for task in TASKS:
        # Each run has its own budget and its own history of calls.
        async with haltgate.run(budget_usd="0.50") as run:
            try:
                print(task, (await agent.run(task)).text)
            except haltgate.RunStopped as stopped:
                print(task, "Stopped:", run.state().stopped_by or stopped.reason)


asyncio.run(main())
