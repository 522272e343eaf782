"""Guards a Pydantic AI agent."""

import haltgate
from haltgate.pydantic_ai import HaltgateCapability
from pydantic_ai import Agent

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


agent = Agent(
    "anthropic:claude-sonnet-4-6",
    tools=[shell, delete_database],
    capabilities=[HaltgateCapability()],
)

for task in TASKS:
    # Each run has its own budget and its own history of calls.
    with haltgate.run(budget_usd="0.50") as run:
        try:
            print(task, agent.run_sync(task).output)
        except haltgate.RunStopped as stopped:
            print(task, "Stopped:", run.state().stopped_by or stopped.reason)
