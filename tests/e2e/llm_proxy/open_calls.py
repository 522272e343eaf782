"""Model calls that stay open at the provider until a test lets them finish."""

from __future__ import annotations

import json
import select
import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from http.client import HTTPConnection
from typing import Any

from support.cluster import DevNode
from support.model_server import Bill, ModelRequest, ModelServer, Reply, Script
from support.polling import until
from support.proxy_process import Agent, ProxyProcess, headers, read_rest, upstream_settings

Request = tuple[str, dict[str, Any]]
SHORT_ANSWER = Reply("One two.", input_tokens=10, output_tokens=10)
QUEUED_BYTES = 32 << 10
"""The memory that the proxy counts for a waiting call, in addition to its body."""


class Call:
    """A request that has been sent to the proxy. Its answer waits for `gate`."""

    def __init__(self, proxy: ProxyProcess, answer: Script | Reply) -> None:
        self.answer, self.gate = answer, threading.Event()
        self.connection = HTTPConnection(proxy.url.removeprefix("http://"), timeout=90)
        self.received: ModelRequest | None = None
        """The request, once the provider has it."""

    @property
    def has_response(self) -> bool:
        return bool(select.select([self.connection.sock], [], [], 0)[0])

    def wait_until_received(self) -> ModelRequest:
        until(lambda: self.received or self.has_response)
        assert self.received, self.finish()
        return self.received

    def finish(self) -> tuple[int, str]:
        """Lets the provider answer, and returns the status and the body of the response."""
        self.gate.set()
        response = self.connection.getresponse()
        return response.status, read_rest(response)


class Client(Agent):
    """An agent with its own budget, which can keep several calls open."""

    def __init__(self, node: DevNode, proxy: ProxyProcess, server: ModelServer) -> None:
        super().__init__(node, proxy)
        self.server, self.calls = server, dict[str, Call]()
        server.script, server.bill = self._answer, Bill()

    def set_budget(self, amount: str, *options: str) -> None:
        self.node.set_budget(self.scope, amount, *options)

    def set_other_budget(self, amount: str, *options: str) -> None:
        name = self.scope.rpartition("/")[2]
        self.node.cli("budget", "set", f"other-{name}", amount, f"--where=agent={name}", *options)

    def put_own_guard(self, text: str) -> None:
        """Stores the agent's guard in the role of its organization."""
        file = self.node.directory / "own.toml"
        file.write_text(text)
        self.node.cli("guard", "set", self.scope, str(file), "--owner=organization")

    def register(self, run: str, **limits: Any) -> str:
        """Starts a run or tightens its limits, and returns the ID of its session."""
        return str(self.post("/v1/sessions", {"session_key": run, "limits": limits})["session"])

    def start(
        self,
        request: Request,
        answer: Script | Reply = SHORT_ANSWER,
        *,
        run: str = "run",
        tags: str = "",
        timeout: float = 600,
        proxy: ProxyProcess | None = None,
    ) -> Call:
        """Sends a request, and returns without waiting."""
        name = uuid.uuid4().hex
        call = self.calls[name] = Call(proxy or self.proxy, answer)
        fields = {**headers(self.key, run), "user-agent": name}
        fields["x-stainless-read-timeout"] = str(timeout)
        fields |= {"x-haltgate-tags": tags} if tags else {}
        call.connection.request("POST", request[0], json.dumps(request[1]), fields)
        return call

    def start_running(self, *arguments: Any, **options: Any) -> Call:
        """Starts a call, and checks that it reaches the provider."""
        call = self.start(*arguments, **options)
        call.wait_until_received()
        return call

    def start_waiting(self, *arguments: Any, **options: Any) -> Call:
        """Starts a call, and checks that it joins the proxy's queue."""
        before, call = self.waiting_calls(), self.start(*arguments, **options)
        until(lambda: self.waiting_calls() > before or call.received or call.has_response)
        assert not call.received
        assert not call.has_response, call.finish()
        return call

    def waiting_calls(self) -> int:
        """Returns the length of the queue, which is exact if the requests are small."""
        return int(self.proxy.metric('limit_used{limit="queue_memory"}')) // QUEUED_BYTES

    def _answer(self, request: ModelRequest) -> Reply:
        call = self.calls[request.headers["user-agent"]]
        reply = call.answer(request) if callable(call.answer) else call.answer
        call.received = request
        return replace(Reply(reply) if isinstance(reply, str) else reply, gate=call.gate)


@contextmanager
def new_client(node: DevNode, proxy: ProxyProcess, server: ModelServer) -> Iterator[Client]:
    """Yields a client, and afterward ends its calls, so that tests can share the proxy."""
    client = Client(node, proxy, server)
    yield client
    for call in client.calls.values():
        call.connection.close()
        call.gate.set()
    until(lambda: not proxy.metric("open_requests"))


@contextmanager
def serve(node: DevNode) -> Iterator[tuple[ProxyProcess, ModelServer]]:
    node.set_budget("org/acme", "unlimited")
    node.load_prices()
    with ExitStack() as stack:
        server = stack.enter_context(ModelServer())
        # Background responses need access to stored objects.
        options = {"api_key_env": "PROVIDER_KEY", "allow_stored_objects": True}
        settings = "".join(
            upstream_settings(api, api=api, url=server.url + path, **options)
            for api, path in [("openai", "/v1"), ("anthropic", ""), ("gemini", "")]
        )
        yield stack.enter_context(ProxyProcess(node.url, node.ca, "", settings)), server
