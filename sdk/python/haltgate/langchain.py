"""The adapter for LangChain and LangGraph.

Usage: `create_agent(model, tools, middleware=[HaltgateMiddleware(session)])`.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NoReturn
from uuid import UUID

from langchain.agents.middleware import AgentMiddleware
from langchain.agents.middleware.types import ModelRequest, ModelResponse, ToolCallRequest
from langchain_core.callbacks import AsyncCallbackManager, BaseCallbackHandler
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.outputs import LLMResult
from langchain_core.tools import BaseTool, ToolException
from langchain_core.tools.base import _get_runnable_config_param, _is_tool_call
from langchain_core.tracers.context import register_configure_hook
from langchain_core.utils.function_calling import convert_to_openai_tool
from langgraph.errors import GraphBubbleUp, ParentCommand, is_invalid_resume
from langgraph.prebuilt.tool_node import _get_all_injected_args
from langgraph.types import Command
from pydantic import PrivateAttr

from haltgate._abort import CallAborted
from haltgate._adapters.arguments import (
    Arguments,
    model_aliases,
    schema_validator,
    tool_name,
    with_defaults,
)
from haltgate._adapters.authorizer import (
    AnySession,
    Authorizer,
    Estimate,
    Execution,
    Origin,
    refusal,
)
from haltgate._adapters.interception import assigned, intercept
from haltgate._adapters.langgraph import ToolStep
from haltgate._adapters.metering import Meter, attribute, count
from haltgate._http import hooks
from haltgate._models.usage import Usage
from haltgate._transport.client_logic import Wait
from haltgate.verdict import ApprovalPending, Denied, RunStopped

Result = ToolMessage | Command[Any]

# The names under which chat models accept an output limit.
_LIMIT_FIELDS = ("max_tokens", "max_output_tokens", "max_completion_tokens")
# This is set while the middleware meters a model call, and LangChain adds it to the callbacks.
_recorder: ContextVar[BaseCallbackHandler | None] = ContextVar("haltgate_recorder", default=None)
register_configure_hook(_recorder, inheritable=False)


class _RunStopped(RunStopped, GraphBubbleUp):
    """A `RunStopped` that retry policies, fallbacks and tool error handlers let through."""


class HaltgateMiddleware(AgentMiddleware[Any, Any]):
    """Middleware that authorizes each tool call and meters each model call of an agent.

    Put it last in the middleware list. In a custom graph, pass its `wrap_tool_call` and
    `awrap_tool_call` methods to `ToolNode`, and add its `callback` to the graph's callbacks.
    """

    def __init__(
        self,
        session: AnySession | None = None,
        *,
        estimate: Estimate | None = None,
        wait: Wait | None = None,
        suspend: bool = False,
    ) -> None:
        """Creates the middleware.

        Args:
            session: The session in which calls are authorized. The default is `current_session()`.
            estimate: The expected cost of a call in US dollars.
            wait: How long a call waits for an approver. After that, the model receives a message
                that approval is pending.
            suspend: Interrupt the graph instead if approval is still pending after `wait`. This
                requires a checkpointer. Resuming with `Command(resume=True)` requests a new
                verdict.
        """
        super().__init__()
        wait = wait or 0 if suspend else wait
        self._authorizer, self._suspend = Authorizer(session, estimate, wait, _RunStopped), suspend
        self.callback: BaseCallbackHandler = _ModelCallback(self._authorizer)
        """A callback handler that meters the model calls that do not pass through the middleware."""

    def wrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], ModelResponse[Any]]
    ) -> ModelResponse[Any]:
        with self._meter(request) as meter, assigned(_recorder, _OutputRecorder(meter)):
            response = meter.send_sync(lambda: handler(_with_limit(request, meter.limit)))
            _record_usage(meter, response.result)
            return response

    async def awrap_model_call(
        self,
        request: ModelRequest[Any],
        handler: Callable[[ModelRequest[Any]], Awaitable[ModelResponse[Any]]],
    ) -> ModelResponse[Any]:
        async with self._meter(request) as meter:
            with assigned(_recorder, _OutputRecorder(meter)):
                response: ModelResponse[Any] = await meter.send(
                    lambda: handler(_with_limit(request, meter.limit))
                )
            _record_usage(meter, response.result)
            return response

    def _meter(self, request: ModelRequest[Any]) -> Meter:
        model, settings = request.model, request.model_settings
        describe = attribute(model, "_get_ls_params")
        params = describe(**settings) if describe else {}
        field = _limit_field(request)
        tools = [
            convert_to_openai_tool(tool) if isinstance(tool, BaseTool) else tool
            for tool in request.tools
        ]
        schema = attribute(request.response_format, "schema")
        return Meter(
            self._authorizer,
            params.get("ls_model_name"),
            [_contents([request.system_message, *request.messages]), tools, schema],
            limit=field
            and (settings.get(field) or attribute(model, field))
            or params.get("ls_max_tokens"),
            can_limit=field is not None,
            thinking=settings.get("thinking") or attribute(model, "thinking"),
            provider=params.get("ls_provider"),
            client=model,
        )

    def wrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Result]
    ) -> Result:
        if not request.tool:
            return _unknown_tool_error(request)
        step = ToolStep(request)
        result: Result = step.run(lambda: handler(self._with_guarded_tools(request, step)))
        return result

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[Result]]
    ) -> Result:
        if not request.tool:
            return _unknown_tool_error(request)
        step = ToolStep(request)
        result: Result = await step.arun(lambda: handler(self._with_guarded_tools(request, step)))
        return result

    def _with_guarded_tools(self, request: ToolCallRequest, step: ToolStep) -> ToolCallRequest:
        # Authorization happens inside the tool, because later middleware can change the arguments
        # or run the tool twice.
        def guard(tool: Any) -> BaseTool:
            fields = {name: getattr(tool, name) for name in BaseTool.model_fields}
            guarded = _GuardedTool.model_construct(**fields)
            guarded._tool, guarded._middleware, guarded._step = tool, self, step
            return guarded

        # Later middleware and the tool itself can pick another tool from this list.
        runtime = request.runtime
        if getattr(runtime, "tools", None):
            runtime = dataclasses.replace(runtime, tools=[guard(tool) for tool in runtime.tools])
        return dataclasses.replace(request, tool=guard(request.tool), runtime=runtime)


class _OutputRecorder(BaseCallbackHandler):
    """Shows a meter the parts of a stream, which middleware does not receive."""

    run_inline = True

    def __init__(self, meter: Meter) -> None:
        self._meter = meter

    def on_llm_new_token(self, token: Any, **kwargs: Any) -> None:
        _record_chunk(self._meter, token, kwargs.get("chunk"))


# The HTTP layer sees the requests of these models, and can also lower their output limits.
_HTTP_PROVIDERS = {
    *("openai", "azure", "deepseek", "xai", "anthropic", "google_genai", "amazon_bedrock"),
    *("anthropic-bedrock", "groq", "mistral", "fireworks", "together", "openrouter", "perplexity"),
    *("cerebras", "litellm"),
}


class _ModelCallback(BaseCallbackHandler):
    """Meters the model calls of a custom graph, a tool or other middleware.

    A callback cannot change a request, so it cannot lower the output limit.
    """

    raise_error = True

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self._meters: dict[UUID, Meter] = {}

    def on_chat_model_start(
        self, serialized: Any, messages: Any, *, run_id: UUID, **kwargs: Any
    ) -> None:
        self.on_llm_start(serialized, [*map(_contents, messages)], run_id=run_id, **kwargs)

    def on_llm_start(self, serialized: Any, prompts: Any, *, run_id: UUID, **kwargs: Any) -> None:
        provider = attribute(kwargs, "metadata.ls_provider")
        if provider in _HTTP_PROVIDERS and hooks.covers(self._authorizer.session):
            return
        if not _recorder.get():
            self._meters[run_id] = Meter(
                self._authorizer,
                attribute(kwargs, "metadata.ls_model_name"),
                [prompts, attribute(kwargs, "invocation_params.tools")],
                limit=attribute(kwargs, "metadata.ls_max_tokens"),
                can_limit=False,
                provider=provider,
            ).__enter__()
            self._meters[run_id].announce()

    def on_llm_new_token(self, token: Any, *, run_id: UUID, **kwargs: Any) -> None:
        if meter := self._meters.get(run_id):
            _record_chunk(meter, token, kwargs.get("chunk"))
            meter.raise_if_stopped()

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        if meter := self._meters.pop(run_id, None):
            generations = [each for group in response.generations for each in group]
            messages = [
                getattr(each, "message", None) or AIMessage(each.text) for each in generations
            ]
            _record_usage(meter, messages)
            meter.__exit__(None, None, None)

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if meter := self._meters.pop(run_id, None):
            meter.__exit__(type(error), error, None)


async def _announce_calls(start: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Announces the calls of a callback again, because it has run in a copy of this context."""
    runs = await start(*args, **kwargs)
    for run in runs:
        for handler in run.handlers:
            if isinstance(handler, _ModelCallback) and (meter := handler._meters.get(run.run_id)):
                meter.announce()
    return runs


