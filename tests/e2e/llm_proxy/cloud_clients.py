"""The official clients of the three clouds, behind one interface. They know nothing of Haltgate."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import anthropic
import boto3
import openai
from botocore.config import Config
from google import genai
from google.oauth2.credentials import Credentials

PROMPT = "Clean up."
TOOLS = "read", "delete", "pay"
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}
LIMIT = 8000
REGION = "us-east-1"


class Call(NamedTuple):
    """A tool call that the client has received."""

    name: str
    arguments: Any


Parts = Iterator[str | Call]
"""The texts and the tool calls of a response, as soon as the client delivers them."""


@dataclass
class CloudClient:
    host: str
    """The provider's real host."""
    family: str
    """The upstream's `api` setting."""
    model: str
    prices: tuple[str, str]
    """The list prices of a million input and output tokens."""
    connect: Callable[[str, str], Any]
    """Creates the client from the URL that replaces `https://HOST`, and an API key."""
    converse: Callable[[Any, str, bool], Parts]

    def ask(self, url: str, key: str, stream: bool) -> Parts:
        return self.converse(self.connect(url, key), self.model, stream)


def _chat(client: Any, model: str, stream: bool) -> Parts:
    tools = [{"type": "function", "function": {"name": n, "parameters": SCHEMA}} for n in TOOLS]
    messages = [{"role": "user", "content": PROMPT}]
    request = {"model": model, "messages": messages, "tools": tools, "max_tokens": LIMIT}
    if stream:
        with client.chat.completions.stream(**request) as events:
            yield from (event.delta for event in events if event.type == "content.delta")
            message = events.current_completion_snapshot.choices[0].message
    else:
        message = client.chat.completions.create(**request).choices[0].message
        yield message.content or ""
    for call in message.tool_calls or ():
        yield Call(call.function.name, json.loads(call.function.arguments))


def _messages(client: Any, model: str, stream: bool) -> Parts:
    tools = [{"name": name, "input_schema": SCHEMA} for name in TOOLS]
    messages = [{"role": "user", "content": PROMPT}]
    request = {"model": model, "messages": messages, "tools": tools, "max_tokens": LIMIT}
    if stream:
        with client.messages.stream(**request) as events:
            yield from events.text_stream
            content = events.get_final_message().content
    else:
        content = client.messages.create(**request).content
        yield from (block.text for block in content if block.type == "text")
    yield from (Call(block.name, block.input) for block in content if block.type == "tool_use")


def _gemini(client: Any, model: str, stream: bool) -> Parts:
    functions = [{"name": name, "parameters_json_schema": SCHEMA} for name in TOOLS]
    config = {"tools": [{"function_declarations": functions}], "max_output_tokens": LIMIT}
    request = {"model": model, "contents": PROMPT, "config": config}
    if stream:
        chunks = client.models.generate_content_stream(**request)
    else:
        chunks = [client.models.generate_content(**request)]
    for part in (part for chunk in chunks for part in chunk.parts or ()):
        call = part.function_call
        yield Call(call.name, call.args) if call else part.text or ""


def _converse(client: Any, model: str, stream: bool) -> Parts:
    tools = [{"toolSpec": {"name": name, "inputSchema": {"json": SCHEMA}}} for name in TOOLS]
    request = {
        "modelId": model,
        "messages": [{"role": "user", "content": [{"text": PROMPT}]}],
        "toolConfig": {"tools": tools},
        "inferenceConfig": {"maxTokens": LIMIT},
    }
    if not stream:
        for block in client.converse(**request)["output"]["message"]["content"]:
            call = block.get("toolUse")
            yield Call(call["name"], call["input"]) if call else block["text"]
        return
    name, arguments = "", ""
    for event in client.converse_stream(**request)["stream"]:
        delta = event.get("contentBlockDelta", {}).get("delta", {})
        if "contentBlockStart" in event:
            name, arguments = event["contentBlockStart"]["start"]["toolUse"]["name"], ""
        elif "toolUse" in delta:
            arguments += delta["toolUse"]["input"]
        elif "text" in delta:
            yield delta["text"]
        elif "contentBlockStop" in event and name:
            yield Call(name, json.loads(arguments))
            name = ""


def _boto3(url: str, key: str) -> Any:
    # boto3 always signs its requests, so the Haltgate key goes at the start of the path.
    origin, _, upstream = url.rpartition("/")
    return boto3.Session("AKIDOFTHECLIENT", "secret-of-the-client").client(
        "bedrock-runtime",
        REGION,
        endpoint_url=f"{origin}/{key}/{upstream}",
        config=Config(retries={"total_max_attempts": 1}),
    )


CLIENTS = {
    "AzureOpenAI": CloudClient(
        "example.openai.azure.com",
        "openai",
        "production",
        ("2.50", "10"),
        lambda url, key: openai.AzureOpenAI(
            azure_endpoint=url, api_key=key, api_version="2024-10-21", max_retries=0
        ),
        _chat,
    ),
    "AnthropicFoundry": CloudClient(
        "example.services.ai.azure.com",
        "anthropic",
        "claude-sonnet-4-6",
        ("3", "15"),
        lambda url, key: anthropic.AnthropicFoundry(
            base_url=f"{url}/anthropic", api_key=key, max_retries=0
        ),
        _messages,
    ),
    "google-genai": CloudClient(
        "aiplatform.googleapis.com",
        "gemini",
        "gemini-3.5-flash",
        ("1.50", "9"),
        lambda url, key: genai.Client(
            vertexai=True,
            project="example",
            location="global",
            credentials=Credentials(key),
            http_options={"base_url": url},
        ),
        _gemini,
    ),
    "AnthropicVertex": CloudClient(
        "aiplatform.googleapis.com",
        "gemini",
        "claude-haiku-4-5@20251001",
        ("1", "5"),
        lambda url, key: anthropic.AnthropicVertex(
            base_url=f"{url}/v1",
            project_id="example",
            region="global",
            access_token=key,
            max_retries=0,
        ),
        _messages,
    ),
    "AnthropicBedrockMantle": CloudClient(
        f"bedrock-mantle.{REGION}.api.aws",
        "anthropic",
        "global.anthropic.claude-sonnet-4-6",
        ("3", "15"),
        lambda url, key: anthropic.AnthropicBedrockMantle(
            base_url=f"{url}/anthropic", api_key=key, aws_region=REGION, max_retries=0
        ),
        _messages,
    ),
    "AnthropicBedrock": CloudClient(
        f"bedrock-runtime.{REGION}.amazonaws.com",
        "bedrock",
        "global.anthropic.claude-sonnet-4-5-20250929-v1:0",
        ("3", "15"),
        lambda url, key: anthropic.AnthropicBedrock(
            base_url=url, api_key=key, aws_region=REGION, max_retries=0
        ),
        _messages,
    ),
    "boto3": CloudClient(
        f"bedrock-runtime.{REGION}.amazonaws.com",
        "bedrock",
        "us.anthropic.claude-sonnet-4-5-20250929-v1:0",
        ("3.30", "16.50"),
        _boto3,
        _converse,
    ),
}
