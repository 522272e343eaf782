"""A scripted model server for tests, demos and benchmarks. It needs only the standard library.

It serves OpenAI Chat Completions, Responses and embeddings, Anthropic Messages and Gemini
`generateContent`, streamed and not. A script is a function from a `ModelRequest` to a `Reply`:

    def script(request):
        if request.tool_results:
            return Reply("Done.")
        return Reply(tool_calls=[ToolCall("search", {"query": "etcd"})], output_tokens=40)

    with ModelServer(script) as server:
        client = openai.OpenAI(base_url=server.openai_url, api_key="test")
        ...
        assert server.bill.output_tokens == 42

As a program, it prints its URL as one line of JSON and serves until it is terminated. `GET /_stats`
returns the bill and the number of open streams, and `GET /_requests` the recorded requests.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import gzip
import json
import re
import runpy
import socket
import struct
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from decimal import Decimal
from typing import Any, Literal

Json = dict[str, Any]
Fault = Literal["disconnect", "truncate", "error_event", "malformed", "no_usage", "stall"]

_APIS = {
    "/chat/completions": "chat",
    "/responses": "responses",
    "/embeddings": "embeddings",
    "/v1/messages": "messages",
    ":generateContent": "gemini",
    ":streamGenerateContent": "gemini",
}
_CREATED = 1_790_000_000


@dataclass
class ToolCall:
    """A tool call in a reply. A string in `arguments` is sent as it is, so it can be malformed."""

    name: str
    arguments: Mapping[str, Any] | str = field(default_factory=dict)
    id: str = ""
    is_custom: bool = False
    """Whether this calls a custom tool of the Responses API, whose input is free-form text."""

    @property
    def text(self) -> str:
        return self.arguments if isinstance(self.arguments, str) else json.dumps(self.arguments)


@dataclass
class Reply:
    """What the server answers to one request. All times are in seconds."""

    text: str = ""
    tool_calls: Sequence[ToolCall] = ()
    input_tokens: int | None = None
    """All input, including cache reads and writes. The default is a quarter of the body's bytes."""
    output_tokens: int | None = None
    """All output of one candidate, including reasoning. The default follows from the content.

    If this exceeds the request's limit, the text is cut and the tool calls are omitted.
    """
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    cache_write_1h_tokens: int = 0
    """The part of `cache_write_tokens` with the long lifetime."""
    reasoning_tokens: int = 0
    extra_usage: Json = field(default_factory=dict)
    """Further fields of the usage object, in the format of the request's API."""
    model: str = ""
    """The model that answers. The default is the one that was requested."""
    service_tier: str = ""
    chunks: int = 0
    """The number of events that carry the text. The default is one for each word."""
    delay: float = 0.0
    """The delay before the response starts."""
    chunk_delay: float = 0.0
    """The delay before each event of a stream, except the first."""
    gate: threading.Event | None = None
    """The response waits for this event: a stream after `fault_after` events, others at once."""
    status: int = 200
    """Any other status sends an error with the message `text`, and is not billed."""
    headers: Mapping[str, str] = field(default_factory=dict)
    compress: bool = False
    """Whether to compress a response that is not streamed, if the client accepts gzip."""
    fault: Fault | None = None
    """`disconnect` drops the connection, `truncate` ends the body early but properly, and `stall`
    waits until the client disconnects."""
    error: str = "scripted error"
    """The message of the fault `error_event`."""
    fault_after: int | None = None
    """The number of events before the fault or the gate. The default is after the first text."""


@dataclass
class Bill:
    """The tokens that the server has generated. An interrupted stream counts as far as it got."""

    requests: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0

    def cost(self, input_price: str, output_price: str) -> Decimal:
        """Returns the cost in US dollars at prices per million tokens, without cache prices."""
        cost = self.input_tokens * Decimal(input_price) + self.output_tokens * Decimal(output_price)
        return cost / 1_000_000