intercept(AsyncCallbackManager, "on_chat_model_start", _announce_calls)
intercept(AsyncCallbackManager, "on_llm_start", _announce_calls)


def _limit_field(request: ModelRequest[Any]) -> str | None:
    """Returns the name under which the model accepts an output limit, if it is known."""
    names = [name for name in _LIMIT_FIELDS if name in request.model_settings]
    return next(
        iter(names or [name for name in _LIMIT_FIELDS if hasattr(request.model, name)]), None
    )


def _with_limit(request: ModelRequest[Any], limit: int | None) -> ModelRequest[Any]:
    """Returns a request that has the output limit, and that asks for the usage of a stream."""
    model = request.model
    # `ChatOpenAI` does not ask for it by default if it has a custom base URL.
    if (
        "stream_usage" in getattr(type(model), "model_fields", ())
        and attribute(model, "stream_usage") is None
    ):
        request = request.override(model=model.model_copy(update={"stream_usage": True}))
    if limit and (field := _limit_field(request)):
        request = request.override(model_settings={**request.model_settings, field: limit})
    return request


def _contents(messages: Any) -> list[Any]:
    """Returns the parts of messages that a model reads or writes, without their metadata."""
    return [
        {"content": message.content, "tool_calls": attribute(message, "tool_calls") or None}
        for message in messages
        if message is not None
    ]


