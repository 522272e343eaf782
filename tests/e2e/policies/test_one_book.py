"""Tests corrections, trust in cost reports and budget warnings through the CLI and a real node."""

import csv
import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from support.cluster import DevNode
from support.issuer import IssuerCluster, MockIssuer
from support.polling import until


@pytest.fixture
def node() -> Iterator[DevNode]:
    with DevNode() as node:
        node.set_budget("org/acme", "100000")
        yield node


def shell(node: DevNode, command: str, user: str = "admin") -> subprocess.CompletedProcess[str]:
    """Runs `haltgate COMMAND` with text output."""
    variables = {
        "HALTGATE_ENDPOINTS": node.endpoints,
        "HALTGATE_CA": str(node.ca),
        "HALTGATE_CERT": f"{node.directory}/clients/{user}.crt",
        "HALTGATE_KEY": f"{node.directory}/clients/{user}.key",
    }
    arguments = [node.binary, *shlex.split(command), "--timeout=60s"]
    return subprocess.run(arguments, env=variables, capture_output=True, text=True, check=False)


def pay(node: DevNode, cost: str, estimate: str = "", **fields: Any) -> Any:
    """Returns the verdict for a tool call, and reports its cost if it is allowed."""
    id = uuid4().hex
    call = {"session_key": id, "tool": "pay", "params": {}, "estimate": estimate or cost}
    verdict = node.request("/v1/calls", call | fields, idempotency_key=id).body
    if verdict["verdict"] == "ALLOW":
        outcome = {"session_key": id, "call": id, "ok": True, "cost": cost}
        assert node.request("/v1/calls/outcome", outcome).status == 200
    return verdict


def usage(node: DevNode, options: str = "") -> list[dict[str, str]]:
    return list(csv.DictReader(shell(node, f"usage --csv {options}").stdout.splitlines()))


def test_alert_has_the_command_that_corrects_a_high_report(tmp_path: Path) -> None:
    message = tmp_path / "message"
    channel = f'[[channel]]\nname = "file"\nbudget_alert = true\nto.command = ["tee", "{message}"]'
    with DevNode(channel) as node:
        node.set_budget("org/acme", "100000")
        node.cli("budget", "set", "customers", "9000", "--org=acme", "--each=tag:customer")
        pay(node, "5000", estimate="1", tags={"customer": "42"})
        assert node.balance()[0] == 5000
        until(lambda: message.exists() and message.read_text().strip().endswith("}"))
        [report] = json.loads(message.read_text())["data"]["reports"]
        result = shell(node, report["command"].removeprefix("haltgate "))
        assert result.returncode == 0, result.stderr
        assert node.balance()[0] == 1
        [row] = usage(node, "--by tag:customer")
        assert (row["tag:customer"], row["cost"], row["corrections"]) == ("42", "1.00", "-4999.00")


def test_refused_correction_changes_nothing(node: DevNode) -> None:
    sequence = pay(node, "3")["audit_sequence"]
    for options in [f"-4 --call {sequence}", "-1 --call 1", "1 --org acme --where colour=red"]:
        assert shell(node, f"budget correct {options} --reason test").returncode != 0, options
    assert node.balance()[0] == 3
    assert [row["cost"] for row in usage(node)] == ["3.00"]


def test_file_warns_about_overrides_and_can_keep_them(node: DevNode, tmp_path: Path) -> None:
    def apply(settings: str) -> str:
        (tmp_path / "a.toml").write_text(f"organizations.acme.budgets.total = {{ {settings} }}")
        result = shell(node, f"apply -f {tmp_path}/a.toml")
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    node.cli("budget", "override", "total", "900", "--org=acme")
    assert re.search("warning: .*override", apply("amount = 0"))
    apply('amount = 0, overrides = { "" = 600 }')
    assert [pay(node, "500")["verdict"] for _ in range(2)] == ["ALLOW", "DENY"]
    node.cli("budget", "override", "total", "700", "--org=acme", "--for=1h")
    assert "600" in shell(node, "apply --export").stdout
    assert "no changes" in apply('amount = 0, overrides = { "" = 600 }')
    # The file does not manage the temporary override, so that applies until it ends.
    apply("amount = 0, overrides = {}")
    assert pay(node, "150")["verdict"] == "ALLOW"
    assert "no changes" in apply("amount = 0, overrides = {}")
    node.cli("budget", "override", "total", "--remove", "--org=acme")
    assert pay(node, "1")["verdict"] == "DENY"


