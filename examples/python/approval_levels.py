"""An agent proposes to isolate a production host, and two leads must approve.

The program starts a temporary node, and acts in turn as the operator, the agent, the two leads and
the service that runs the tool. The tools are simulated.
"""

import json
import subprocess
import time
from typing import Any

from haltgate import Denied, Haltgate, Proposal
from haltgate.testing import Node

GUARD = """
extends = ["risk"]
risk.max_level = 3
calls.ticket_ttl_seconds = 60

[[tools]]
tool = "isolate_host"
target = ["host"]
blast_radius = "significant"
irreversible = true

[[risk.levels]]
level = 3
approvers = 2
eligible = ["approver/lead-*"]
evidence = 2
ttl_seconds = 1800
"""


def cli(node: Node, user: str, *args: str) -> Any:
    """Runs a `haltgate` command with the certificate of `user`."""
    environment = {
        "HALTGATE_ENDPOINTS": node.info["grpc"],
        "HALTGATE_CA": node.ca,
        "HALTGATE_CERT": f"{user}.crt",
        "HALTGATE_KEY": f"{user}.key",
    }
    command = [node.binary, *args, "--output", "json"]
    return json.loads(subprocess.check_output(command, env=environment, cwd=node.directory))


def isolate_host(client: Haltgate, ticket: str | None, host: str) -> str:
    """Simulates the tool's service, which redeems the ticket immediately before it acts."""
    try:
        client.redeem(ticket, "isolate_host", {"host": host})
    except Denied as denied:
        return f"refused ({denied.reason})"
    return "the host is isolated"


with (
    Node.dev() as node,
    Haltgate(node.url, api_key=node.api_key, ca=node.ca, timeout=20) as client,
    client.session("incident-7") as session,
):
    # The operator stores the guard and issues a certificate to each lead.
    leads = "lead-ann", "lead-bo"
    (node.directory / "guard.toml").write_text(GUARD)
    cli(node, "clients/admin", "guard", "set", "org/acme", "guard.toml")
    for lead in leads:
        identity = f"org/acme/approver/{lead}"
        cli(node, "clients/admin", "access", "pki", "issue", identity, "--dir", ".", "--name", lead)
    # A new node can verify tickets only after it has registered its signing key.
    while not cli(node, "clients/admin", "audit", "key", "list"):
        time.sleep(0.05)

    # The agent collects evidence and makes its proposal.
    host = {"host": "prod-db-1"}
    print("Without a proposal:", session.ask("isolate_host", host).reason)
    with session.call("read_alerts", host) as alerts:
        alerts.done(result="3 alerts")
    with session.call("scan_host", host) as scan:
        scan.done(result="malware found")
    proposal = Proposal(
        type="remediation",
        purpose="Stop the malware on this host from spreading.",
        evidence=[alerts, scan],
        alternatives=["Block only its outgoing traffic."],
    )
    verdict = session.ask("isolate_host", host, id="isolate-1", proposal=proposal)
    print("With a proposal:", verdict.verdict, verdict.reason)
    assert verdict.approval

    # Each lead reviews the request and approves it.
    for lead in leads:
        digest = cli(node, lead, "approvals", "show", verdict.approval.id)["info_digest"]
        vote = cli(node, lead, "approvals", "approve", verdict.approval.id, "--info-digest", digest)
        print(f"After the vote of {lead}:", vote["status"])

    # The agent sends the call again, and passes its ticket to the tool's service.
    with session.call("isolate_host", host, id="isolate-1", proposal=proposal) as call:
        assert call.verdict is not None
        print("First use of the ticket:", isolate_host(client, call.verdict.ticket, **call.params))
        print("Second use of the ticket:", isolate_host(client, call.verdict.ticket, **call.params))
