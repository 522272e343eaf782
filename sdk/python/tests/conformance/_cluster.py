"""The clusters that the conformance suite can run against: an in-process fake or a real node.

`FakeCluster` and `RealCluster` both have these members:

- `client_options` contains the constructor arguments for a `Haltgate` client.
- `guard` is the name of the guard that contains `RULES`.
- `short_ttl_guard` has the same rules, but its approval requests expire in three seconds.
- `has_admin` is true if the suite can set rules, decide approvals and engage the kill switch.
- `decide` applies a decision: `approved`, `rejected`, `expired` or `modified JSON`.
- `halt` engages the kill switch for a session.

With `modified JSON`, the approver replaces the call's parameters with that JSON. The original call
is then denied, and the denial describes a replacement call, called the successor. The client sends
the successor with the edited parameters and with a nonce, a single-use value from the denial.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Any

from conformance import short_name
from haltgate._transport.http import Request, Response
from haltgate.testing import ScriptedVerdict, _json_response, _verdict_response, allow, deny
from haltgate.verdict import Successor

RULES = """
access.agents = ["*"]
approvals.approval_ttl_seconds = {seconds}
max_repeat_calls = 0
approvals.pause_scope = "call"
rules = [
  {{ id = "banned", effect = "deny", tools = ["banned", "*.banned"] }},
  {{ id = "gated", effect = "ask", tools = ["gated*", "*.gated*"] }},
  {{ id = "refund", effect = "deny", tools = ["refund", "*.refund"], expr = "{large}" }},
]
"""
EDIT_NOTE = "Only part of the invoice is due."
"""The note that the approver adds to every edit."""
LARGE_AMOUNT = "has(args.amount) && args.amount > 100"


class FakeCluster:
    """An in-process fake that implements only the behavior that the checks depend on."""

    def __init__(self) -> None:
        self.client_options = {"endpoints": "unix:///haltgate-scripted", "api_key": "hg_scripted"}
        self.guard: str | None = None
        self.short_ttl_guard: str | None = None
        self.has_admin = True
        # The approval requests, by approval ID. In each, "call" is what the approval is bound
        # to, "id" is the call's request ID, and "successor" is the edited parameters, if any.
        # "status" is "pending", then the decision, and "consumed" once the call is allowed.
        self._approvals: dict[str, dict[str, Any]] = {}
        # The IDs of the calls that used an approval. A repeated request gets the same verdict.
        self._approved_calls: dict[str, ScriptedVerdict] = {}
        self._halted: set[str] = set()
        self._session_count = 0
        self._lock = threading.Lock()

    def exchange(self, request: Request) -> Response:
        """Returns the response to one request."""
        with self._lock:
            if request.path == "/v1/sessions":
                self._session_count += 1
                return _json_response({"session": f"ses_{self._session_count}"})
            # The other paths start with /v1/approvals/ID or /v1/sessions/ID.
            resource_id = request.path.split("/")[3].partition("?")[0]
            if request.path.startswith("/v1/approvals/"):
                return _json_response({"status": self._approvals[resource_id]["status"]})
            if not request.path.endswith("/calls"):
                return _json_response({"session": "ses", "halted": False, "halt_reason": None})
            body = json.loads(request.body)
            verdict = self._evaluate(resource_id, request.id, body)
            if body.get("dry_run"):
                verdict = deny(f"dry_run:{verdict['reason']}")
            if verdict["verdict"] == "ALLOW" and verdict["reason"].startswith("hitl_transition:"):
                self._approved_calls[request.id] = verdict
            return _verdict_response(request.id, resource_id, verdict)

    def decide(self, approval: str, decision: str) -> None:
        status, _, params = decision.partition(" ")
        self._approvals[approval] |= {"status": status, "successor": json.loads(params or "null")}

    def halt(self, session: str) -> None:
        self._halted.add(session)

    def _evaluate(self, session: str, request_id: str, body: dict[str, Any]) -> ScriptedVerdict:
        """Returns the verdict that a real node with `RULES` would return for a call."""
        if session in self._halted:
            return deny("run_halted:session", "stopped")
        if "model_call" in body:
            return {**allow(), "max_output_tokens": body["model_call"].get("max_output_tokens")}
        if request_id in self._approved_calls:
            return self._approved_calls[request_id]
        # Remove any prefix from the tool's name, as in `mcp.conformance.gated`.
        tool = short_name(body["tool"])
        if tool == "refund" and body["params"].get("amount", 0) > 100:
            return deny("policy:refund")
        if not tool.lower().startswith("gated"):
            return deny("policy:banned") if tool == "banned" else allow()
        call = [session, body["tool"], body["params"], body.get("subagent", "").partition("#")[0]]
        for approval_id, approval in self._approvals.items():
            status, edited_params = approval["status"], approval["successor"]
            # Allow a successor once. This fake uses the approval ID as the successor's nonce.
            is_successor = body.get("nonce") == approval_id and body["params"] == edited_params
            if status == "modified" and is_successor:
                approval["status"] = "consumed"
                return {**allow(), "reason": "hitl_transition:modify_successor"}
            # Otherwise, only an approval request for this same call determines the verdict.
            if approval["call"] != call or status in ("consumed", "expired"):
                continue
            if status == "approved":
                approval["status"] = "consumed"
                return {**allow(), "reason": "hitl_transition:approve"}
            if status == "modified":
                # The call number is arbitrary. The ID is shortened to fit the 64-character limit.
                successor_id = f"{request_id[:60]}:2"
                successor = Successor(edited_params, approval_id, "2", successor_id, EDIT_NOTE)
                return {
                    **deny("hitl_transition:superseded_original"),
                    "successor": asdict(successor),
                }
            return deny("hitl_transition:reject") if status == "rejected" else pending(approval_id)
        # Deny a retry of a request whose approval has already been used or has expired.
        if any(approval["id"] == request_id for approval in self._approvals.values()):
            return deny("hitl_transition:terminal_no_effect")
        approval_id = f"apr_{len(self._approvals) + 1}"
        self._approvals[approval_id] = {
            "call": call,
            "status": "pending",
            "id": request_id,
            "successor": None,
        }
        return pending(approval_id)


class RealCluster:
    """A real cluster. Admin credentials are available only for a `haltgate dev` directory."""

    def __init__(self, client_options: dict[str, Any], directory: Path | None) -> None:
        self.client_options = client_options
        self._directory = directory
        self.has_admin = bool(directory)
        if directory:
            self._cli("admin", "budget", "set", "total", "unlimited", "--org=acme")
        self.guard = self._put_guard("conformance", 300) if directory else None
        self.short_ttl_guard = self._put_guard("conformance-short-ttl", 3) if directory else None

    @classmethod
    def from_dev_directory(cls, directory: Path) -> RealCluster:
        script = (directory / "agent-env").read_text()
        env = dict(re.findall(r"export HALTGATE_(\w+)='([^']*)'", script))
        return cls({"endpoints": env["URL"], "api_key": env["API_KEY"], "ca": env["CA"]}, directory)

    def decide(self, approval: str, decision: str) -> None:
        status, _, params = decision.partition(" ")
        # A real approval request expires by itself.
        if status != "expired":
            verb = {"approved": "approve", "rejected": "reject", "modified": "modify"}[status]
            options = ["--params", params, "--reason", EDIT_NOTE] if params else []
            self._cli("approver", "approvals", verb, approval, *options)

    def halt(self, session: str) -> None:
        self._cli("admin", "kill", "engage", f"session/{session}", "--reason", "conformance")

    def cap_tokens(self, limit: int) -> dict[str, str]:
        """Returns new tags, whose calls have a budget of `limit` tokens."""
        options = "--org=acme", "--unit=tokens", "--where=tag:capped=yes", "--each=tag:trial"
        self._cli("admin", "budget", "set", "conformance", str(limit), *options)
        return {"capped": "yes", "trial": os.urandom(8).hex()}

    def command(self, *args: str) -> Any:
        """Runs a CLI command as the admin, and returns its output."""
        return json.loads(self._cli("admin", *args, "--output=json"))

    def _put_guard(self, name: str, seconds: int) -> str:
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write(RULES.format(seconds=seconds, large=LARGE_AMOUNT))
            file.flush()
            self._cli("admin", "guard", "set", f"org/acme/guard/{name}", file.name)
        return name

    def _cli(self, user: str, *args: str) -> str:
        """Runs a CLI command with the certificate of `user`."""
        assert self._directory
        variables = dict(
            re.findall(r"HALTGATE_(\w+)='?([^'\n]*)", (self._directory / "env").read_text()),
            CERT=f"{self._directory}/clients/{user}.crt",
            KEY=f"{self._directory}/clients/{user}.key",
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
        return process.stdout


Cluster = FakeCluster | RealCluster


def pending(approval: str) -> ScriptedVerdict:
    """Returns the HITL verdict for a call that is waiting for `approval`."""
    return {
        "verdict": "HITL",
        "reason": "policy:gated",
        "model_message": f"This call is waiting for human approval ({approval}).",
        "approval": {"id": approval, "expires_at": None},
    }
