"""A provider that takes its time to answer, and computes its own bill in US dollars.

It bills a Chat Completions stream up to the moment at which the client leaves, and any other answer
in full. Its prices are independent of Haltgate's. It also acts as the HTTPS proxy, so that programs
keep their default URLs while all traffic stays on loopback.
"""

from __future__ import annotations

import json
import math
import re
import select
import ssl
import sys
import threading
import time
import uuid
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from support.model_script import Json

HOSTS = "api.openai.com", "api.anthropic.com"
PRICES = {
    "gpt-4o": (2.5, 10),
    "gpt-4o-mini": (0.15, 0.6),
    "gpt-5": (1.25, 10),
    "gpt-9-mini": (0.75, 4.5),
    "claude-sonnet-4-5": (3, 15),
    "claude-sonnet-4-6": (3, 15),
}
"""The prices of a million input and output tokens. Other models are free."""
STOP_REASONS = {
    "messages": {"done": "end_turn", "tool": "tool_use", "cut": "max_tokens"},
    "completions": {"done": "stop", "tool": "tool_calls", "cut": "length"},
    "responses": {"done": "completed", "cut": "incomplete"},
}
CHUNK_TOKENS = 25


class Provider(ThreadingHTTPServer):
    """The server.

    Unless `is_timed`, it ignores the scripted durations. An answer then waits only for `gate`, and a
    long stream waits after its fourth chunk for the client to leave.
    """

    request_queue_size = 1024

    def __init__(self, tls: ssl.SSLContext, is_timed: bool) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.tls, self.is_timed, self.url = tls, is_timed, f"http://127.0.0.1:{self.server_port}"
        self.gate = threading.Event()
        self.answers: list[Answer] = []
        self._seen: dict[str, object] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.gate.set()
        self.shutdown()
        self.server_close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(request, client_address)

    def is_first(self, key: str) -> bool:
        """Returns true once for each key, even if threads compete."""
        token = object()
        return self._seen.setdefault(key, token) is token

    def load(self) -> tuple[int, int]:
        """Returns the peak of concurrent answers, and the seconds in which there was any."""
        active, peak, busy, previous = 0, 0, 0.0, 0.0
        changes = [change for each in self.answers for change in ((each.start, 1), (each.end, -1))]
        for moment, step in sorted(changes):
            busy += moment - previous if active else 0
            active, previous = active + step, moment
            peak = max(peak, active)
        return peak, round(busy)


