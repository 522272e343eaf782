"""The paths by which a tool call reaches a node, behind one interface for `test_guarantees.py`."""

from __future__ import annotations

import json
import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import uuid4

from support import mcp_harness, sidecar_process
from support.cluster import DevNode
from support.issuer import MockIssuer
from support.model_server import ModelServer, Reply, ToolCall
from support.paths import BINARY
from support.polling import until
from support.proxy_process import ProxyProcess, model_request
from support.sp1_client import decode, encode, unix_socket

RUN = "run-1"
Start = Callable[[], bool]


@dataclass
class Services:
    """The processes that all cells share."""

    node: DevNode
    model: ModelServer
    proxy: ProxyProcess
    threads: ThreadPoolExecutor
    issuer: MockIssuer


class CallPath(ABC):
    """A new agent that makes its calls on one path. Only the tool `mail` needs approval."""

    child = ""
    """The child session that makes the calls, if there is one."""
    attributes: tuple[str, ...] = ("team", "user", "tag:project")
    """The attributes that the credential sets to the agent's name."""

    def __init__(self, services: Services, cleanup: ExitStack, directory: Path) -> None:
        self.services, self.node = services, services.node
        self.cleanup, self.directory = cleanup, directory
        self.name = uuid4().hex
        self.scope = f"org/acme/agent/{self.name}"
        self.key = self.new_key()
        self.environment = {"HALTGATE_URL": self.node.local_url, "HALTGATE_API_KEY": self.key}
        self.connect()

    def new_key(self) -> str:
        options = [f"--{name.replace(':', '=')}={self.name}" for name in self.attributes]
        return str(self.node.cli("access", "api-key", "issue", self.scope, *options)["key"])

    def revoke_key(self) -> None:
        self.node.cli("access", "api-key", "revoke", self.key.split("_")[1], "--reason=test")

    def connect(self) -> None:
        """Starts the processes that the path needs."""

    @abstractmethod
    def run(self, id: str, tool: str = "pay") -> bool:
        """Makes a call as a newly started client would, and returns whether the tool starts."""

    @abstractmethod
    def report(self, id: str) -> None:
        """Reports that a call to `pay` succeeded."""

    def prepare(self) -> Start:
        """Takes a call to the last point at which it can wait, and returns the remaining step."""
        assert not self.run("prepared", "mail")
        self.decide("approve")
        return lambda: self.run("prepared", "mail")

    def run_twice(self) -> list[bool]:
        """Tries to use one ALLOW for two executions."""
        return [self.run("order-7"), self.run("order-7")]

    def session(self) -> str:
        """Returns the session on which an operator acts to stop the run."""
        (session,) = self.node.cli("session", "list", self.scope)
        return str(session["session"])

    def open_call(self) -> tuple[str, str]:
        """Returns the session and the number of the only allowed call."""
        (call,) = self.node.cli("session", "calls", self.child or self.session())
        return call["session"], str(call["call"])

    def tracked_calls(self) -> list[Any]:
        calls = self.node.cli("session", "unresolved")
        return [call for call in calls if self.name in call["agent"]]

    def track_spend(self) -> None:
        self.node.set_budget(self.scope, "unlimited")

    def balance(self) -> tuple[Decimal, Decimal]:
        """Returns what is spent and held. Rounding removes the cost of the proxy's model calls."""
        spent, held = self.node.balance(self.scope)
        return round(spent, 3), round(held, 3)

    def post(self, path: str, body: Any, id: str = "", key: str = "") -> Any:
        headers = {"authorization": f"Bearer {key or self.key}"}
        return self.node.request(path, body, idempotency_key=id or uuid4().hex, **headers).body

    def approvals(self) -> list[str]:
        listed = self.node.cli("approvals", "list", user="approver")
        own = (item for item in listed if self.name in json.dumps(item))
        return [item["approval"] for item in own if item["status"] == "pending"]

    def decide(self, decision: str) -> None:
        (approval,) = self.approvals()
        self.node.cli("approvals", decision, approval, user="approver")

    def finish(self, response: Future[bool], decision: str) -> bool:
        """Returns a response, and decides the approval requests for which it waits."""

        def is_done() -> bool:
            for approval in [] if wait([response], timeout=0.1).done else self.approvals():
                # A stop may have closed the request in the meantime.
                with suppress(subprocess.CalledProcessError):
                    self.node.cli("approvals", decision, approval, user="approver")
            return response.done()

        until(is_done)
        return response.result()