def test_shared_budget_of_a_guard_is_listed_and_can_be_overridden(node: DevNode) -> None:
    node.put_guard('budget_usd = 1\nbudget_scope = "per_agent"')
    assert [pay(node, "0.75")["verdict"] for _ in range(2)] == ["ALLOW", "DENY"]
    [listed] = [row for row in node.cli("budget", "list") if "/agent/" in row["name"]]
    assert listed["spent"] == "0.75"
    node.cli("budget", "override", listed["name"], "2")
    assert pay(node, "0.75")["verdict"] == "ALLOW"


def test_deleting_a_budget_says_what_it_forgets(node: DevNode) -> None:
    node.cli("budget", "set", "daily", "10", "--org=acme")
    pay(node, "3")
    call = {"session_key": "open", "tool": "pay", "params": {}, "estimate": "2"}
    node.request("/v1/calls", call, idempotency_key="open")
    warning = shell(node, "budget delete daily --org acme").stderr
    assert "3.00" in warning and "2.00" in warning and "unfunded" not in warning, warning
    node.cli("budget", "set", "customers", "5", "--org=acme", "--each=tag:customer")
    assert "unfunded" in shell(node, "budget delete total --org acme").stderr
    assert "tag:customer" in shell(node, "budget delete customers --org acme").stderr


def test_replacing_a_budget_says_what_it_forgets(node: DevNode, tmp_path: Path) -> None:
    pay(node, "3")
    (tmp_path / "a.toml").write_text('organizations.acme.budgets.daily.amount = "10/day"')
    refused = shell(node, "budget set total 10/day --org acme")
    assert refused.returncode == 1 and "period" in refused.stderr
    replaced = shell(node, f"apply -f {tmp_path}/a.toml --prune")
    assert re.search("warning: .*total had spent .?3.00", replaced.stderr), replaced.stderr


def test_tenant_cannot_block_a_refund_with_its_own_budgets(node: DevNode) -> None:
    sequence = pay(node, "3", tags={"a": "1", "b": "1", "c": "1"})["audit_sequence"]
    for number in range(64):
        options = ["--org=acme", "--owner=organization", f"--where=tag:{'abc'[number % 3]}=1"]
        node.cli("budget", "set", f"b{number}", "9", *options)
    node.cli("budget", "correct", "-2", f"--call={sequence}", "--reason=test")
    assert node.balance()[0] == 1


@pytest.mark.parametrize("is_trusted", [False, True])
def test_reports_of_a_personal_key_need_the_trust_of_its_issuer(is_trusted: bool) -> None:
    with MockIssuer() as issuer, IssuerCluster(issuer) as cluster:
        cluster.set_issuer("company", issuer.login_settings(trust_reports=is_trusted or None))
        issuer.add_user("ada", groups=[], team="data")
        key = cluster.personal_key(cluster.sign_in("ada")["token"])
        call = cluster.call(key, estimate="0.05").body["request_id"]
        outcome = {"session_key": "run", "call": call, "ok": True, "cost": "100"}
        assert cluster.request("/v1/calls/outcome", outcome, key).status == 200
        assert cluster.balance()[0] == Decimal("100" if is_trusted else "0.05")
        model_call = {
            "session_key": "run",
            "model": "gpt-4o",
            "model_call": {"max_output_tokens": 9},
        }
        response = cluster.request("/v1/calls", model_call, key)
        assert (response.status == 200) == is_trusted, response.body
        assert is_trusted or "proxy" in str(response.body)
