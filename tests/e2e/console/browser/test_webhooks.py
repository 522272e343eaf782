"""Tests webhook notifications with a receiver that uses the Standard Webhooks library."""

from __future__ import annotations

import base64
import json
import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from standardwebhooks import Webhook, WebhookVerificationError
from support.polling import until

from e2e.console.browser.console_harness import Cluster

pytestmark = pytest.mark.suite("console")


class Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        self.server.received.append(
            (self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers))
        )
        behavior = self.server.failures.pop(0) if self.server.failures else 200
        if behavior == "hangs":
            self.rfile.read()
        elif behavior != "closes":
            self.send_response(int(behavior))
            self.send_header("Location", "http://169.254.169.254/")
            self.end_headers()


class Receiver(ThreadingHTTPServer):
    """A webhook receiver. It applies the entries of `failures` in order, and then returns 200."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.received: list[tuple[bytes, dict[str, str]]] = []
        # Each entry is an HTTP status, "hangs" (never responds) or "closes" (disconnects).
        self.failures: list[int | str] = []
        self.secrets = {
            str(directory / name): f"whsec_{base64.b64encode(os.urandom(32)).decode()}"
            for name in ["old", "new"]
        }
        for file, secret in self.secrets.items():
            Path(file).write_text(secret)
        to = f'url = "http://127.0.0.1:{self.server_port}/", secrets = {list(self.secrets)}, allow_private_addresses = true'
        self.settings = (
            f'[[channel]]\nname = "on-call"\nshow_params = true\nto.webhook = {{ {to} }}'
        )

    def event_types(self) -> list[str]:
        """Returns the event type of each distinct message."""
        return list(
            {
                headers["webhook-id"]: json.loads(body)["type"] for body, headers in self.received
            }.values()
        )


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[Receiver]:
    server = Receiver(tmp_path)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()


def test_delivery_is_retried_and_signed_with_both_secrets(receiver: Receiver) -> None:
    receiver.failures = [500, "hangs", 307, "closes"]
    with Cluster(receiver.settings) as cluster:
        cluster.pending_call_url("pay", to="Zoë")
        until(lambda: len(receiver.received) >= 5, 120)
    assert receiver.event_types() == ["approval.requested"]
    for body, headers in receiver.received:
        for secret in receiver.secrets.values():
            assert json.loads(Webhook(secret).verify(body, headers)["data"]["params_json"]) == {
                "to": "Zoë"
            }
            with pytest.raises(WebhookVerificationError):
                Webhook(secret).verify(body + b" ", headers)


def test_only_events_that_need_attention_are_sent(receiver: Receiver) -> None:
    with Cluster(receiver.settings) as cluster:
        cluster.put_guard(
            'rules = [{ id = "a", effect = "ask", tools = ["pay"] }, { id = "b", effect = "deny", tools = ["wipe"] }]'
        )
        assert [cluster.submit_call(tool).result(30)["verdict"] for tool in ["look", "wipe"]] == [
            "ALLOW",
            "DENY",
        ]
        call = {"session_key": "run", "tool": "pay", "params": {}, "follow_approval": True}
        # Four requests, with the IDs a, a, b and c, must share one approval request.
        (approval,) = {cluster.send(call, id).result(30)["approval"]["id"] for id in "aabc"}
        until(receiver.event_types)
        cluster.cli("approvals", "approve", approval, user="approver")
        assert cluster.send(call, "d").result(30)["verdict"] == "ALLOW"
        # Notifications can arrive out of order.
        until(lambda: "approval.decided" in receiver.event_types())
        cluster.cli("kill", "drill")
        cluster.cli("kill", "engage", "org/acme", "--reason=runaway")
        until(lambda: any(b"runaway" in body for body, _ in receiver.received))
    assert receiver.event_types() == ["approval.requested", "approval.decided", "halt.engaged"]


def test_ssrf_protection_blocks_private_addresses(receiver: Receiver) -> None:
    with Cluster(
        receiver.settings.replace("http://127.0.0.1", "https://localhost").replace(
            ", allow_private_addresses = true", ""
        )
    ) as cluster:
        cluster.pending_call_url("pay")
        until(lambda: "private address" in cluster.status_check().stdout)