@dataclass
class Script:
    """The values of the marker in a prompt, such as `<in=1100 out=300 secs=5>`."""

    input_tokens: int
    """The value of `in`. The default is a quarter of the request's size."""
    out: int = 50
    """The tokens of the complete answer."""
    secs: float = 1
    """The duration of the complete answer."""
    calls: int = 0
    """The number of turns in which the model calls a tool."""
    vary: bool = False
    """Whether each tool call has different arguments."""
    fail: int = 0
    """The HTTP status of the first attempt."""
    context: float = math.inf
    """The model's context window."""

    @staticmethod
    def parse(request: str) -> Script:
        marker = re.search(r"<(\w+=[^>]*)>", request)
        pairs = re.findall(r"(\w+)=(\S+)", marker[1] if marker else "")
        values = {name: json.loads(value) for name, value in pairs}
        return Script(values.pop("in", len(request) // 4), **values)


class Answer:
    """A billed answer. The system prompt of a Messages request counts as cached."""

    def __init__(self, api: str, body: Json, script: Script, limit: int, is_first: bool) -> None:
        self.api, self.id, self.model = api, uuid.uuid4().hex, body["model"]
        cached = len(str(body.get("system", ""))) // 4
        self.cache_writes, self.cache_reads = (cached, 0) if is_first else (0, cached)
        self.input_tokens = script.input_tokens - cached
        self.output_tokens = min(script.out, limit or script.out)
        self.seconds = script.secs * self.output_tokens / script.out
        self.start = time.monotonic()
        self.end = self.start + self.seconds
        ending = "tool" if len(body.get("messages", [])) // 2 < script.calls else "done"
        ending = "cut" if self.output_tokens < script.out else ending
        self.calls_tool, self.stop_reason = ending == "tool", STOP_REASONS[api][ending]
        self.arguments = json.dumps({"job": self.id if script.vary else 7})
        self.head = {"id": self.id, "model": self.model}
        if api == "messages":
            self.head |= {"type": "message", "role": "assistant"}

    def cost(self) -> float:
        input_price, output_price = PRICES.get(self.model, (0, 0))
        weighted_input = self.input_tokens + 0.1 * self.cache_reads + 1.25 * self.cache_writes
        return (weighted_input * input_price + self.output_tokens * output_price) / 1e6

    def usage(self) -> Json:
        if self.api == "completions":
            return {"prompt_tokens": self.input_tokens, "completion_tokens": self.output_tokens}
        usage = {"input_tokens": self.input_tokens, "output_tokens": self.output_tokens}
        if self.api == "messages":
            usage["cache_creation_input_tokens"] = self.cache_writes
            usage["cache_read_input_tokens"] = self.cache_reads
        return usage

    def body(self) -> Json:
        body, reason = {**self.head, "usage": self.usage()}, self.stop_reason
        if self.api == "messages":
            return {**body, "content": [{"type": "text", "text": "Done."}], "stop_reason": reason}
        if self.api == "responses":
            return {**body, "object": "response", "status": reason, "output": []}
        message: Json = {"role": "assistant", "content": "Done."}
        if self.calls_tool:
            function = {"name": "lookup", "arguments": self.arguments}
            message["tool_calls"] = [{"id": self.id, "type": "function", "function": function}]
        return {**body, "choices": [{"index": 0, "finish_reason": reason, "message": message}]}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Provider

    def do_CONNECT(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        self.request = self.server.tls.wrap_socket(self.connection, server_side=True)
        self.close_connection = False
        self.setup()

    def do_DELETE(self) -> None:
        self.send_json({"id": "file-1", "status": "completed"})

    def do_POST(self) -> None:
        request = self.rfile.read(int(self.headers["content-length"])).decode()
        api = self.path.partition("?")[0].rpartition("/")[2]
        if api in ("files", "batches"):
            return self.send_json({"id": "file-1", "status": "completed"})
        body, script = json.loads(request), Script.parse(request)
        limits = map(body.get, ("max_tokens", "max_completion_tokens", "max_output_tokens"))
        limit: int = next(filter(None, limits), 0)
        if script.fail and self.server.is_first(str(body["messages"])):
            return self.send_json({"error": {"message": "Try again."}}, script.fail)
        if script.input_tokens + limit > script.context:
            message = (
                f"This model's maximum context length is {script.context} tokens. However, you "
                f"requested {script.input_tokens + limit} tokens ({script.input_tokens} in the "
                f"messages, {limit} in the completion)."
            )
            return self.send_json({"error": {"message": message}}, 400)
        answer = Answer(api, body, script, limit, self.server.is_first("cache"))
        self.server.answers.append(answer)
        if not body.get("stream"):
            self.wait_for(answer)
            return self.send_json(answer.body())
        self.send_head(200, {"content-type": "text/event-stream", "transfer-encoding": "chunked"})
        if api == "messages":
            self.stream_message(answer)
        else:
            self.stream_completion(answer, body.get("stream_options", {}).get("include_usage"))
        self.send_chunk("")

    def stream_message(self, answer: Answer) -> None:
        usage = {**answer.usage(), "output_tokens": 1}
        self.send_event(
            type="message_start", message={**answer.head, "content": [], "usage": usage}
        )
        self.wait_for(answer)
        block: Json = {"type": "text", "text": ""}
        delta = {"type": "text_delta", "text": "Done."}
        if answer.calls_tool:
            block = {"type": "tool_use", "id": answer.id, "name": "lookup", "input": {}}
            delta = {"type": "input_json_delta", "partial_json": answer.arguments}
        self.send_event(type="content_block_start", index=0, content_block=block)
        self.send_event(type="content_block_delta", index=0, delta=delta)
        self.send_event(type="content_block_stop", index=0)
        usage = {"output_tokens": answer.output_tokens}
        self.send_event(
            type="message_delta", delta={"stop_reason": answer.stop_reason}, usage=usage
        )
        self.send_event(type="message_stop")

    def stream_completion(self, answer: Answer, includes_usage: bool) -> None:
        for sent in range(0, answer.output_tokens, CHUNK_TOKENS):
            pause = answer.seconds * CHUNK_TOKENS / answer.output_tokens
            if not self.server.is_timed:
                pause = 60 if sent == 4 * CHUNK_TOKENS else 0
            if self.client_leaves_within(pause):
                answer.end, answer.output_tokens = time.monotonic(), sent + CHUNK_TOKENS
                raise ConnectionResetError
            delta = {"content": "and " * CHUNK_TOKENS}
            self.send_event(**answer.head, choices=[{"index": 0, "delta": delta}])
        last = {"index": 0, "delta": {}, "finish_reason": answer.stop_reason}
        self.send_event(**answer.head, choices=[last])
        if includes_usage:
            self.send_event(**answer.head, choices=[], usage=answer.usage())
        self.send_chunk("data: [DONE]\n\n")

    def wait_for(self, answer: Answer) -> None:
        if self.server.is_timed:
            time.sleep(answer.seconds)
        else:
            self.server.gate.wait()

    def client_leaves_within(self, seconds: float) -> bool:
        poll = select.poll()
        poll.register(self.connection, select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def send_json(self, body: Json, status: int = 200) -> None:
        data = json.dumps(body).encode()
        self.send_head(status, {"content-type": "application/json", "content-length": len(data)})
        self.wfile.write(data)

    def send_head(self, status: int, headers: Json) -> None:
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self.wfile.write(f"HTTP/1.1 {status} Scripted\r\n{lines}\r\n".encode())

    def send_event(self, **body: Any) -> None:
        name = f"event: {body['type']}\n" if "type" in body else ""
        self.send_chunk(f"{name}data: {json.dumps(body)}\n\n")

    def send_chunk(self, data: str) -> None:
        self.wfile.write(f"{len(data):x}\r\n{data}\r\n".encode())
