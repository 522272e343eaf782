"""Tests that budgets, halts and revocations follow a user's name on every path."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from uuid import uuid4

import pytest
from support.issuer import IssuerCluster, MockIssuer

pytestmark = pytest.mark.suite("guarantees")

Call = Callable[[], str]


@pytest.fixture(scope="module")
def cluster() -> Iterator[IssuerCluster]:
    with MockIssuer() as issuer, IssuerCluster(issuer) as started:
        mapping = {
            "user": "{email}",
            "team": "{groups=team-*}",
            "tags": {"cost_center": "{groups=cc-*}"},
            "require": {"email": ["*@acme.example"]},
        }
        started.set_issuer("company", issuer.login_settings(**mapping))
        started.set_issuer("jobs", issuer.workload_settings(agent="job", **mapping))
        started.cli("budget", "set", "people", "0.40", "--each=user", "--org=acme")
        yield started


@pytest.fixture
def address() -> str:
    return f"Ada.{uuid4().hex}@Acme.example"


@pytest.fixture
def paths(cluster: IssuerCluster, address: str) -> list[Call]:
    """Returns a call of $0.10 with a personal key, an issued key, a JWT and through a gateway."""

    def issue(identity: str, option: str) -> str:
        return str(cluster.cli("access", "api-key", "issue", f"org/acme/{identity}", option)["key"])

    def path(key: str, **fields: str) -> Call:
        def call() -> str:
            body = cluster.call(key, 0, estimate="0.10", **fields).body
            return str(body.get("reason") or body["detail"])

        return call

    groups = ["team-data", f"cc-{address[4:12]}"]
    claims = {"email": address, "email_verified": True, "groups": groups}
    cluster.issuer.add_user(address, **claims)
    calls = [
        path(cluster.personal_key(cluster.sign_in(address)["token"])),
        path(issue("agent/script", f"--user={address}")),
        path(cluster.issuer.token(header=None, ttl=3600, **claims)),
        path(issue("sidecar/gateway", "--agents=chat"), user=address),
    ]
    assert [call() for call in calls] == ["within_thresholds"] * 4
    return calls


def test_user_has_one_balance(paths: list[Call]) -> None:
    assert [call() for call in paths] == ["budget_overrun"] * 4


@pytest.mark.usefixtures("paths")
def test_groups_give_the_team_and_the_cost_center(cluster: IssuerCluster, address: str) -> None:
    options = ["--by=team,tag:cost_center", f"--where=user={address}"]
    rows = cluster.cli("usage", "org/acme", *options)
    calls = {(row["team"], row["tag:cost_center"]): row["calls"] for row in rows}
    assert calls == {("data", address[4:12]): 2, ("", ""): 2}


def test_operator_from_a_group_halts_every_path(
    cluster: IssuerCluster, address: str, paths: list[Call]
) -> None:
    groups = ["operators", "team-sre", "cc-1"]
    cluster.issuer.add_user("olga", email="olga@acme.example", email_verified=True, groups=groups)
    halt = {"scope": f"org/acme/user/{address}", "mode": "HALT_MODE_HALT", "reason": "test"}
    response = cluster.request("/v1/admin/halts/engage", halt, cluster.sign_in("olga")["token"])
    assert response.status == 200, response.body
    assert [call() for call in paths] == ["run_halted:user"] * 4


def test_one_revocation_stops_every_path(
    cluster: IssuerCluster, address: str, paths: list[Call]
) -> None:
    cluster.cli("access", "identity", "revoke", f"org/acme/member/{address}", "--reason=test")
    for call in paths:
        assert "revoked" in call()


def test_revocation_voids_a_ticket_that_a_gateway_obtained(
    cluster: IssuerCluster, address: str
) -> None:
    cluster.put_guard("calls.ticket_ttl_seconds = 300", "org/acme/agent/tickets")
    key = cluster.cli("access", "api-key", "issue", "org/acme/sidecar/g", "--agents=tickets")["key"]
    ticket = cluster.call(key, user=address).body["ticket"]
    cluster.cli("access", "identity", "revoke", f"org/acme/member/{address}", "--reason=test")
    assert (
        cluster.request("/v1/tickets/redeem", {"ticket": ticket}, key).body["reason"]
        == "delegation:ticket_void"
    )


def test_key_in_the_name_of_its_issuer_ends_with_that_identity(cluster: IssuerCluster) -> None:
    issue = ["access", "api-key", "issue", "org/acme/agent/script"]
    own, service = (
        cluster.cli(*issue, *user, user="admin2")["key"] for user in (["--user=second"], [])
    )
    revocation = ["cluster/admin/second", "--reason=test"]
    cluster.cli("access", "identity", "revoke", *revocation)
    assert [cluster.call(key).status for key in (own, service)] == [401, 200]
