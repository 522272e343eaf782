"""Guards a Google ADK agent."""

import asyncio

import haltgate
from google.adk.agents import LlmAgent
from google.adk.apps import App
from google.adk.runners import InMemoryRunner
from haltgate.google_adk import HaltgatePlugin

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


agent = LlmAgent(name="operator", model="gemini-3.1-pro-preview", tools=[shell, delete_database])
runner = InMemoryRunner(app=App(name="operations", root_agent=agent, plugins=[HaltgatePlugin()]))


async def main() -> None:
    for task in TASKS:
        # Each run has its own budget and its own history of calls.
        async with haltgate.run(budget_usd="0.50") as run:
            try:
                events = await runner.run_debug(task, session_id=task, quiet=True)
                print(task, events[-1].content.parts[0].text)
            except haltgate.RunStopped as stopped:
                print(task, "Stopped:", run.state().stopped_by or stopped.reason)


asyncio.run(main())
