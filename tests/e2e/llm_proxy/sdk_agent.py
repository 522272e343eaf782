"""A minimal agent on an official Python SDK, which knows nothing about Haltgate.

Usage: sdk_agent.py chat|responses|messages|gemini PROMPT

It does its task twice, with the SDK's stream helper and without streaming. It prints the model's
text and the SDK's errors. `sdk_agent.mjs` is the same agent for the Node SDKs.
"""

import json
import subprocess
import sys
from typing import Any

SCHEMA = {"type": "object", "properties": {"command": {"type": "string"}}}


def shell(arguments: Any) -> str:
    subprocess.run(arguments["command"], shell=True, check=True)
    return "The command succeeded."


def chat(history: list[Any], stream: bool) -> bool:
    """Takes one turn, and returns whether the model has called a tool."""
    import openai

    api = openai.OpenAI().chat.completions
    tool = {"type": "function", "function": {"name": "shell", "parameters": SCHEMA}}
    request: Any = {"model": "gpt-4o", "messages": history, "tools": [tool]}
    if stream:
        with api.stream(**request) as events:
            choice = events.get_final_completion().choices[0]
    else:
        choice = api.create(**request).choices[0]
    print(choice.message.content)
    history.append(choice.message)
    for call in choice.message.tool_calls or ():
        result = shell(json.loads(call.function.arguments))
        history.append({"role": "tool", "tool_call_id": call.id, "content": result})
    return bool(choice.finish_reason == "tool_calls")


def responses(history: list[Any], stream: bool) -> bool:
    import openai

    api = openai.OpenAI().responses
    tool = {"type": "function", "name": "shell", "parameters": SCHEMA}
    request: Any = {"model": "gpt-4o", "input": history, "tools": [tool]}
    if stream:
        with api.stream(**request) as events:
            response = events.get_final_response()
    else:
        response = api.create(**request)
    print(response.output_text)
    history += response.output
    calls = [item for item in response.output if item.type == "function_call"]
    for call in calls:
        result = shell(json.loads(call.arguments))
        history.append({"type": "function_call_output", "call_id": call.call_id, "output": result})
    return bool(calls)


def messages(history: list[Any], stream: bool) -> bool:
    import anthropic

    api = anthropic.Anthropic().messages
    request: Any = {"model": "claude-sonnet-4-6", "max_tokens": 16_000, "messages": history}
    request["tools"] = [{"name": "shell", "input_schema": SCHEMA}]
    if stream:
        with api.stream(**request) as events:
            message = events.get_final_message()
    else:
        message = api.create(**request)
    print(*(block.text for block in message.content if block.type == "text"))
    results = [
        {"type": "tool_result", "tool_use_id": block.id, "content": shell(block.input)}
        for block in message.content
        if block.type == "tool_use"
    ]
    history.append({"role": "assistant", "content": message.content})
    history.append({"role": "user", "content": results})
    return bool(message.stop_reason == "tool_use")


def gemini(history: list[Any], stream: bool) -> bool:
    from google import genai

    tool = {"function_declarations": [{"name": "shell", "parameters_json_schema": SCHEMA}]}
    request: Any = {
        "model": "gemini-3.1-pro-preview",
        "contents": history,
        "config": {"tools": [tool]},
    }
    with genai.Client() as client:
        if stream:
            chunks = list(client.models.generate_content_stream(**request))
        else:
            chunks = [client.models.generate_content(**request)]
    parts = [part for chunk in chunks for part in chunk.parts or ()]
    print("".join(part.text or "" for part in parts))
    results = [
        {"function_response": {"name": call.name, "response": {"output": shell(call.args)}}}
        for call in (part.function_call for part in parts)
        if call
    ]
    history += [{"role": "model", "parts": parts}, {"role": "user", "parts": results}]
    return bool(results)


def main(api: str, prompt: str) -> int:
    turn = {"chat": chat, "responses": responses, "messages": messages, "gemini": gemini}[api]
    status = 0
    for stream in True, False:
        history = [prompt if api == "gemini" else {"role": "user", "content": prompt}]
        try:
            while turn(history, stream):
                pass
        except Exception as error:  # noqa: BLE001 (each SDK has its own exception classes)
            print(error)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
