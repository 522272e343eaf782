"""Guards a LangChain agent."""

import haltgate
from haltgate.langchain import HaltgateMiddleware
from langchain.agents import create_agent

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


agent = create_agent("openai:gpt-4o", [shell, delete_database], middleware=[HaltgateMiddleware()])

for task in TASKS:
    # Each run has its own budget and its own history of calls.
    with haltgate.run(budget_usd="0.50") as run:
        try:
            result = agent.invoke({"messages": [{"role": "user", "content": task}]})
            print(task, result["messages"][-1].text)
        except haltgate.RunStopped as stopped:
            print(task, "Stopped:", run.state().stopped_by or stopped.reason)