def _record_chunk(meter: Meter, token: Any, chunk: Any) -> None:
    meter.received(attribute(chunk, "text") or token)
    for call in attribute(chunk, "message.tool_call_chunks") or ():
        meter.received(call["args"])


def _record_usage(meter: Meter, messages: Any) -> None:
    replies = [message for message in messages if isinstance(message, AIMessage)]
    meter.received(_contents(replies), is_whole=True)
    # Each candidate of a response has the usage of the whole response.
    for reply in replies[:1]:
        usage, metadata = reply.usage_metadata, reply.response_metadata
        details = attribute(usage, "input_token_details") or {}
        # OpenAI's integration prefixes the keys with the service tier.
        reads = sum(count(details, key) for key in details if key.endswith("cache_read"))
        long_writes = count(details, "ephemeral_1h_input_tokens")
        writes = long_writes + count(details, "ephemeral_5m_input_tokens")
        meter.done(
            Usage(
                count(usage, "input_tokens"),
                count(usage, "output_tokens"),
                cache_read_tokens=reads,
                cache_write_tokens=max(writes, count(details, "cache_creation")),
                details={"cache_write_1h_tokens": long_writes},
                model=metadata.get("model_name"),
                price_context={"service_tier": metadata.get("service_tier") or ""},
            )
        )


