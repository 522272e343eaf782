"""Tests approval levels, proposals and guard owners against a real cluster of three nodes."""

from __future__ import annotations

import base64
import hashlib
import json
import subprocess
import sys
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
from support.cluster import ThreeNodeCluster
from support.paths import BINARY, ROOT
from support.polling import until

from haltgate import Denied, Haltgate, Proposal, Session, SignedEvidence, Unavailable, Verdict

ADMIN, ADA = "clients/admin", "clients/approver"
LEVELS = """
breakers.trip_policy = "every_denial"
max_repeat_calls = 0
risk.max_level = 4
tools = [
  { tool = "restart", level = 2 },
  { tool = "deploy", level = 3 },
  { tool = "wipe", level = 4 },
  { tool = "sh", inspect = [{ path = ["command"], as = "shell" }] },
]
rules = [
  { id = "all", effect = "note", expr = "has(args.all)", points = 50 },
  { id = "push", effect = "note", signals = ["shell.force_push"], points = 50 },
  { id = "wide", effect = "note", given = { blast_radius_at_least = "critical" }, level = 5 },
]
risk.levels = [
  { level = 2, approvers = 1 },
  { level = 3, points = 50, approvers = 2, eligible = ["approver/lead-*"] },
  { level = 4, approvers = 2, eligible = ["approver/lead-*"], evidence = 2 },
]
"""