@dataclass
class ModelRequest:
    """A request that the server received."""

    api: str
    """`chat`, `responses`, `embeddings`, `messages` or `gemini`. It is empty for other paths."""
    method: str
    path: str
    """The path, including the query."""
    headers: dict[str, str]
    """The headers, with names in lowercase."""
    body: Json
    size: int
    """The length of the body in bytes."""
    number: int = 0
    """The position among the requests to the five APIs, starting at 1."""
    disconnected: bool = False
    """Whether the client closed the connection before the response was complete."""

    @property
    def model(self) -> str:
        in_path = re.search(r"/models/([^:?]+)", self.path)
        return in_path[1] if in_path else str(self.body.get("model", ""))

    @property
    def stream(self) -> bool:
        return ":streamGenerateContent" in self.path or self.body.get("stream") is True

    @property
    def max_output_tokens(self) -> int | None:
        names = "max_completion_tokens", "max_tokens", "max_output_tokens", "maxOutputTokens"
        return next((self._options[name] for name in names if self._options.get(name)), None)

    @property
    def candidates(self) -> int:
        return int(self._options.get("n") or self._options.get("candidateCount") or 1)

    @property
    def tools(self) -> list[str]:
        """The names of the tools that the request offers."""
        names = []
        # Codex lists its tools in an input item, and groups them in namespaces.
        lists = [owner.get("tools") for owner in (self.body, *_objects(self.body.get("input")))]
        for tool in (tool for tools in lists for tool in tools or ()):
            group = tool.get("functionDeclarations") or tool.get("tools")
            for item in group or [tool.get("function") or tool]:
                names.append(item.get("name") or item.get("type") or next(iter(item), ""))
        return names

    @property
    def tool_results(self) -> list[Any]:
        """The contents of all tool results in the conversation, oldest first."""
        turns = self.body.get("messages") or self.body.get("input") or self.body.get("contents")
        results = []
        for turn in _objects(turns):
            if turn.get("role") == "tool":
                results.append(turn.get("content"))
            elif str(turn.get("type")).endswith("_call_output"):
                results.append(turn.get("output"))
            for part in _objects(turn.get("content") or turn.get("parts")):
                if part.get("type") == "tool_result":
                    results.append(part.get("content"))
                elif "functionResponse" in part:
                    results.append(part["functionResponse"].get("response"))
        return results

    @property
    def _options(self) -> Json:
        return self.body.get("generationConfig") or self.body


Script = Callable[[ModelRequest], Reply | str]