class Grpc(CallPath):
    def connect(self) -> None:
        self.session_id = self.rpc("Register", {103: RUN})[1]

    def run(self, id: str, tool: str = "pay") -> bool:
        self.attempt = uuid4().hex
        request = {1: self.session_id, 3: tool, 100: arguments(id), 102: id, 111: self.attempt}
        response = self.rpc("PreExec", request)
        verdict, replayed = response.get(3), response.get(104)
        return verdict == 1 and not replayed

    def report(self, id: str) -> None:
        self.rpc("PostExec", {1: self.session_id, 4: 1, 105: id, 110: self.attempt})

    def rpc(self, method: str, fields: dict[int, Any]) -> dict[int, Any]:
        """Sends a message over HTTP/2 (RFC 9113), by field numbers. An error has no fields."""
        data_frame, headers_frame, settings_frame, end_stream, end_headers = 0, 1, 4, 1, 4

        def frame(kind: int, flags: int, stream: int, data: bytes) -> bytes:
            return len(data).to_bytes(3, "big") + bytes([kind, flags, 0, 0, 0, stream]) + data

        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": "localhost",
            ":path": f"/shackle.v1.ShackleDaemon/{method}",
            "content-type": "application/grpc",
            "authorization": f"Bearer {self.key}",
        }
        block = "".join(f"\0{len(name):c}{name}{len(v):c}{v}" for name, v in headers.items())
        message, body = encode(fields), b""
        with unix_socket(self.node.directory / "socket") as socket, socket.makefile("rb") as reader:
            socket.sendall(
                b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
                + frame(settings_frame, 0, 0, b"")
                + frame(headers_frame, end_headers, 1, block.encode())
                + frame(data_frame, end_stream, 1, len(message).to_bytes(5, "big") + message)
            )
            while True:
                header = reader.read(9)
                data = reader.read(int.from_bytes(header[:3], "big"))
                body += data if header[3] == data_frame else b""
                if header[3] == headers_frame and header[4] & end_stream:
                    return decode(body[5:])


class Http(CallPath):
    credential = ""

    def run(self, id: str, tool: str = "pay") -> bool:
        self.attempt = uuid4().hex
        return self.send(id, tool)

    def send(self, id: str, tool: str = "pay") -> bool:
        body = {"session_key": RUN, "tool": tool, "params": {"id": id}, "attempt": self.attempt}
        self.response = self.post("/v1/calls", body, id, self.credential)
        return self.response.get("verdict") == "ALLOW" and not self.response["replayed"]

    def report(self, id: str) -> None:
        path = f"/v1/sessions/{self.response['session']}/calls/{id}/outcome"
        self.post(path, {"ok": True, "attempt": self.attempt}, key=self.credential)


class Retry(Http):
    """Loses the first response to each request, and sends the request again."""

    def run(self, id: str, tool: str = "pay") -> bool:
        super().run(id, tool)
        return self.send(id, tool)

    def prepare(self) -> Start:
        assert super().run("prepared")
        return lambda: self.send("prepared")


class Ticket(Http):
    """Passes each ticket to a service that has its own API key."""

    def run(self, id: str, tool: str = "pay") -> bool:
        super().run(id, tool)
        return self.redeem()

    def prepare(self) -> Start:
        assert super().run("prepared")
        return self.redeem

    def run_twice(self) -> list[bool]:
        return [self.run("order-7"), self.redeem()]

    def redeem(self) -> bool:
        body = {"ticket": self.response.get("ticket") or ""}
        return bool(self.post("/v1/tickets/redeem", body, key=self.node.api_key).get("redeemed"))


class DelegatedWorker(Retry):
    """Makes its calls in a child session. Stops are applied to the parent."""

    def connect(self) -> None:
        self.parent = self.post("/v1/sessions", {"session_key": RUN})["session"]
        secret = os.urandom(22).hex()[:43]
        child = self.post(f"/v1/sessions/{self.parent}/delegations", {"secret": secret})
        self.child, self.credential = child["session"], child["credential"]

    def run_twice(self) -> list[bool]:
        first = self.run("order-7")
        self.connect()
        return [first, self.run("order-7")]

    def session(self) -> str:
        return str(self.parent)


