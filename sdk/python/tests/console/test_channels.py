"""A webhook, as its receiver meets it with the library of Standard Webhooks."""

from __future__ import annotations

import base64
import json
import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from browsers import Cluster, until
from standardwebhooks import Webhook, WebhookVerificationError


class Answers(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        self.server.heard.append((self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers)))
        how = self.server.fails.pop(0) if self.server.fails else 200
        if how == "hangs":
            self.rfile.read()
        elif how != "closes":
            self.send_response(int(how))
            self.send_header("Location", "http://169.254.169.254/")
            self.end_headers()


class Receiver(ThreadingHTTPServer):
    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.heard: list[tuple[bytes, dict[str, str]]] = []
        self.fails: list[int | str] = []
        self.secrets = {str(folder / name): f"whsec_{base64.b64encode(os.urandom(32)).decode()}" for name in ["old", "new"]}
        for file, secret in self.secrets.items():
            Path(file).write_text(secret)
        to = f'url = "http://127.0.0.1:{self.server_port}/", secrets = {list(self.secrets)}, private = true'
        self.settings = f'[[channel]]\nname = "on-call"\nshow_params = true\nto.webhook = {{ {to} }}'

    def told(self) -> list[str]:
        return list({headers["webhook-id"]: json.loads(body)["type"] for body, headers in self.heard}.values())


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[Receiver]:
    server = Receiver(tmp_path)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()


def test_a_message_comes_until_it_is_taken_signed_by_both_secrets(receiver: Receiver) -> None:
    receiver.fails = [500, "hangs", 307, "closes"]
    with Cluster(receiver.settings) as cluster:
        cluster.held("pay", to="Zoë")
        until(lambda: len(receiver.heard) >= 5, 120)
    assert receiver.told() == ["approval.requested"]
    for body, headers in receiver.heard:
        for secret in receiver.secrets.values():
            assert json.loads(Webhook(secret).verify(body, headers)["data"]["params_json"]) == {"to": "Zoë"}
            with pytest.raises(WebhookVerificationError):
                Webhook(secret).verify(body + b" ", headers)


def test_what_needs_nobody_is_not_told(receiver: Receiver) -> None:
    with Cluster(receiver.settings) as cluster:
        cluster.guard('rules = [{ id = "a", effect = "ask", tools = ["pay"] }, { id = "b", effect = "deny", tools = ["wipe"] }]')
        assert [cluster.ask(tool).result(30)["verdict"] for tool in ["look", "wipe"]] == ["ALLOW", "DENY"]
        call = {"session_key": "run", "tool": "pay", "params": {}, "follow_approval": True}
        (approval,) = {cluster.send(call, id).result(30)["approval"]["id"] for id in "aabc"}
        cluster.cli("approvals", "approve", approval, who="approver")
        assert cluster.send(call, "d").result(30)["verdict"] == "ALLOW"
        cluster.cli("kill", "drill")
        cluster.cli("kill", "engage", "org/acme", "--reason=runaway")
        until(lambda: any(b"runaway" in body for body, _ in receiver.heard))
    assert receiver.told() == ["approval.requested", "approval.decided", "halt.engaged"]


def test_nothing_goes_to_a_private_address(receiver: Receiver) -> None:
    with Cluster(receiver.settings.replace("http://127.0.0.1", "https://localhost").replace(", private = true", "")) as cluster:
        cluster.held("pay")
        until(lambda: "leads to a private address" in cluster.doctor().stdout)