class _GuardedTool(BaseTool):
    """A wrapper that runs a tool only if Haltgate allows the call."""

    _tool: BaseTool = PrivateAttr()
    _middleware: HaltgateMiddleware = PrivateAttr()
    _step: ToolStep = PrivateAttr()

    def invoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:
        try:
            call = _Invocation(self._tool, input, is_async=False)
        except Exception as error:  # noqa: BLE001 (LangChain decides which errors the model sees)
            return BaseTool.invoke(self._failing(error), input, config, **kwargs)
        authorizer = self._middleware._authorizer
        with authorizer.call(call.name, call.arguments, self._origin(config)) as execution:
            if isinstance(execution, Denied):
                return self._handle_denial(call, execution)
            tool, input = call.bind(execution, self)
            with _recording_pauses(execution):
                result = tool.invoke(input, self._step.tool_config(config), **kwargs)
            execution.done(**_outcome(result))
            _add_edit_notice(execution, result, call.id)
            return result

    async def ainvoke(self, input: Any, config: Any = None, **kwargs: Any) -> Any:
        try:
            call = _Invocation(self._tool, input, is_async=True)
        except Exception as error:  # noqa: BLE001 (LangChain decides which errors the model sees)
            return await BaseTool.ainvoke(self._failing(error), input, config, **kwargs)
        authorizer = self._middleware._authorizer
        origin = self._origin(config)
        try:
            async with authorizer.call_async(call.name, call.arguments, origin) as execution:
                if isinstance(execution, Denied):
                    return self._handle_denial(call, execution)
                tool, input = call.bind(execution, self)
                with _recording_pauses(execution):
                    result = await tool.ainvoke(input, self._step.tool_config(config), **kwargs)
                execution.done(**_outcome(result))
                _add_edit_notice(execution, result, call.id)
                return result
        except CallAborted as aborted:
            return self._handle_denial(call, aborted)

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        raise NotImplementedError(f"call {self.name} with invoke or ainvoke, which Haltgate guards")

    # `ToolNode` uses the next two members to find the parameters that it must inject.
    def get_input_schema(self, config: Any = None) -> Any:
        return self._tool.get_input_schema(config)

    @property
    def func(self) -> Any:
        return _signature_only(self._tool)

    def _failing(self, error: Exception) -> BaseTool:
        """Returns a tool that fails validation with `error`, and handles it as this tool would."""

        def parse(*_: Any) -> NoReturn:
            raise error

        tool = self.model_copy()
        vars(tool)["_to_args_and_kwargs"] = parse
        return tool

    def _origin(self, config: Any) -> Origin:
        agent = (config or {}).get("metadata", {}).get("lc_agent_name")
        return Origin(subagent=agent, owner=agent, resume_key=self._step.key)

    def _handle_denial(self, call: _Invocation, denied: Denied) -> ToolMessage | str:
        """Returns the message for the model, or interrupts the graph."""
        is_pending = isinstance(denied, ApprovalPending)
        if self._middleware._suspend and is_pending and denied.verdict is not None:
            approval = denied.verdict.approval
            raise self._step.suspension(
                {"type": "tool_approval", "tool": call.name, "approval": approval and approval.id}
            )
        if call.id is None:
            return denied.model_message
        return ToolMessage(
            denied.model_message, name=self.name, tool_call_id=call.id, status="error"
        )


class _Invocation:
    """The input of a tool, validated as the tool itself would validate it."""

    def __init__(self, tool: BaseTool, input: Any, is_async: bool) -> None:
        self._tool, self._input = tool, input
        self.name = tool_name(tool.name, mcp_server=_mcp_server(tool))
        self.id: str | None = input["id"] if _is_tool_call(input) else None
        args = input["args"] if _is_tool_call(input) else input
        if isinstance(args, str):
            args = {next(iter(tool.args), "tool_input"): args}
        self._function = _function(tool, is_async)
        self._injected_names = _injected_names(tool)
        self._injected = {name: args[name] for name in self._injected_names & args.keys()}
        raw = {name: value for name, value in args.items() if name not in self._injected_names}
        self._validated_injected: dict[str, Any] = {}
        self._positional_name: str | None = None
        self._aliases = model_aliases(tool.args_schema)
        self.arguments = Arguments(raw, self._validate, aliases=self._aliases)

    def _validate(self, raw: dict[str, Any]) -> dict[str, Any]:
        if isinstance(schema := self._tool.args_schema, dict):
            raw = schema_validator(schema)(raw)
        args, kwargs = self._tool._to_args_and_kwargs({**raw, **self._injected}, self.id)
        values = {name: kwargs[name] for name in kwargs if name not in self._injected_names}
        self._validated_injected = {name: kwargs[name] for name in kwargs.keys() - values.keys()}
        if args:
            # A single-input tool accepts its value under any key, so the model's key is not used.
            (value,) = args
            name = self._positional_name = next(iter(self._tool.args), "tool_input")
            self._aliases[name] = next(iter(raw), name)
            return {name: value, **values}
        supplied = {"callbacks", "run_manager", _get_runnable_config_param(self._function)}
        return with_defaults(self._function, values, self._injected_names | supplied)

    def bind(self, execution: Execution, settings: BaseTool) -> tuple[BaseTool, Any]:
        """Returns a copy of the tool that receives the authorized values, and the input for it.

        `settings` supplies fields such as `tags`, which later middleware may have changed.
        """
        args = {**execution.arguments.raw, **self._injected}

        def parse(tool_input: Any, _: object) -> tuple[tuple[Any, ...], dict[str, Any]]:
            if tool_input != args:
                execution.not_started()
                cause = "its class changed the arguments after Haltgate had authorized them"
                raise ToolException(refusal(self.name, cause).model_message)
            kwargs = {**execution.values, **self._validated_injected}
            positional = (kwargs.pop(self._positional_name),) if self._positional_name else ()
            return positional, kwargs

        tool = self._tool.model_copy(
            update={name: getattr(settings, name) for name in BaseTool.model_fields}
        )
        # The methods stay bound to the original, because a tool can keep state in its fields.
        vars(tool).update(_to_args_and_kwargs=parse, _run=self._tool._run, _arun=self._tool._arun)
        return tool, {**self._input, "args": dict(args)} if _is_tool_call(self._input) else args