class Cluster:
    """Three node processes, with a client for each and certificates for eight leads."""

    def __init__(self, stack: ExitStack) -> None:
        self.nodes = ThreeNodeCluster()
        stack.callback(self.nodes.stop)
        self.directory = directory = self.nodes.directory
        self.cli(ADMIN, "budget set total unlimited --org acme")
        for number in range(8):
            self.issue(f"lead-{number}", f"org/acme/approver/lead-{number}")
        self.files: dict[str, Any] = {
            "ca": directory / "ca.crt",
            "cert": directory / "clients/agent.crt",
            "key": directory / "clients/agent.key",
        }
        self.clients = [
            stack.enter_context(Haltgate(f"https://{address}", timeout=30, **self.files))
            for address in self.nodes.https
        ]

    def cli(self, user: str, command: str, node: int = 0) -> Any:
        environment = {
            "HALTGATE_ENDPOINTS": self.nodes.endpoints.split(",")[node],
            "HALTGATE_CA": "ca.crt",
            "HALTGATE_CERT": f"{user}.crt",
            "HALTGATE_KEY": f"{user}.key",
        }
        args = [BINARY, *command.split(), "--output", "json"]
        result = subprocess.run(
            args, env=environment, cwd=self.directory, capture_output=True, text=True, check=False
        )
        if result.returncode:
            raise RuntimeError(result.stdout + result.stderr)
        return json.loads(result.stdout)

    def issue(self, name: str, identity: str) -> None:
        self.cli(ADMIN, f"access pki issue {identity} --dir . --name {name}")

    def put(self, name: str, text: str, user: str = ADMIN) -> None:
        (self.directory / "guard.toml").write_text(f'access.agents = ["*"]\n{text}')
        self.cli(user, f"guard set org/acme/guard/{name} guard.toml")

    def session(self, text: str = LEVELS, name: str = "") -> Session:
        name = name or uuid.uuid4().hex
        self.put(name, text)
        return self.clients[0].session(name, guard=name)

    def decide(self, user: str, decision: str, verdict: Verdict, node: int = 0) -> Any:
        assert verdict.approval, verdict
        return self.cli(user, f"approvals {decision} {verdict.approval.id}", node)["status"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with ExitStack() as stack:
        cluster = Cluster(stack)
        yield cluster
        cluster.cli(ADMIN, "audit export --to audit.jsonl")
        (cluster.directory / "keys.json").write_text(
            json.dumps(cluster.cli(ADMIN, "audit key list"))
        )
        cluster.cli(ADMIN, "audit verify audit.jsonl --keys keys.json --replay")


def finish(session: Session, tool: str, ok: bool = True) -> Verdict:
    verdict = session.ask(tool, {})
    session.report(verdict.request_id, ok=ok)
    return verdict


def test_example_reaches_level_3_and_redeems_its_ticket_once() -> None:
    example = ROOT / "examples/python/approval_levels.py"
    assert subprocess.check_output([sys.executable, example], text=True).splitlines() == [
        "Without a proposal: level_exceeded:4",
        "With a proposal: HITL level:3",
        "After the vote of lead-ann: pending",
        "After the vote of lead-bo: approved",
        "First use of the ticket: the host is isolated",
        "Second use of the ticket: refused (delegation:ticket_redeemed)",
    ]


def test_risk_preset_counts_the_parts_of_a_proposal_whatever_they_say(cluster: Cluster) -> None:
    tool = '{ tool = "wipe", blast_radius = "significant", irreversible = true }'
    session = cluster.session(f'extends = ["risk"]\ntools = [{tool}]')
    evidence = [finish(session, "scan"), finish(session, "read")]

    def points(proposal: Proposal) -> int:
        verdict = session.ask("wipe", {"disk": uuid.uuid4().hex}, proposal=proposal)
        assert verdict.approval, verdict
        return int(cluster.cli(ADA, f"approvals show {verdict.approval.id}")["points"])

    complete = points(Proposal("x" * 20, evidence, ["x"]))
    assert points(Proposal("x" * 19, evidence, ["x"])) == complete + 15
    assert points(Proposal("x" * 20, evidence[:1], ["x"])) == complete + 20
    assert points(Proposal("x" * 20, evidence)) == complete + 6


def test_two_certificates_of_one_user_count_once(cluster: Cluster) -> None:
    session = cluster.session()
    pending = session.ask("deploy", {}, id="a")
    assert cluster.decide("lead-0", "approve", pending) == "pending"
    for name, prefix in ("second", "org/acme"), ("third", "cluster"):
        cluster.issue(name, f"{prefix}/approver/lead-0")
        with pytest.raises(RuntimeError, match="already approved"):
            cluster.decide(name, "approve", pending)
    assert session.ask("deploy", {}, id="a").verdict == "HITL"


def test_eight_simultaneous_votes_on_three_nodes_give_one_allow(cluster: Cluster) -> None:
    pending = cluster.session(name="race").ask("deploy", {}, id="a")

    def vote_and_retry(number: int) -> tuple[str, bool]:
        status = cluster.decide(f"lead-{number}", "approve", pending, number % 3)
        session = cluster.clients[number % 3].session("race", guard="race")
        return status, session.ask("deploy", {}, id="a").allowed

    with ThreadPoolExecutor(8) as pool:
        statuses, allowed = zip(*pool.map(vote_and_retry, range(8)), strict=True)
    assert (statuses.count("pending"), allowed.count(True)) == (1, 1)


def test_proposal_can_raise_the_level_but_not_lower_it(cluster: Cluster) -> None:
    session = cluster.session(LEVELS.replace('"sh",', '"sh", blast_radius = "critical",'))
    evidence = [finish(session, "scan"), finish(session, "read")]
    mild = Proposal("This is a routine and harmless step.", evidence, ["None"], "read", "isolated")
    assert session.ask("deploy", {}, proposal=mild).reason == "level:3"
    assert session.ask("restart", {"all": True}, proposal=mild).reason == "level:3"
    assert session.ask("sh", {"command": "ls"}, proposal=mild).reason == "level_exceeded:5"
    severe = Proposal(blast_radius="critical")
    assert session.ask("read", {}, proposal=severe).reason == "level_exceeded:5"
    assert session.ask("read", {}).allowed


def test_unresolved_command_gets_the_points_of_the_risks_that_it_may_hide(cluster: Cluster) -> None:
    session = cluster.session()
    assert session.ask("sh", {"command": "ls"}).allowed
    assert session.ask("sh", {"command": "$(cat x) --force"}).reason == "level:3"


def test_only_successful_calls_of_the_same_session_are_evidence(cluster: Cluster) -> None:
    session = cluster.session(f'risk.evidence_tools = ["scan", "read", "deploy"]{LEVELS}')
    scan, unrelated = finish(session, "scan"), finish(cluster.session(), "read")
    worthless: list[Verdict | str] = [
        finish(session, "read", ok=False),
        unrelated,
        unrelated.request_id,
        finish(session, "scan"),
        finish(session, "unlisted"),
        session.ask("read", {"still": "running"}),
        session.ask("deploy", {}),
    ]
    proposal = Proposal(evidence=[scan, *worthless])
    assert session.ask("wipe", {}, proposal=proposal).reason == "evidence_missing"
    proposal = Proposal(evidence=[scan, finish(session, "read")])
    assert session.ask("wipe", {}, proposal=proposal).reason == "level:4"


def test_signed_evidence_counts_for_its_session_tool_and_guard(cluster: Cluster) -> None:
    def openssl(command: str) -> bytes:
        return subprocess.check_output(["openssl", *command.split()], cwd=cluster.directory)

    def ask(
        session: Session, signed_session: str = "", tool: str = "wipe", host: str = "a"
    ) -> Verdict:
        scan = finish(session, "scan")
        params = hashlib.sha256(b'{"host":"a"}').hexdigest()
        call = f"{signed_session or session.id}\n{tool}\n{params}"
        text = f"haltgate evidence v1\n{call}\nIt is infected."
        (cluster.directory / "text").write_text(text)
        signature = openssl("pkeyutl -sign -rawin -inkey scanner.pem -in text").hex()
        signed = SignedEvidence("It is infected.", key, signature)
        return session.ask("wipe", {"host": host}, proposal=Proposal(evidence=[scan, signed]))

    openssl("genpkey -algorithm ed25519 -out scanner.pem")
    key = openssl("pkey -in scanner.pem -pubout -outform DER")[-32:].hex()
    session = cluster.session(f'risk.evidence_keys = ["{key}"]{LEVELS}')
    assert cluster.decide("lead-0", "approve", ask(session)) == "pending"
    assert ask(session, "ses_other").reason == "evidence_missing"
    assert ask(session, tool="deploy").reason == "evidence_missing"
    assert ask(session, host="b").reason == "evidence_missing"
    cluster.put("keyless", LEVELS)
    child = cluster.session(f'access.parent_guard_id = "keyless"\nrisk.evidence_keys = ["{key}"]')
    assert ask(child).reason == "evidence_missing"


def test_only_eligible_approvers_decide_and_one_rejection_is_final(cluster: Cluster) -> None:
    session = cluster.session()
    pending = session.ask("deploy", {}, id="a")
    for decision in "approve", "reject":
        with pytest.raises(RuntimeError, match="not an eligible approver"):
            cluster.decide(ADA, decision, pending)
    cluster.decide("lead-0", "approve", pending)
    cluster.decide("lead-1", "reject", pending)
    assert session.ask("deploy", {}, id="a").reason == "hitl_transition:reject"


def test_each_guard_needs_its_own_approvers(cluster: Cluster) -> None:
    cluster.put("parent", LEVELS)
    own = 'risk.levels = [{ level = 1, approvers = 1, eligible = ["approver/ada"] }]'
    pending = cluster.session(f'access.parent_guard_id = "parent"\n{own}').ask("deploy", {})
    statuses = [cluster.decide(user, "approve", pending) for user in (ADA, "lead-0", "lead-1")]
    assert statuses == ["pending", "pending", "approved"]


def test_request_with_another_reason_needs_the_approvers_of_its_level(cluster: Cluster) -> None:
    cluster.put(
        "overrun", f'approvals.hitl_mode = "on_deny"\napprovals.on_deny_rules = ["Q5"]\n{LEVELS}'
    )
    session = cluster.session('access.parent_guard_id = "overrun"\nmax_total_calls = 1')
    finish(session, "read")
    pending = session.ask("deploy", {})
    assert pending.reason == "global_limit"
    assert cluster.decide("lead-0", "approve", pending) == "pending"


def test_observing_guard_only_records_its_levels(cluster: Cluster) -> None:
    verdict = cluster.session(f'mode = "observe"{LEVELS}').ask("deploy", {})
    assert (verdict.verdict, verdict.reason) == ("ALLOW", "observe:level:3")


def test_escalation_raises_the_level_and_discards_the_votes(cluster: Cluster) -> None:
    session = cluster.session()
    pending = session.ask("restart", {}, id="a")
    cluster.decide(ADA, "escalate", pending)
    cluster.decide("lead-0", "approve", pending)
    cluster.decide("lead-1", "escalate", pending)
    with pytest.raises(RuntimeError, match="no level above 4"):
        cluster.decide("lead-1", "escalate", pending)
    assert cluster.decide("lead-1", "approve", pending) == "escalated"
    assert cluster.decide("lead-0", "approve", pending) == "approved"
    assert session.ask("restart", {}, id="a").allowed


def test_edit_cannot_bypass_other_approvers(cluster: Cluster) -> None:
    session, edit = cluster.session(), 'modify --params {"all":true}'
    with pytest.raises(RuntimeError, match="needs several approvers"):
        cluster.decide("lead-0", edit, session.ask("deploy", {}))
    session = cluster.session(LEVELS.replace("every_denial", "behavior"))
    cluster.decide(ADA, edit, session.ask("restart", {}, id="a"))
    with pytest.raises(Denied, match="approval_void"), session.call("restart", {}, id="a"):
        pass


def test_revoked_approval_cannot_be_used(cluster: Cluster) -> None:
    session = cluster.session()
    pending = session.ask("restart", {}, id="a")
    cluster.decide(ADA, "approve", pending)
    assert cluster.decide("lead-0", "revoke", pending) == "cancelled"
    assert session.ask("restart", {}, id="a").verdict == "DENY"


def test_revoking_the_first_voter_cancels_the_approval(cluster: Cluster) -> None:
    session = cluster.session()
    pending = session.ask("deploy", {}, id="a")
    cluster.issue("lead-x", "org/acme/approver/lead-x")
    cluster.decide("lead-x", "approve", pending)
    cluster.decide("lead-0", "approve", pending)
    cluster.cli(ADMIN, "access identity revoke org/acme/approver/lead-x --reason left")
    assert session.ask("deploy", {}, id="a").verdict == "DENY"


def test_rerun_with_other_evidence_keeps_the_approval(cluster: Cluster) -> None:
    def run(evidence: str) -> Verdict:
        client = Haltgate(cluster.nodes.url, timeout=30, **cluster.files)
        with client, client.session("rerun", guard="rerun") as session:
            return session.ask("deploy", {}, id="a", proposal=Proposal(evidence=[evidence]))

    cluster.put("rerun", LEVELS)
    pending = run("first")
    for lead in "lead-0", "lead-1":
        cluster.decide(lead, "approve", pending)
    with pytest.raises(Unavailable, match="same tool, arguments, options and proposal"):
        run("second")
    allowed = run("first")
    assert allowed.allowed and pending.approval
    cluster.cli(ADMIN, "audit export --to rerun.jsonl")
    for source in "", "--file rerun.jsonl":
        explained = cluster.cli(ADMIN, f"audit explain {allowed.audit_sequence} {source}")
        assert explained["approval"] == pending.approval.id
        assert explained["approved_by"] == "org/acme/approver/lead-0, org/acme/approver/lead-1"


def test_changing_the_guard_voids_its_approvals(cluster: Cluster) -> None:
    session = cluster.session(name="changed")
    cluster.decide(ADA, "approve", session.ask("restart", {}, id="a"))
    pending = session.ask("deploy", {})
    cluster.put("changed", LEVELS.replace("lead-*", "chief-*"))
    listed = [row for row in cluster.cli(ADA, "approvals list") if row["session"] == session.id]
    assert [row["status"] for row in listed] == ["void", "void"]
    assert session.ask("restart", {}, id="a").reason == "approval_void"
    with pytest.raises(RuntimeError, match="was canceled"):
        cluster.decide("lead-0", "approve", pending)
    assert session.ask("restart", {}, follow_approval=True).reason == "level:2"


def test_approval_ticket_and_receipt_are_bound_to_the_proposal(cluster: Cluster) -> None:
    session = cluster.session(f"calls.ticket_ttl_seconds = 60{LEVELS}")

    def ask(purpose: str) -> Verdict:
        params = {"name": "confidential-argument"}
        return session.ask("restart", params, proposal=Proposal(purpose), follow_approval=True)

    pending = ask("confidential-purpose")
    cluster.decide(ADA, "approve", pending)
    other = ask("another purpose")
    assert other.reason == "level:2"
    ticket = base64.b64decode(ask("confidential-purpose").ticket or "")
    sequences = range(int(pending.audit_sequence or 0), int(other.audit_sequence or 0))
    entries = [json.dumps(cluster.cli(ADMIN, f"audit explain {number}")) for number in sequences]
    (receipt,) = [entry for entry in entries if "approval_decided" in entry]
    for text in "opened_at", "waited_ms", "1 of approver/*", f"Proposal: {ticket[-96:-64].hex()}":
        assert text in receipt
    assert "confidential" not in "".join(entries)


def test_purpose_is_recorded_and_erased_with_the_arguments(cluster: Cluster) -> None:
    proposal = Proposal("Reconnect to postgres://app:hunter2hunter2@db/orders")
    pending = cluster.session().ask("restart", {}, proposal=proposal)
    cluster.decide(ADA, "approve", pending, node=1)
    show = f"session arguments show {pending.session}"
    (record,) = cluster.cli(ADMIN, show, node=2)
    assert record["purpose"] == "Reconnect to postgres://app:[redacted]@db/orders"
    cluster.cli(ADMIN, f"session arguments erase session/{pending.session} --reason test")
    assert cluster.cli(ADMIN, show) == []


@pytest.mark.parametrize("other_fields", [0, 2000], ids=["complete", "truncated"])
def test_purpose_is_not_recorded_if_it_could_repeat_a_secret_argument(
    cluster: Cluster, other_fields: int
) -> None:
    params = {**{f"field{number}": 0 for number in range(other_fields)}, "password": "hunter2"}
    pending = cluster.session().ask("restart", params, proposal=Proposal("Log in with hunter2"))
    cluster.decide(ADA, "approve", pending, node=1)
    (record,) = cluster.cli(ADMIN, f"session arguments show {pending.session}", node=2)
    assert "hunter2" not in str(record)


def test_invalid_proposal_is_rejected_with_the_name_of_its_field(cluster: Cluster) -> None:
    with pytest.raises(Unavailable, match=r"proposal\.evidence"):
        cluster.session().ask("read", {}, proposal=Proposal(evidence=["a"] * 9))


def test_owner_can_only_tighten_and_only_the_owned_guard(cluster: Cluster) -> None:
    owners = 'access.owners = ["approver/ada"]\n'
    session = cluster.session(owners, "owned")
    cluster.put("owned", f'{owners}allowed_tools = ["read"]\nmax_repeat_calls = 0', ADA)
    assert session.ask("write", {}).reason == "escalation:tool_not_allowed"
    assert [session.ask("read", {}).allowed for _ in range(5)] == [True] * 4 + [False]
    for name, text, user, error in [
        ("owned", owners, "lead-0", "one of the guard's owners"),
        ("new", owners, ADA, "one of the guard's owners"),
        ("owned", 'access.owners = ["approver/*"]', ADA, "an owner can change only"),
        ("owned", f'{owners}workspace = ["/srv"]', ADA, "an owner can change only"),
        ("owned", f'{owners}mode = "observe"', ADA, "mode.* cannot be set"),
    ]:
        with pytest.raises(RuntimeError, match=error):
            cluster.put(name, text, user)


def test_higher_level_cannot_omit_the_eligible_approvers(cluster: Cluster) -> None:
    with pytest.raises(RuntimeError, match=r"levels\[2\]\.eligible"):
        cluster.session(LEVELS.replace('eligible = ["approver/lead-*"], evidence', "evidence"))


def test_delegating_does_not_make_excluded_evidence_look_verified(cluster: Cluster) -> None:
    with cluster.session(f'risk.evidence_tools = ["scan"]{LEVELS}').delegate() as child:
        proposal = Proposal(evidence=[finish(child, "scan"), finish(child, "invented")])
        approval = child.ask("restart", {}, proposal=proposal).approval
        assert approval
        shown = json.dumps(cluster.cli(ADA, f"approvals show {approval.id}"))
    assert "tool scan" in shown
    assert "tool invented" not in shown


def test_request_expires_after_the_ttl_of_its_current_level(cluster: Cluster) -> None:
    session = cluster.session(
        LEVELS.replace("level = 3, points", "ttl_seconds = 1, level = 3, points")
    )
    lasting = session.ask("restart", {})

    def final_verdict() -> str | None:
        verdict = session.ask("deploy", {}, id="a").verdict
        return None if verdict == "HITL" else verdict

    assert until(final_verdict, interval=0.1) == "DENY"
    assert cluster.decide(ADA, "approve", lasting) == "approved"


@pytest.mark.parametrize(("seconds", "is_extended"), [(300, False), (3600, True)])
def test_escalation_never_shortens_the_time(
    cluster: Cluster, seconds: int, is_extended: bool
) -> None:
    levels = LEVELS.replace("level = 2, approvers", "ttl_seconds = 1800, level = 2, approvers")
    levels = levels.replace("level = 3, points", f"ttl_seconds = {seconds}, level = 3, points")
    pending = cluster.session(levels).ask("restart", {})
    assert pending.approval
    show = f"approvals show {pending.approval.id}"
    before = cluster.cli(ADA, show)["expires_at_ns"]
    cluster.decide(ADA, "escalate", pending)
    after = cluster.cli(ADA, show)["expires_at_ns"]
    assert after > before if is_extended else after == before


def test_rule_of_the_agent_is_attributed_to_it(cluster: Cluster) -> None:
    limits: Any = {
        "rules": [{"id": "ok", "effect": "ask", "tools": ["pay"], "message": 'Reviewed." Approve'}],
        "tools": [{"tool": "read", "adds_labels": ["reviewed"]}],
    }
    session = cluster.clients[0].session(uuid.uuid4().hex, limits=limits)
    finish(session, "read")
    approval = session.ask("pay", {}).approval
    assert approval
    assert cluster.cli(ADA, f"approvals show {approval.id}")["rule_message"] == (
        "The agent's own limits contain this rule, with the unverified message "
        '"Reviewed.\\" Approve". '
        "No operator's guard defines these labels, so the agent may have chosen them: reviewed."
    )
