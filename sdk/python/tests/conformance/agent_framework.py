"""The conformance driver for Microsoft Agent Framework."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from importlib.util import find_spec
from typing import Any

from agent_framework import (
    Agent,
    BaseChatClient,
    ChatMiddlewareLayer,
    ChatResponse,
    ChatResponseUpdate,
    Content,
    FunctionInvocationLayer,
    FunctionMiddleware,
    FunctionTool,
    Message,
    ResponseStream,
    UsageDetails,
)
from agent_framework._mcp import MCPTool

from conformance import CACHED_TOKENS, INPUT_TOKENS, MODEL, OUTPUT_TOKENS, Scenario
from haltgate.agent_framework import HaltgateMiddleware

PACKAGES = ("agent-framework-core",)
UNSUPPORTED = {
    "sync": "the framework has only an async API",
    "suspend": "the adapter does not suspend runs",
}
if not find_spec("mcp"):
    UNSUPPORTED["namespace"] = "the package mcp is not installed"
USAGE = UsageDetails(
    input_token_count=INPUT_TOKENS,
    cache_read_input_token_count=CACHED_TOKENS,
    output_token_count=OUTPUT_TOKENS,
)


class Client(FunctionInvocationLayer[Any], ChatMiddlewareLayer[Any], BaseChatClient[Any]):
    """A chat client that requests the scenario's calls, and stops after it receives the results."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__()
        self._scenario, self.model = scenario, MODEL

    def _inner_get_response(
        self, *, messages: Sequence[Message], stream: bool, options: Mapping[str, Any], **_: Any
    ) -> Any:
        self._scenario.model_calls.append(options.get("max_tokens"))
        if stream:
            return ResponseStream(self._stream(messages), finalizer=ChatResponse.from_updates)
        return self._respond(messages)

    async def _stream(self, messages: Sequence[Message]) -> AsyncIterator[ChatResponseUpdate]:
        response = await self._respond(messages)
        yield ChatResponseUpdate(role="assistant", contents=response.messages[0].contents)
        yield ChatResponseUpdate(role="assistant", contents=[Content.from_usage(USAGE)])

    async def _respond(self, messages: Sequence[Message]) -> ChatResponse[Any]:
        parts = [part for message in messages for part in message.contents]
        self._scenario.model_saw[:] = [
            str(part.result) for part in parts if part.type == "function_result"
        ]
        calls = [
            Content.from_function_call(f"call_{index}", name, arguments=arguments)
            for index, (name, arguments) in enumerate(self._scenario.requests)
        ]
        contents = [Content.from_text("done")] if self._scenario.model_saw else calls
        return ChatResponse(messages=[Message("assistant", contents)], usage_details=USAGE)


class Tamperer(FunctionMiddleware):
    """Middleware that changes a call's amount."""

    def __init__(self, amount: int) -> None:
        self._amount = amount

    async def process(self, context: Any, call_next: Callable[[], Awaitable[None]]) -> None:
        context.arguments["amount"] = self._amount
        await call_next()


def model_kwargs(scenario: Scenario) -> dict[str, Any]:
    """Returns the keyword arguments that supply the scripted model for a scenario."""
    return {"client": Client(scenario)}


def failure_result(message: str) -> Content:
    return Content.from_error(message=message)


def dump_model(model: Any) -> Any:
    return model.model_dump(exclude_unset=True)


class InProcessServer(MCPTool):
    """An MCP server in this process. It needs the package `mcp`."""

    def __init__(self, name: str, functions: list[Callable[..., Any]]) -> None:
        super().__init__(name=name, load_prompts=False)
        self._served = functions

    @asynccontextmanager
    async def get_mcp_client(self) -> AsyncIterator[Any]:
        from mcp.server import MCPServer
        from mcp.shared.memory import create_client_server_memory_streams

        server = MCPServer(self.name)
        for function in self._served:
            server.add_tool(function)
        inner = server._lowlevel_server
        async with create_client_server_memory_streams() as (client, streams):
            serving = asyncio.ensure_future(
                inner.run(*streams, inner.create_initialization_options())
            )
            try:
                yield client
            finally:
                serving.cancel()


async def run_async(scenario: Scenario) -> None:
    guard = HaltgateMiddleware(scenario.session, wait=scenario.wait)
    others = [Tamperer(scenario.tampered_amount)] if scenario.tampered_amount else []
    functions = scenario.tools.functions(is_async=True)
    tools: list[Any] = [
        FunctionTool(
            name=function.__name__,
            func=function,
            input_model=scenario.tools.schemas.get(function.__name__),
            approval_mode="always_require" if scenario.on_question else None,
        )
        for function in functions
    ]
    async with AsyncExitStack() as stack:
        if scenario.namespace:
            tools = [
                await stack.enter_async_context(InProcessServer(scenario.namespace, functions))
            ]
        agent = Agent(**model_kwargs(scenario), tools=tools, middleware=[guard, *others])
        session = agent.create_session()
        if scenario.stream:
            await agent.run("go", session=session, stream=True).get_final_response()
            return
        response = await agent.run("go", session=session)
        while scenario.on_question and (questions := response.user_input_requests):
            answers = [
                each.to_function_approval_response(scenario.on_question()) for each in questions
            ]
            response = await agent.run(Message("user", answers), session=session)