def _function(tool: BaseTool, is_async: bool) -> Callable[..., Any]:
    """Returns the function that receives the tool's arguments."""
    sync, coroutine = getattr(tool, "func", None), getattr(tool, "coroutine", None)
    if function := (coroutine or sync) if is_async else (sync or coroutine):
        return function  # type: ignore[no-any-return]
    return tool._arun if is_async and type(tool)._arun is not BaseTool._arun else tool._run


def _signature_only(tool: BaseTool) -> Callable[..., Any]:
    """Returns a function that has the annotations of the tool's function, but cannot run it."""

    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise NotImplementedError(f"call {tool.name} with invoke or ainvoke, which Haltgate guards")

    function = getattr(tool, "func", None) or getattr(tool, "coroutine", None)
    return functools.wraps(function)(refuse) if function else refuse


def _injected_names(tool: BaseTool) -> set[str]:
    """Returns the names of the parameters that LangGraph supplies and the model cannot set."""
    injected = _get_all_injected_args(tool)
    names = {*injected.all_injected_keys, *injected.state, injected.store, injected.runtime}
    return {name for name in names if name}


def _mcp_server(tool: BaseTool) -> str | None:
    """Returns the name of the MCP server that the tool belongs to, if it is known."""
    mcp = (tool.metadata or {}).get("mcp")
    if isinstance(mcp, Mapping) and (name := mcp.get("server", {}).get("name")):
        return str(name)
    # The package `langchain-mcp-adapters` keeps the name only in a closure.
    coroutine = getattr(tool, "coroutine", None)
    if coroutine and getattr(coroutine, "__module__", "") == "langchain_mcp_adapters.tools":
        return inspect.getclosurevars(coroutine).nonlocals.get("server_name")
    return None


@contextmanager
def _recording_pauses(execution: Execution) -> Iterator[None]:
    """Keeps the exceptions with which LangGraph controls a graph from counting as failures."""
    try:
        yield
    except RunStopped:
        raise
    except ParentCommand:
        # The tool has finished by passing control to another part of the graph.
        execution.finish()
        raise
    except GraphBubbleUp:
        execution.paused()
        raise
    except Exception as error:
        if is_invalid_resume(error):
            # The answer does not match the question's schema, so the question is still open.
            execution.paused()
        raise


def _outcome(result: Any) -> dict[str, Any]:
    """Returns the arguments of `Execution.done` for a message, a command or a list of them."""
    messages = list(_tool_messages(result))
    errors = [message.text for message in messages if message.status == "error"]
    contents = [message.content for message in messages]
    return {"ok": not errors, "error": "\n".join(errors), "result": contents or None}


def _add_edit_notice(execution: Execution, result: Any, call_id: str | None) -> None:
    """Appends a notice of an approver's edit to the message that answers the call."""
    for message in _tool_messages(result):
        if execution.edit_notice and message.tool_call_id == call_id:
            if isinstance(message.content, str):
                message.content = execution.with_edit_notice(message.content)
            else:
                block = {"type": "text", "text": execution.edit_notice}
                message.content = [*message.content, block]


def _tool_messages(result: Any) -> Iterator[ToolMessage]:
    if isinstance(result, ToolMessage):
        yield result
    elif isinstance(result, Command):
        # An update can contain the whole conversation, which ends with the tool's own message.
        update = result.update
        messages = update.get("messages") if isinstance(update, Mapping) else update
        yield from _tool_messages(messages[-1:] if isinstance(messages, list) else messages)
    elif isinstance(result, list):
        for item in result:
            yield from _tool_messages(item)


def _unknown_tool_error(request: ToolCallRequest) -> ToolMessage:
    # Reject the call here, because later middleware could supply an unguarded tool.
    name, id = request.tool_call["name"], request.tool_call["id"]
    message = f"{name} is not a tool of this agent."
    return ToolMessage(message, name=name, tool_call_id=id, status="error")
