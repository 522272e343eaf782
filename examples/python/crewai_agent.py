"""Guards a CrewAI crew."""

import haltgate
from crewai import Agent, Crew, Task
from crewai.tools import tool
from haltgate.crewai import guard

TASKS = [
    "List the files.",
    "Wait for the build.",
    "Summarize the archive.",
    "Reset the test data.",
    "Free up disk space.",
]

haltgate.init(budget_usd="5.00", allowed_tools=["shell"], max_repeats=3)


@tool
def shell(command: str) -> str:
    """Runs a shell command."""
    return f"simulated: {command}"


@tool
def delete_database(name: str) -> str:
    """Deletes a database."""
    return f"simulated: deleted {name}"


def create_crew(description: str) -> Crew:
    agent = Agent(
        role="Operator",
        goal="Maintain the server.",
        backstory="You are a system administrator.",
        llm="gpt-4o",
        tools=[shell, delete_database],
    )
    task = Task(description=description, expected_output="A short report.", agent=agent)
    return Crew(agents=[agent], tasks=[task])


for task in TASKS:
    # Each run has its own budget and its own history of calls.
    with haltgate.run(budget_usd="0.50") as run:
        try:
            with guard():
                print(task, create_crew(task).kickoff())
        except haltgate.RunStopped as stopped:
            print(task, "Stopped:", run.state().stopped_by or stopped.reason)