class LlmProxy(CallPath):
    def run(self, id: str, tool: str = "pay") -> bool:
        return self.finish(self.respond_with(ToolCall(tool, {"id": id}, id)), "reject")

    def prepare(self) -> Start:
        response = self.respond_with(ToolCall("pay", id="prepared"), ToolCall("mail"))
        until(self.approvals)
        return lambda: self.finish(response, "reject")

    def report(self, id: str) -> None:
        """Sends the result to a proxy other than the one that delivered the call."""
        self.services.model.script = Reply("Done.", input_tokens=1, output_tokens=1)
        path, body = model_request("chat")
        call = {"id": id, "type": "function", "function": {"name": "pay", "arguments": "{}"}}
        body["messages"].append({"role": "assistant", "tool_calls": [call]})
        body["messages"].append({"role": "tool", "tool_call_id": id, "content": "Paid."})
        with ProxyProcess(self.node.url, self.node.ca, self.services.model.url) as other:
            assert other.send(self.key, path, body, RUN)[0] == 200

    def respond_with(self, *calls: ToolCall) -> Future[bool]:
        """Makes the model call tools. The result is whether the client receives the first call."""

        def request() -> bool:
            _, text = self.services.proxy.send(self.key, *model_request("chat"), session=RUN)
            return f'"{calls[0].id}"' in text

        self.services.model.script = Reply(tool_calls=calls, input_tokens=1, output_tokens=1)
        return self.services.threads.submit(request)


class McpProxy(CallPath):
    def connect(self) -> None:
        home = mcp_harness.Home(self.directory)
        self.proxy = mcp_harness.Proxy(home, self.directory, "--wait=0s", **self.environment)
        self.cleanup.callback(self.proxy.close)

    def run(self, id: str, tool: str = "pay") -> bool:
        """Calls a tool that runs until `report` is called."""
        return self.forwards(name="gated", arguments={"id": id})

    def report(self, id: str) -> None:
        (self.directory / "gate").touch()
        self.response.result()

    def prepare(self) -> Start:
        """Calls a tool that asks its user a question before it acts."""
        state = self.proxy.request("tools/call", name="question")["result"]["requestState"]

        def answer() -> bool:
            is_forwarded = self.forwards(name="question", requestState=state, inputResponses={})
            self.response.result()
            return is_forwarded

        return answer

    def run_twice(self) -> list[bool]:
        answer = self.prepare()
        return [answer(), answer()]

    def forwards(self, **params: Any) -> bool:
        before = len(self.proxy.received())
        self.response = self.services.threads.submit(self.proxy.request, "tools/call", **params)
        self.cleanup.callback(self.report, "")
        until(lambda: self.response.done() or len(self.proxy.received()) > before)
        return len(self.proxy.received()) > before


class Hook(CallPath):
    def run(self, id: str, tool: str = "pay") -> bool:
        return self.passes(hook_event("PreToolUse", id, tool))

    def report(self, id: str) -> None:
        self.passes(hook_event("PostToolUse", id, "pay"))

    def passes(self, event: dict[str, Any]) -> bool:
        process = subprocess.run(
            [BINARY, "hook", "claude-code", "--wait=0s"],
            input=json.dumps(event).encode(),
            env={"PATH": os.environ["PATH"], "HOME": str(self.directory), **self.environment},
            capture_output=True,
            check=False,
        )
        return process.returncode == 0 and b'"deny"' not in process.stdout


class Sidecar(CallPath):
    def connect(self) -> None:
        started = sidecar_process.start(
            self.node.local_url, self.key, sidecar_process.agent(self.name)
        )
        self.sidecar = self.cleanup.enter_context(started)

    def run(self, id: str, tool: str = "pay") -> bool:
        return bool(self.sidecar.http("/pre_exec", self.call(id, tool))["decision"] == "ALLOW")

    def report(self, id: str) -> None:
        self.sidecar.http("/post_exec", self.call(id, "pay"))

    def prepare(self) -> Start:
        path = self.sidecar.wait_path(self.call("prepared", "mail"))
        self.decide("approve")
        return lambda: bool(self.sidecar.http(path)["decision"] == "ALLOW")

    def call(self, id: str, tool: str) -> dict[str, Any]:
        return {"session_id": RUN, "request_id": id, "tool_name": tool, "parameters": {"id": id}}


def arguments(id: str) -> str:
    return json.dumps({"id": id})


def hook_event(name: str, id: str, tool: str) -> dict[str, Any]:
    call = {"tool_use_id": id, "tool_name": tool, "tool_input": {"id": id}}
    return {"hook_event_name": name, "session_id": RUN, **call}
