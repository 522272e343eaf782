"""Guards an agent of the OpenAI Agents SDK."""

import haltgate
from agents import Agent, Runner, function_tool
from haltgate.openai_agents import guard

TASKS = [
    "List the files.",
    "Wait for the build.",
    "Summarize the archive.",
    "Reset the test data.",
    "Free up disk space.",
]

haltgate.init(budget_usd="5.00", allowed_tools=["shell"], max_repeats=3)


@function_tool
def shell(command: str) -> str:
    """Runs a shell command."""
    return f"simulated: {command}"


@function_tool
def delete_database(name: str) -> str:
    """Deletes a database."""
    return f"simulated: deleted {name}"


agent = guard(Agent(name="operator", model="gpt-4o", tools=[shell, delete_database]))

for task in TASKS:
    # Each run has its own budget and its own history of calls.
    with haltgate.run(budget_usd="0.50") as run:
        try:
            print(task, Runner.run_sync(agent, task).final_output)
        except haltgate.RunStopped as stopped:
            print(task, "Stopped:", run.state().stopped_by or stopped.reason)
