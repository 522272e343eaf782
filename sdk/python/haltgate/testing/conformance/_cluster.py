"""The clusters that the conformance suite can run against: an in-process fake or a real node."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

from haltgate._core import Attempt
from haltgate._http import Response
from haltgate.client import Haltgate

RULES = """
agents = ["*"]
approval_ttl_seconds = {seconds}
max_repeat_calls = 0
rules = [
  {{ id = "banned", effect = "deny", tools = ["banned", "*.banned"] }},
  {{ id = "gated", effect = "ask", tools = ["gated", "*.gated"] }},
]
"""


class Cluster(Protocol):
    """The operations that the suite needs from a cluster."""

    client_options: dict[str, Any]
    """The constructor arguments for a `Haltgate` client."""
    guard: str | None
    """The name of the guard that contains `RULES`."""
    short_ttl_guard: str | None
    """The name of a guard with the same rules, whose approval requests expire in three seconds."""
    has_admin: bool
    """Whether the suite can set rules, decide approval requests and engage the kill switch."""

    def exchange(self, client: Haltgate, attempt: Attempt) -> Response:
        """Returns the response to one request."""
        ...

    def decide(self, approval: str, decision: str) -> None:
        """Applies a decision: `approved`, `rejected`, `expired` or `modified JSON`."""

    def halt(self, session: str) -> None:
        """Engages the kill switch for a session."""


class FakeCluster:
    """An in-process fake that implements only the behavior that the checks depend on."""

    def __init__(self) -> None:
        self.client_options = {"endpoints": "https://scripted.invalid", "api_key": "hg_scripted"}
        self.guard: str | None = None
        self.short_ttl_guard: str | None = None
        self.has_admin = True
        self._approvals: dict[str, dict[str, Any]] = {}
        self._halted: set[str] = set()
        self._session_count = 0
        self._lock = threading.Lock()

    def exchange(self, client: Haltgate, attempt: Attempt) -> Response:
        path, body = attempt.request.path, json.loads(attempt.request.body or b"{}")
        with self._lock:
            if path == "/v1/sessions":
                self._session_count += 1
                return json_response({"session": f"ses_{self._session_count}"})
            if path.startswith("/v1/approvals/"):
                return json_response(
                    {"status": self._approvals[path.split("/")[3].partition("?")[0]]["status"]}
                )
            if not path.endswith("/calls"):
                return json_response({"session": "ses", "halted": False, "halt_reason": None})
            session = path.split("/")[3]
            return json_response(
                verdict_body(
                    attempt.request.id, session, **self._evaluate(session, attempt.request.id, body)
                )
            )

    def decide(self, approval: str, decision: str) -> None:
        status, _, params = decision.partition(" ")
        self._approvals[approval] |= {"status": status, "successor": json.loads(params or "null")}

    def halt(self, session: str) -> None:
        self._halted.add(session)

    def _evaluate(self, session: str, id: str, body: dict[str, Any]) -> dict[str, Any]:
        if session in self._halted:
            return denied("run_halted:session")
        tool = body["tool"].rpartition(".")[2]
        if tool != "gated":
            return denied("policy:banned") if tool == "banned" else {}
        call = [session, body["tool"], body["params"]]
        for approval, request in self._approvals.items():
            if (
                body.get("nonce") == approval
                and request["status"] == "modified"
                and body["params"] == request["successor"]
            ):
                request["status"] = "consumed"
                return {"reason": "hitl_transition:modify_successor"}
            if request["call"] != call or request["status"] in ("consumed", "expired"):
                continue
            if request["status"] == "approved":
                request["status"] = "consumed"
                return {"reason": "hitl_transition:approve"}
            if request["status"] == "modified":
                successor = {
                    "params": request["successor"],
                    "nonce": approval,
                    "call": "2",
                    "request_id": f"{id[:60]}:2",
                }
                return {**denied("hitl_transition:superseded_original"), "successor": successor}
            return (
                denied("hitl_transition:reject")
                if request["status"] == "rejected"
                else pending(approval)
            )
        if any(request["id"] == id for request in self._approvals.values()):
            return denied("hitl_transition:terminal_no_effect")
        approval = f"apr_{len(self._approvals) + 1}"
        self._approvals[approval] = {"call": call, "status": "pending", "id": id}
        return pending(approval)


class RealCluster:
    """A real cluster. Admin credentials are available only for a `haltgate dev` directory."""

    def __init__(self, client_options: dict[str, Any], directory: Path | None) -> None:
        self.client_options = client_options
        self._directory = directory
        self.has_admin = bool(directory)
        if directory:
            self._cli("admin", "budget", "set", "org/acme", "unlimited")
        self.guard = self._put_guard("conformance", 300) if directory else None
        self.short_ttl_guard = self._put_guard("conformance-short-ttl", 3) if directory else None

    @classmethod
    def from_dev_directory(cls, directory: Path) -> RealCluster:
        variables = dict(
            re.findall(r"export HALTGATE_(\w+)='([^']*)'", (directory / "agent-env").read_text())
        )
        return cls(
            {"endpoints": variables["URL"], "api_key": variables["API_KEY"], "ca": variables["CA"]},
            directory,
        )

    def exchange(self, client: Haltgate, attempt: Attempt) -> Response:
        return Haltgate._exchange(client, attempt)

    def decide(self, approval: str, decision: str) -> None:
        status, _, params = decision.partition(" ")
        if status != "expired":
            verb = {"approved": "approve", "rejected": "reject", "modified": "modify"}[status]
            self._cli(
                "approver", "approvals", verb, approval, *(["--params", params] if params else [])
            )

    def halt(self, session: str) -> None:
        self._cli("admin", "kill", "engage", f"session/{session}", "--reason", "conformance")

    def _put_guard(self, name: str, seconds: int) -> str:
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write(RULES.format(seconds=seconds))
            file.flush()
            self._cli("admin", "guard", "put", f"org/acme/guard/{name}", file.name)
        return name

    def _cli(self, user: str, *args: str) -> None:
        """Runs a CLI command with the certificate of `user`."""
        assert self._directory
        credentials = {
            "CERT": f"{self._directory}/clients/{user}.crt",
            "KEY": f"{self._directory}/clients/{user}.key",
        }
        variables = (
            dict(re.findall(r"HALTGATE_(\w+)='?([^'\n]*)", (self._directory / "env").read_text()))
            | credentials
        )
        environment = os.environ | {f"HALTGATE_{name}": text for name, text in variables.items()}
        binary = os.environ.get("HALTGATE_BIN", "haltgate")
        process = subprocess.run(
            [binary, *args], env=environment, capture_output=True, text=True, check=False
        )
        if process.returncode:
            raise RuntimeError(
                f"`haltgate {' '.join(args)}` failed: {process.stderr or process.stdout}"
            )


def json_response(body: Mapping[str, Any]) -> Response:
    return Response(200, "application/json", json.dumps(body).encode())


def verdict_body(id: str, session: str, **fields: Any) -> dict[str, Any]:
    """Returns the body of an ALLOW response, with `fields` overriding the defaults."""
    nulls = dict.fromkeys(
        (
            "model_message",
            "approval",
            "successor",
            "budget",
            "blocked_by",
            "ticket",
            "audit_sequence",
        )
    )
    allow = {
        "verdict": "ALLOW",
        "reason": "within_thresholds",
        "message": "",
        "retry_after_ms": 0,
        "warnings": [],
    }
    return {**nulls, **allow, "session": session, "request_id": id, **fields}


def denied(reason: str) -> dict[str, Any]:
    return {
        "verdict": "DENY",
        "reason": reason,
        "model_message": f"Haltgate denied this call: {reason}.",
    }


def pending(approval: str) -> dict[str, Any]:
    verdict = {
        "verdict": "HITL",
        "reason": "policy:gated",
        "approval": {"id": approval, "expires_at": None},
    }
    return {**verdict, "model_message": f"This call is waiting for human approval ({approval})."}