class ModelServer:
    """The server, which runs on a thread of its own from `start` until `stop`.

    `script` can be replaced at any time. It runs on the server's event loop, so it must not block.
    Use `Reply.gate` to hold a response back.
    """

    def __init__(
        self,
        script: Script | Reply | str = "Hello from the scripted model.",
        address: tuple[str, int] = ("127.0.0.1", 0),
        max_recorded: int = 10_000,
    ) -> None:
        self.script = script
        self.bill = Bill()
        self.open_streams = 0
        self._recorded: deque[ModelRequest] = deque(maxlen=max_recorded)
        self._count = 0
        self._changed = threading.Condition()
        self._listener = socket.create_server(address, backlog=4096)
        self.url = f"http://{address[0]}:{self._listener.getsockname()[1]}"
        """The base URL for the Anthropic and Gemini SDKs."""
        self.openai_url = f"{self.url}/v1"

    @property
    def requests(self) -> list[ModelRequest]:
        """The most recent requests to the five APIs, oldest first."""
        return [request for request in list(self._recorded) if request.api]

    @property
    def other_requests(self) -> list[ModelRequest]:
        """The most recent requests to other paths, oldest first."""
        return [request for request in list(self._recorded) if not request.api]

    def wait_until(self, condition: Callable[[], object], timeout: float = 30) -> None:
        """Waits for a condition on the requests or the open streams, or raises `TimeoutError`."""
        with self._changed:
            if not self._changed.wait_for(condition, timeout):
                raise TimeoutError("the model server did not reach the expected state")

    def start(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(self.serve())
        self._thread = threading.Thread(target=self._run, name="model-server", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join()
        self._listener.close()

    def __enter__(self) -> ModelServer:  # noqa: PYI034 (`Self` needs Python 3.11)
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    async def serve(self) -> None:
        """Serves requests on the running event loop until it is canceled."""
        server = await asyncio.start_server(self._accept, sock=self._listener, backlog=4096)
        try:
            await asyncio.Event().wait()
        finally:
            server.close()

    def _run(self) -> None:
        with suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._task)
        while tasks := asyncio.all_tasks(self._loop):
            for task in tasks:
                task.cancel()
            self._loop.run_until_complete(asyncio.wait(tasks))
        self._loop.run_until_complete(asyncio.sleep(0))
        self._loop.close()

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = _Connection(reader, writer)
        try:
            while True:
                request = await connection.read_request()
                try:
                    await self._respond(connection, request)
                except ConnectionError:
                    request.disconnected = True
                    raise
                finally:
                    self._notify()
                if request.headers.get("connection", "").lower() == "close":
                    break
        except (ConnectionError, EOFError, _Drop, asyncio.CancelledError):
            pass
        except Exception:  # noqa: BLE001 (a script can raise anything)
            traceback.print_exc()
        finally:
            writer.close()

    async def _respond(self, connection: _Connection, request: ModelRequest) -> None:
        if not request.api:
            status, body = self._answer_other_path(request)
            return await connection.send(status, b"" if request.method == "HEAD" else _dump(body))
        self._count += 1
        request.number = self._count
        self._recorded.append(request)
        self._notify()
        reply = self.script(request) if callable(self.script) else self.script
        reply = Reply(reply) if isinstance(reply, str) else reply
        await connection.pause(reply.delay)
        if reply.status != 200:
            error = _error(request.api, reply.status, reply.text or "scripted error")
            return await connection.send(reply.status, _dump(error), reply.headers)
        answer = _Answer(request, reply)
        self.bill.requests += 1
        self.bill.input_tokens += answer.input_tokens
        self.bill.cache_read_tokens += reply.cache_read_tokens
        self.bill.cache_write_tokens += reply.cache_write_tokens
        if request.stream:
            return await self._stream(connection, answer)
        self.bill.output_tokens += answer.output_tokens
        await connection.wait_for(reply.gate, reply.fault == "stall")
        if reply.fault == "disconnect":
            raise _Drop
        data, headers = _dump(answer.body()), dict(reply.headers)
        if reply.fault in ("truncate", "malformed"):
            data = data[: len(data) // 2]
        if reply.compress and "gzip" in request.headers.get("accept-encoding", ""):
            data, headers["content-encoding"] = gzip.compress(data), "gzip"
        await connection.send(200, data, headers)

    async def _stream(self, connection: _Connection, answer: _Answer) -> None:
        reply, events = answer.reply, list(answer.events())
        first_text = next((index for index, (_, is_text) in enumerate(events) if is_text), 0)
        fault_after = first_text + 1 if reply.fault_after is None else reply.fault_after
        fault_after = min(fault_after, len(events) - 1)
        texts, sent, billed = sum(is_text for _, is_text in events), 0, 0
        headers = {"content-type": "text/event-stream", "transfer-encoding": "chunked"}
        connection.write_head(200, {**headers, **reply.headers})
        self.open_streams += 1
        self._notify()
        try:
            for index, (event, is_text) in enumerate(events):
                if index == fault_after:
                    await connection.wait_for(reply.gate, reply.fault == "stall")
                    if reply.fault == "disconnect":
                        raise _Drop
                    if reply.fault == "error_event":
                        await connection.send_chunk(answer.error_event())
                    if reply.fault == "malformed":
                        await connection.send_chunk(b'data: {"broken\n\n')
                    if reply.fault in ("truncate", "error_event", "malformed"):
                        break
                await connection.pause(reply.chunk_delay if index else 0)
                sent += is_text
                # The bill is updated first, so that it is complete when the client has the usage.
                total = answer.output_tokens * sent // texts if texts else answer.output_tokens
                self.bill.output_tokens += total - billed
                billed = total
                await connection.send_chunk(event)
        finally:
            self.open_streams -= 1
        await connection.send_chunk(b"")

    def _answer_other_path(self, request: ModelRequest) -> tuple[int, Any]:
        path = request.path.partition("?")[0]
        if path == "/_stats":
            counts = {"received": self._count, "open_streams": self.open_streams}
            return 200, {**asdict(self.bill), **counts}
        if path == "/_requests":
            return 200, [asdict(recorded) for recorded in self._recorded]
        self._recorded.append(request)
        if path.endswith(("/count_tokens", "/input_tokens")):
            return 200, {"input_tokens": request.size // 4}
        if path.endswith(":countTokens"):
            return 200, {"totalTokens": request.size // 4}
        if request.method == "GET" and path.endswith("/models"):
            return 200, {"object": "list", "data": [], "models": [], "has_more": False}
        return 404, _error("chat", 404, f"the scripted server does not serve {path}")


class _Drop(Exception):
    """Closes the connection in the middle of a response."""


class _Connection:
    """One HTTP/1.1 connection. Its methods raise `ConnectionError` if the client has gone."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def read_request(self) -> ModelRequest:
        first, *lines = (await self._reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        method, path, _ = first.split(" ")
        pairs = (line.partition(":") for line in lines if line)
        headers = {name.lower(): value.strip() for name, _, value in pairs}
        if headers.get("expect") == "100-continue":
            self._writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        data = await self._reader.readexactly(int(headers.get("content-length", 0)))
        while headers.get("transfer-encoding") == "chunked":
            size = int(await self._reader.readline(), 16)
            data += (await self._reader.readexactly(size + 2))[:-2]
            if not size:
                break
        if headers.get("content-encoding") == "gzip":
            data = gzip.decompress(data)
        body = {}
        with suppress(ValueError, TypeError):
            body = dict(json.loads(data))
        apis = (api for suffix, api in _APIS.items() if path.partition("?")[0].endswith(suffix))
        api = next(apis, "") if method == "POST" else ""
        return ModelRequest(api, method, path, headers, body, len(data))

    def write_head(self, status: int, headers: Mapping[str, object]) -> None:
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self._writer.write(f"HTTP/1.1 {status} Scripted\r\n{lines}\r\n".encode())

    async def send(self, status: int, body: bytes, headers: Mapping[str, str] = {}) -> None:
        standard = {"content-type": "application/json", "content-length": len(body)}
        self.write_head(status, {**standard, **headers})
        self._writer.write(body)
        await self._writer.drain()

    async def send_chunk(self, data: bytes) -> None:
        self._writer.write(b"%x\r\n%s\r\n" % (len(data), data))
        await self._writer.drain()

    async def pause(self, seconds: float) -> None:
        if seconds:
            await asyncio.sleep(seconds)
            if self._reader.at_eof() or self._writer.is_closing():
                raise ConnectionResetError

    async def wait_for(self, gate: threading.Event | None, forever: bool) -> None:
        while forever or gate and not gate.is_set():
            await self.pause(0.02)


class _Answer:
    """A reply that has been fitted to a request's output limit, in the format of its API."""

    def __init__(self, request: ModelRequest, reply: Reply) -> None:
        self.request, self.reply = request, reply
        self.model = reply.model or request.model
        self.text = reply.text
        self.calls = [
            replace(call, id=call.id or f"call_{request.number}_{index}")
            for index, call in enumerate(reply.tool_calls)
        ]
        cached = reply.cache_read_tokens + reply.cache_write_tokens
        default = max(request.size // 4, cached)
        self.input_tokens = default if reply.input_tokens is None else reply.input_tokens
        length = len(self.text) + sum(len(call.name + call.text) for call in self.calls)
        default = length // 4 + 1 + reply.reasoning_tokens
        wanted = default if reply.output_tokens is None else reply.output_tokens
        tokens = min(wanted, request.max_output_tokens or wanted)
        self.is_cut = tokens < wanted
        if self.is_cut:
            self.text, self.calls = self.text[: len(self.text) * tokens // wanted + 1], []
        self.output_tokens = 0 if request.api == "embeddings" else tokens * request.candidates
        self.reasoning_tokens = min(reply.reasoning_tokens, self.output_tokens)

    def body(self) -> Json:
        build: Callable[[], Json] = getattr(self, f"_{self.request.api}_body")
        return build()

    def events(self) -> Iterator[tuple[bytes, bool]]:
        """Yields the events of a stream, each with whether it carries a piece of the text."""
        api = self.request.api
        for number, (data, is_text) in enumerate(getattr(self, f"_{api}_events")()):
            if api == "responses":
                data["sequence_number"] = number
            yield self._event(data), is_text
        if api == "chat":
            yield b"data: [DONE]\n\n", False

    def error_event(self) -> bytes:
        if self.request.api != "responses":
            return self._event(_error(self.request.api, 500, self.reply.error))
        error = {"code": "server_error", "message": self.reply.error}
        response: Json = {**self._responses_body(), "status": "failed", "output": [], "usage": None}
        return self._event({"type": "response.failed", "response": {**response, "error": error}})

    def _event(self, data: Json) -> bytes:
        name = f"event: {data['type']}\n".encode() if "type" in data else b""
        end = b"\r\n\r\n" if self.request.api == "gemini" else b"\n\n"
        return name + b"data: " + _dump(data) + end

    def _pieces(self) -> list[str]:
        if self.reply.chunks and self.text:
            return _split(self.text, self.reply.chunks)
        return re.findall(r"\S+\s*|\s+", self.text)

    def _usage(self, usage: Json, name: str = "usage") -> Json:
        return {} if self.reply.fault == "no_usage" else {name: usage | self.reply.extra_usage}

    def _openai_head(self, prefix: str, kind: str) -> Json:
        return {
            "id": f"{prefix}{self.request.number}",
            "object": kind,
            "created_at" if kind == "response" else "created": _CREATED,
            "model": self.model,
            "service_tier": self.reply.service_tier or "default",
        }

    def _openai_usage(self, input: str, output: str) -> Json:
        details = {"cached_tokens": self.reply.cache_read_tokens}
        if self.reply.cache_write_tokens:
            details["cache_write_tokens"] = self.reply.cache_write_tokens
        return self._usage(
            {
                f"{input}_tokens": self.input_tokens,
                f"{input}_tokens_details": details,
                f"{output}_tokens": self.output_tokens,
                f"{output}_tokens_details": {"reasoning_tokens": self.reasoning_tokens},
                "total_tokens": self.input_tokens + self.output_tokens,
            }
        )

    def _chat_finish(self) -> str:
        return "length" if self.is_cut else "tool_calls" if self.calls else "stop"

    def _chat_body(self) -> Json:
        message: Json = {"role": "assistant", "content": self.text or None, "refusal": None}
        if self.calls:
            message["tool_calls"] = [_chat_call(call, call.text) for call in self.calls]
        choice = {"message": message, "logprobs": None, "finish_reason": self._chat_finish()}
        return {
            **self._openai_head("chatcmpl-", "chat.completion"),
            "choices": [{"index": index, **choice} for index in range(self.request.candidates)],
            **self._openai_usage("prompt", "completion"),
        }

    def _chat_events(self) -> Iterator[tuple[Json, bool]]:
        head = self._openai_head("chatcmpl-", "chat.completion.chunk")
        if has_usage := (self.request.body.get("stream_options") or {}).get("include_usage"):
            head["usage"] = None
        deltas: list[Json] = [{"role": "assistant", "content": ""}]
        deltas += [{"content": piece} for piece in self._pieces()]
        for index, call in enumerate(self.calls):
            parts = [{"function": {"arguments": part}} for part in _split(call.text, 2)]
            deltas += [{"tool_calls": [{"index": index, **p}]} for p in (_chat_call(call), *parts)]
        for delta in (*deltas, {}):
            for index in range(self.request.candidates):
                finish = None if delta else self._chat_finish()
                choice = {"index": index, "delta": delta, "finish_reason": finish}
                yield {**head, "choices": [choice]}, bool(delta.get("content"))
        if has_usage and (usage := self._openai_usage("prompt", "completion")):
            yield {**head, "choices": [], **usage}, False

    def _responses_body(self) -> Json:
        output: list[Json] = []
        if self.text:
            part = {"type": "output_text", "text": self.text, "annotations": [], "logprobs": []}
            id = f"msg_{self.request.number}"
            output.append({"type": "message", "id": id, "role": "assistant", "content": [part]})
        for call in self.calls:
            names = {"id": f"fc_{call.id}", "call_id": call.id, "name": call.name}
            if call.is_custom:
                output.append({"type": "custom_tool_call", **names, "input": call.text})
            else:
                output.append({"type": "function_call", **names, "arguments": call.text})
        status = "incomplete" if self.is_cut else "completed"
        return {
            **self._openai_head("resp_", "response"),
            "status": status,
            "error": None,
            "incomplete_details": {"reason": "max_output_tokens"} if self.is_cut else None,
            "output": [{**item, "status": status} for item in output],
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            **self._openai_usage("input", "output"),
        }

    def _responses_events(self) -> Iterator[tuple[Json, bool]]:
        def event(kind: str, **fields: Any) -> tuple[Json, bool]:
            return {"type": f"response.{kind}", **fields}, kind == "output_text.delta"

        response = self._responses_body()
        started: Json = {
            "status": "in_progress",
            "output": [],
            "usage": None,
            "incomplete_details": None,
        }
        yield event("created", response=response | started)
        yield event("in_progress", response=response | started)
        for index, item in enumerate(response["output"]):
            key = "input" if item["type"] == "custom_tool_call" else "arguments"
            empty: Json = {"content": []} if item["type"] == "message" else {key: ""}
            added = {**item, **empty, "status": "in_progress"}
            yield event("output_item.added", output_index=index, item=added)
            at = {"item_id": item["id"], "output_index": index}
            if item["type"] == "message":
                at["content_index"], part = 0, item["content"][0]
                yield event("content_part.added", **at, part={**part, "text": ""})
                for piece in self._pieces():
                    yield event("output_text.delta", **at, delta=piece, logprobs=[])
                yield event("output_text.done", **at, text=self.text, logprobs=[])
                yield event("content_part.done", **at, part=part)
            else:
                for piece in _split(item[key], 2):
                    yield event(f"{item['type']}_{key}.delta", **at, delta=piece)
                complete = {"name": item["name"], key: item[key]}
                yield event(f"{item['type']}_{key}.done", **at, **complete)
            yield event("output_item.done", output_index=index, item=item)
        yield event(response["status"], response=response)

    def _embeddings_body(self) -> Json:
        inputs = self.request.body.get("input")
        is_batch = isinstance(inputs, list) and inputs and not isinstance(inputs[0], int)
        vector: Any = [0.25, -0.5, 0.125]
        if self.request.body.get("encoding_format") == "base64":
            vector = base64.b64encode(struct.pack("<3f", *vector)).decode()
        return {
            "object": "list",
            "model": self.model,
            "data": [
                {"object": "embedding", "index": index, "embedding": vector}
                for index in range(len(inputs or ()) if is_batch else 1)
            ],
            **self._usage({"prompt_tokens": self.input_tokens, "total_tokens": self.input_tokens}),
        }

    def _messages_body(self) -> Json:
        reply = self.reply
        content: list[Json] = [{"type": "text", "text": self.text}] if self.text else []
        content += [
            {"type": "tool_use", "id": call.id, "name": call.name, "input": call.arguments}
            for call in self.calls
        ]
        short_writes = reply.cache_write_tokens - reply.cache_write_1h_tokens
        usage = {
            "input_tokens": self.input_tokens - reply.cache_read_tokens - reply.cache_write_tokens,
            "cache_read_input_tokens": reply.cache_read_tokens,
            "cache_creation_input_tokens": reply.cache_write_tokens,
            "cache_creation": {
                "ephemeral_5m_input_tokens": short_writes,
                "ephemeral_1h_input_tokens": reply.cache_write_1h_tokens,
            },
            "output_tokens": self.output_tokens,
            "service_tier": reply.service_tier or "standard",
        }
        reason = "max_tokens" if self.is_cut else "tool_use" if self.calls else "end_turn"
        return {
            "id": f"msg_{self.request.number}",
            "type": "message",
            "role": "assistant",
            "model": self.model,
            "content": content,
            "stop_reason": reason,
            "stop_sequence": None,
            **self._usage(usage),
        }

    def _messages_events(self) -> Iterator[tuple[Json, bool]]:
        message = self._messages_body()
        start: Json = {**message, "content": [], "stop_reason": None}
        end = {"delta": {"stop_reason": message["stop_reason"], "stop_sequence": None}}
        if usage := message.get("usage"):
            start["usage"] = {**usage, "output_tokens": 1}
            # The counts of the last event are totals, and it has no breakdown of the cache writes.
            end["usage"] = {k: usage[k] for k in usage.keys() - {"cache_creation", "service_tier"}}
        yield {"type": "message_start", "message": start}, False
        yield {"type": "ping"}, False
        calls = iter(self.calls)
        for index, block in enumerate(message["content"]):
            if is_text := block["type"] == "text":
                empty: Json = {**block, "text": ""}
                deltas = [{"type": "text_delta", "text": piece} for piece in self._pieces()]
            else:
                empty, pieces = {**block, "input": {}}, ["", *_split(next(calls).text, 2)]
                deltas = [{"type": "input_json_delta", "partial_json": piece} for piece in pieces]
            yield {"type": "content_block_start", "index": index, "content_block": empty}, False
            for delta in deltas:
                yield {"type": "content_block_delta", "index": index, "delta": delta}, is_text
            yield {"type": "content_block_stop", "index": index}, False
        yield {"type": "message_delta", **end}, False
        yield {"type": "message_stop"}, False

    def _gemini_body(self, text: str | None = None, is_last: bool = True) -> Json:
        text = self.text if text is None else text
        parts: list[Json] = [{"text": text}] if text or not self.calls else []
        candidate: Json = {"content": {"role": "model", "parts": parts}}
        usage = {"promptTokenCount": self.input_tokens, "totalTokenCount": self.input_tokens}
        if is_last:
            parts += [{"functionCall": {"name": c.name, "args": c.arguments}} for c in self.calls]
            candidate["finishReason"] = "MAX_TOKENS" if self.is_cut else "STOP"
            counts = {
                "candidatesTokenCount": self.output_tokens - self.reasoning_tokens,
                "thoughtsTokenCount": self.reasoning_tokens,
                "cachedContentTokenCount": self.reply.cache_read_tokens,
                "totalTokenCount": self.input_tokens + self.output_tokens,
            }
            usage |= {name: count for name, count in counts.items() if count}
        tier = {"serviceTier": self.reply.service_tier} if self.reply.service_tier else {}
        return {
            "candidates": [{**candidate, "index": i} for i in range(self.request.candidates)],
            "modelVersion": self.model,
            "responseId": f"response-{self.request.number}",
            **self._usage({**usage, **tier}, "usageMetadata"),
        }

    def _gemini_events(self) -> Iterator[tuple[Json, bool]]:
        for piece in self._pieces():
            yield self._gemini_body(piece, is_last=False), True
        yield self._gemini_body(""), False


def _chat_call(call: ToolCall, arguments: str = "") -> Json:
    function = {"name": call.name, "arguments": arguments}
    return {"id": call.id, "type": "function", "function": function}


def _error(api: str, status: int, message: str) -> Json:
    if api == "gemini":
        name = "INTERNAL" if status >= 500 else "INVALID_ARGUMENT"
        return {"error": {"code": status, "message": message, "status": name}}
    error = {"type": "api_error" if status >= 500 else "invalid_request_error", "message": message}
    if api == "messages":
        return {"type": "error", "error": error}
    return {"error": {**error, "param": None, "code": None}}


def _split(text: str, count: int) -> list[str]:
    """Splits a text into `count` pieces, or into characters if it is too short for that."""
    count = min(count, len(text))
    return [text[len(text) * i // count : len(text) * (i + 1) // count] for i in range(count)]


def _objects(value: Any) -> list[Json]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _dump(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def main() -> None:
    parser = argparse.ArgumentParser(description="Serve scripted model responses on loopback.")
    parser.add_argument("--port", type=int, default=0, help="the default is any free port")
    parser.add_argument(
        "--script",
        metavar="FILE",
        help="a Python file that defines script(request); Reply and ToolCall are predefined in it",
    )
    parser.add_argument("--text", default="Hello from the scripted model.")
    parser.add_argument("--input-tokens", type=int)
    parser.add_argument("--output-tokens", type=int)
    parser.add_argument("--chunks", type=int, default=0, help="the number of events with text")
    parser.add_argument("--delay", type=float, default=0.0, help="seconds before the response")
    parser.add_argument("--chunk-delay", type=float, default=0.0, help="seconds between events")
    parser.add_argument("--max-recorded", type=int, default=1000, help="requests to keep")
    options = vars(parser.parse_args())
    port, path, max_recorded = (options.pop(name) for name in ("port", "script", "max_recorded"))
    # The text is repeated if it is too short for the number of chunks.
    options["text"] *= max(1, -(-options["chunks"] // max(1, len(options["text"]))))
    script = Reply(**options)
    if path:
        script = runpy.run_path(path, {"Reply": Reply, "ToolCall": ToolCall})["script"]
    server = ModelServer(script, ("127.0.0.1", port), max_recorded)
    print(json.dumps({"url": server.url, "openai_url": server.openai_url}), flush=True)
    with suppress(KeyboardInterrupt):
        asyncio.run(server.serve())


if __name__ == "__main__":
    main()
