"""Tests the management of issuers with `haltgate access issuer`, `apply` and the admin API."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DisposableNode
from support.issuer import IssuerCluster, MockIssuer, add_second_admin
from support.paths import ROOT

from e2e.cli.test_cli_conveniences import User

REFERENCE = (ROOT / "docs/reference/issuers.md").read_text()
WORKLOAD, LOGIN = re.findall(r"```toml\n(.*?)```", REFERENCE, re.DOTALL)
ISSUER, SECOND, TENANT = ("access", "issuer"), "--context=second", "--context=operator"
BUDGET = "[organizations.acme]\nbudgets.total.amount = 77\n"


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    with DisposableNode.dev() as node:
        user = User(node, tmp_path)
        add_second_admin(user.clients.parent)
        user.add_context("second", "admin2", node.info["grpc"])
        yield user


def file(user: User, text: str) -> str:
    path = user.home / "input.toml"
    path.write_text(text)
    return str(path)


def statuses(user: User) -> dict[str, str]:
    return {row["name"]: row["status"] for row in user.json(*ISSUER, "list")}


def test_issuer_is_set_shown_and_deleted(user: User) -> None:
    assert user.json(*ISSUER, "set", "pods", file(user, WORKLOAD))["changed"]
    shown = file(user, user.run(*ISSUER, "show", "pods").stdout)
    assert not user.json(*ISSUER, "set", "pods", shown)["changed"]
    assert "pods" in user.run(*ISSUER, "set", "duplicate", shown, status=1).stderr
    for command in ["set", "own", shown], ["list"], ["delete", "pods"]:
        assert "cluster-wide" in user.run(TENANT, *ISSUER, *command, status=1).stderr
    assert statuses(user) == {"pods": "active"}

    user.run(*ISSUER, "delete", "pods")
    for action in "show", "delete":
        assert "issuer list" in user.run(*ISSUER, action, "pods", status=1).stderr


def test_roles_need_the_same_settings_from_two_admins(user: User) -> None:
    command = [*ISSUER, "set", "company"]
    user.run(SECOND, *command, file(user, LOGIN.replace("sre", "everyone")), status=3)
    for _ in range(2):
        user.run(*command, file(user, LOGIN), status=3)
    assert statuses(user) == {"company": "pending"}
    assert "--pending" in user.run(*ISSUER, "show", "company", status=1).stderr

    pending = user.run(SECOND, *ISSUER, "show", "company", "--pending").stdout
    user.run(SECOND, *command, file(user, pending))
    assert statuses(user) == {"company": "active"}

    user.run(*command, file(user, re.sub(".*cluster/admin.*", "", LOGIN)))
    user.run(*command, file(user, LOGIN), status=3)
    assert statuses(user) == {"company": "change pending"}
    assert len(user.json(*ISSUER, "show", "company")["roles"]) == 1


def test_invalid_settings_name_the_key(user: User) -> None:
    for text, expected in [
        (WORKLOAD + "client_id = 'a'", "audience: set either"),
        (WORKLOAD + "scopes = 'openid'", "scopes: applies only to people"),
        (WORKLOAD + "keys_url = 'file:///etc/passwd'", "keys_url: must"),
        (WORKLOAD.replace("require", "# require"), "allow_everyone"),
        (WORKLOAD.replace("agents-*", "*"), "allow_everyone"),
        (WORKLOAD.replace("team", "teem"), "unknown field `teem`"),
        (WORKLOAD.replace("name}", "name"), "agent: must"),
        (LOGIN.replace("user =", "# user ="), "user: is required"),
        (LOGIN.replace("operator", "root"), "roles: must"),
        (LOGIN.replace("sre", "sre\\u202e"), "roles: must not contain"),
        (LOGIN.replace("https://llm", "http://llm"), "proxy_url: must use https"),
        (LOGIN + "sign_in_interval = 'soon'", "sign_in_interval: must"),
    ]:
        assert expected in user.run(*ISSUER, "set", "a", file(user, text), status=2).stderr
        declared = file(user, f"[issuers.a]\n{text}")
        error = user.run("apply", "--check", "-f", declared, status=2).stderr
        assert expected in error
        assert "issuers.a." in error
    assert not statuses(user)


def test_apply_sets_limits_before_it_proposes_a_new_issuer(user: User) -> None:
    text = f"{BUDGET}[issuers.company]\n{LOGIN}[issuers.pods]\n{WORKLOAD}"
    apply = ["apply", "-f", file(user, text)]
    assert "issuers: your role" in user.run(TENANT, *apply, status=2).stderr
    assert "cluster/admin" in user.run(*apply, "--dry-run").stdout
    assert not statuses(user)

    assert "second admin" in user.run(*apply, status=3).stderr
    assert [change["name"] for change in user.json(SECOND, *apply)["changes"]] == ["company"]
    assert not user.json(*apply)["changes"]
    for output in "table", "json":
        exported = user.run("apply", "--export", f"--output={output}").stdout
        assert "{email}" in exported
        assert not user.json("apply", "--prune", "-f", file(user, exported))["changes"]
    assert "issuers" not in user.run(TENANT, "apply", "--export").stdout


def test_apply_raises_no_budget_while_the_removal_of_users_is_pending(user: User) -> None:
    wide = file(user, LOGIN.replace('"engineering"', '"engineering", "guests"'))
    user.run(*ISSUER, "set", "company", wide, status=3)
    user.run(SECOND, *ISSUER, "set", "company", wide)
    apply = ["apply", "-f", file(user, f"{BUDGET}[issuers.company]\n{LOGIN}")]
    user.run(*apply, status=3)
    changes = user.json(SECOND, *apply)["changes"]
    assert [change["kind"] for change in changes] == ["issuer", "budget"]


def test_prune_needs_an_issuers_table_and_keeps_the_issuer_of_the_chart(user: User) -> None:
    for name in "pods", "helm-chart":
        user.run(*ISSUER, "set", name, file(user, WORKLOAD.replace("cluster-1", name)))
    user.run("apply", "--prune", "-f", file(user, BUDGET))
    user.run("apply", "-f", file(user, BUDGET + "[issuers]"))
    assert list(statuses(user)) == ["helm-chart", "pods"]
    user.run("apply", "--prune", "-f", file(user, BUDGET + "[issuers]"))
    assert list(statuses(user)) == ["helm-chart"]


def test_service_key_sets_an_issuer_only_with_all_rights_of_an_admin() -> None:
    with MockIssuer() as issuer, IssuerCluster(issuer) as cluster:
        settings = {
            "url": issuer.url,
            "audience": "haltgate",
            "require": {"kubernetes.io.namespace": {"values": ["payments"]}},
            "organization": "acme",
            "agent": "pod",
        }

        def send(action: str, key: Any, **body: Any) -> int:
            path = f"/v1/admin/issuers/{action}"
            return cluster.request(path, {"name": "pods", **body}, key["key"]).status

        issue = ["access", "api-key", "issue"]
        pod = issuer.pod_token("payments")
        for options in ["cluster/operator/a"], ["cluster/admin/b", "--halts-only"]:
            limited = cluster.cli(*issue, *options)
            assert (send("set", limited, issuer=settings), cluster.call(pod).status) == (403, 401)
        full = cluster.cli(*issue, "cluster/admin/c")
        assert (send("set", full, issuer=settings), cluster.call(pod).status) == (200, 200)
        assert (send("delete", full), cluster.call(pod).status) == (200, 401)
