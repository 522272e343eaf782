"""Who answers the agents that are tried: a script, or a real node with people at its command line."""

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
from haltgate._http import Reply
from haltgate.client import Haltgate

RULES = """
agents = ["*"]
approval_ttl_seconds = {seconds}
max_repeat_calls = 0
rules = [
  {{ id = "banned", effect = "deny", tools = ["banned", "*.banned"] }},
  {{ id = "asked", effect = "ask", tools = ["asked", "*.asked"] }},
]
"""


class Cluster(Protocol):
    access: dict[str, Any]
    """What a client is made of."""
    guard: str | None
    """Whose rules the tools are under."""
    brief: str | None
    """The same, where people have three seconds to answer."""
    people: bool
    """Whether there are people who make rules and decide."""

    def exchange(self, client: Haltgate, attempt: Attempt) -> Reply: ...
    def decide(self, approval: str, how: str) -> None: ...
    def halt(self, session: str) -> None: ...


class Script:
    """Answers as a node does, as far as the law looks."""

    def __init__(self) -> None:
        self.access = {"endpoints": "https://scripted.invalid", "api_key": "hg_scripted"}
        self.guard: str | None = None
        self.brief: str | None = None
        self.people = True
        self._asked: dict[str, dict[str, Any]] = {}
        self._halted: set[str] = set()
        self._opened = 0
        self._one = threading.Lock()

    def exchange(self, client: Haltgate, attempt: Attempt) -> Reply:
        path, said = attempt.request.path, json.loads(attempt.request.body or b"{}")
        with self._one:
            if path == "/v1/sessions":
                self._opened += 1
                return good({"session": f"ses_{self._opened}"})
            if path.startswith("/v1/approvals/"):
                return good({"status": self._asked[path.split("/")[3].partition("?")[0]]["status"]})
            if not path.endswith("/calls"):
                return good({"session": "ses", "halted": False, "halt_reason": None})
            session = path.split("/")[3]
            return good(answer(attempt.request.id, session, **self._judged(session, attempt.request.id, said)))

    def decide(self, approval: str, how: str) -> None:
        status, _, params = how.partition(" ")
        self._asked[approval] |= {"status": status, "successor": json.loads(params or "null")}

    def halt(self, session: str) -> None:
        self._halted.add(session)

    def _judged(self, session: str, id: str, said: dict[str, Any]) -> dict[str, Any]:
        if session in self._halted:
            return denied("run_halted:session")
        tool = said["tool"].rpartition(".")[2]
        if tool != "asked":
            return denied("policy:banned") if tool == "banned" else {}
        call = [session, said["tool"], said["params"]]
        for approval, asked in self._asked.items():
            if said.get("nonce") == approval and asked["status"] == "modified" and said["params"] == asked["successor"]:
                asked["status"] = "consumed"
                return {"reason": "hitl_transition:modify_successor"}
            if asked["call"] != call or asked["status"] in ("consumed", "expired"):
                continue
            if asked["status"] == "approved":
                asked["status"] = "consumed"
                return {"reason": "hitl_transition:approve"}
            if asked["status"] == "modified":
                successor = {"params": asked["successor"], "nonce": approval, "call": "2", "request_id": f"{id[:60]}:2"}
                return {**denied("hitl_transition:superseded_original"), "successor": successor}
            return denied("hitl_transition:reject") if asked["status"] == "rejected" else held(approval)
        if any(asked["id"] == id for asked in self._asked.values()):
            return denied("hitl_transition:terminal_no_effect")
        approval = f"apr_{len(self._asked) + 1}"
        self._asked[approval] = {"call": call, "status": "pending", "id": id}
        return held(approval)


class Real:
    """A node that `haltgate dev DIR` started. Without DIR there are no people, and so no rules."""

    def __init__(self, access: dict[str, Any], folder: Path | None) -> None:
        self.access = access
        self._folder = folder
        self.people = bool(folder)
        if folder:
            self._say("admin", "budget", "set", "org/acme", "unlimited")
        self.guard = self._rules("law", 300) if folder else None
        self.brief = self._rules("law-brief", 3) if folder else None

    @classmethod
    def of(cls, folder: Path) -> Real:
        told = dict(re.findall(r"export HALTGATE_(\w+)='([^']*)'", (folder / "agent-env").read_text()))
        return cls({"endpoints": told["URL"], "api_key": told["API_KEY"], "ca": told["CA"]}, folder)

    def exchange(self, client: Haltgate, attempt: Attempt) -> Reply:
        return Haltgate._exchange(client, attempt)

    def decide(self, approval: str, how: str) -> None:
        status, _, params = how.partition(" ")
        if status != "expired":
            verb = {"approved": "approve", "rejected": "reject", "modified": "modify"}[status]
            self._say("approver", "approvals", verb, approval, *(["--params", params] if params else []))

    def halt(self, session: str) -> None:
        self._say("admin", "kill", "engage", f"session/{session}", "--reason", "law")

    def _rules(self, name: str, seconds: int) -> str:
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write(RULES.format(seconds=seconds))
            file.flush()
            self._say("admin", "guard", "put", f"org/acme/guard/{name}", file.name)
        return name

    def _say(self, who: str, *words: str) -> None:
        assert self._folder
        person = {"CERT": f"{self._folder}/clients/{who}.crt", "KEY": f"{self._folder}/clients/{who}.key"}
        told = dict(re.findall(r"HALTGATE_(\w+)='?([^'\n]*)", (self._folder / "env").read_text())) | person
        environment = os.environ | {f"HALTGATE_{name}": text for name, text in told.items()}
        binary = os.environ.get("HALTGATE_BIN", "haltgate")
        done = subprocess.run([binary, *words], env=environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"haltgate {' '.join(words)}: {done.stderr or done.stdout}")


def good(answer: Mapping[str, Any]) -> Reply:
    return Reply(200, "application/json", json.dumps(answer).encode())


def answer(id: str, session: str, **members: Any) -> dict[str, Any]:
    silent = dict.fromkeys(("model_message", "approval", "successor", "budget", "blocked_by", "ticket", "audit_sequence"))
    said = {"verdict": "ALLOW", "reason": "within_thresholds", "message": "", "retry_after_ms": 0, "warnings": []}
    return {**silent, **said, "session": session, "request_id": id, **members}


def denied(reason: str) -> dict[str, Any]:
    return {"verdict": "DENY", "reason": reason, "model_message": f"Haltgate denied this call: {reason}."}


def held(approval: str) -> dict[str, Any]:
    said = {"verdict": "HITL", "reason": "policy:asked", "approval": {"id": approval, "expires_at": None}}
    return {**said, "model_message": f"Haltgate asks a person about this call: it waits (approval {approval})."}
