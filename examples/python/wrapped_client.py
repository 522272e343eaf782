"""Guards a handwritten agent loop that uses the OpenAI client."""

import json

import haltgate
import openai

TASKS = [
    "List the files.",
    "Wait for the build.",
    "Summarize the archive.",
    "Reset the test data.",
    "Free up disk space.",
]

haltgate.init(budget_usd="5.00", allowed_tools=["shell"], max_repeats=3, meter_models=False)


def describe(tool: str, parameter: str) -> dict:
    schema = {"type": "object", "properties": {parameter: {"type": "string"}}}
    return {"type": "function", "function": {"name": tool, "parameters": schema}}


TOOLS = [describe("shell", "command"), describe("delete_database", "name")]


@haltgate.guard()
def call_tool(name: str, args: dict) -> str:
    return f"simulated: {args.get('command', name)}"


def run_agent(task: str) -> str:
    # `init` already meters this package by default. Wrapping a client is the explicit alternative.
    client = haltgate.current_session().wrap(openai.OpenAI())
    messages: list = [{"role": "user", "content": task}]
    while True:
        response = client.chat.completions.create(model="gpt-4o", messages=messages, tools=TOOLS)
        message = response.choices[0].message
        if not message.tool_calls:
            return message.content
        messages.append(message)
        for call in message.tool_calls:
            try:
                result = call_tool(call.function.name, json.loads(call.function.arguments))
            except haltgate.RunStopped:
                raise
            except haltgate.Denied as denied:
                # The model learns why the tool did not run, and can try something else.
                result = denied.model_message
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})


for task in TASKS:
    # Each run has its own budget and its own history of calls.
    with haltgate.run(budget_usd="0.50") as run:
        try:
            print(task, run_agent(task))
        except haltgate.RunStopped as stopped:
            print(task, "Stopped:", run.state().stopped_by or stopped.reason)
