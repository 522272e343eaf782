"""Tests what a signed-in user can see and do, and how that access ends."""

from __future__ import annotations

import base64
import html
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPResponse, HTTPSConnection
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, HTTPSHandler, ProxyHandler, build_opener

import pytest
from support.issuer import IssuerCluster, MockIssuer
from support.paths import BINARY
from support.polling import until

from e2e.sign_in.user import User, needs_confirmation

NODES = range(3)


class Browser:
    """A console session that a user has opened by signing in."""

    def __init__(self, user: User) -> None:
        self.cluster = user.cluster
        self.opener = build_opener(
            ProxyHandler({}), HTTPSHandler(context=self.cluster.tls), HTTPCookieProcessor()
        )
        self.cluster.issuer.current_user = user.name
        assert self.open("/oidc?issuer=company") == 200, self.page
        secret = re.findall(r"/enter\?link=(\w+)", self.page)[0]
        assert self.open(f"/enter?link={secret}") == 200, self.page

    def open(self, path: str, node: int = 0, form: bytes | None = None) -> int:
        try:
            response = self.opener.open(f"https://{self.cluster.https[node]}/console{path}", form)
        except HTTPError as error:
            response = error
        with response:
            self.page = html.unescape(response.read().decode())
            return int(response.status)

    def submit(self, path: str, **fields: str) -> int:
        hidden = dict(re.findall(r'name="(form|request_id)" value="(\w+)"', self.page))
        return self.open(path, form=urlencode(hidden | fields).encode())


@pytest.fixture(scope="module")
def cluster() -> Iterator[IssuerCluster]:
    with MockIssuer() as issuer, IssuerCluster(issuer, nodes=3) as cluster:
        cluster.set_issuer("company", issuer.login_settings())
        cluster.cli("budget", "set", "org/acme/budget/daily", "0.10/day", "--each=user")
        yield cluster


@pytest.fixture
def own_node() -> Iterator[IssuerCluster]:
    with MockIssuer() as issuer, IssuerCluster(issuer) as node:
        yield node


def reason(cluster: IssuerCluster, key: str, **fields: Any) -> str:
    response = cluster.call(key, **fields)
    assert response.status == 200, response.body
    return "" if response.body["verdict"] == "ALLOW" else str(response.body["reason"])


def open_stream(stack: ExitStack, cluster: IssuerCluster, key: str, node: int) -> HTTPResponse:
    session = cluster.request("/v1/sessions", {"session_key": "run"}, key, node).body["session"]
    connection = HTTPSConnection(cluster.https[node], context=cluster.tls, timeout=60)
    stack.enter_context(closing(connection))
    headers = {"authorization": f"Bearer {key}"}
    connection.request("GET", f"/v1/sessions/{session}/events", headers=headers)
    stream = connection.getresponse()
    assert any(line == b"event: ready\n" for line in stream)
    return stream


def wait_for_end(stream: HTTPResponse) -> None:
    # Keep-alive comments prevent the socket from timing out.
    until(lambda: not stream.readline(), description="the stream ends", interval=0.0001)


def test_member_sees_only_own_activity_and_the_budget_that_stopped_it(
    cluster: IssuerCluster,
) -> None:
    ada, bob = User(cluster), User(cluster)
    for user in [ada, bob]:
        key, call = user.new_key(), {"session_key": f"run-{user.name}", "tool": f"tool_{user.name}"}
        allowed = cluster.call(key, 0, estimate="0.08", **call).body
        path = f"/v1/sessions/{allowed['session']}/calls/{allowed['request_id']}/outcome"
        reported = cluster.request(path, {"cost": "0.08", "ok": True}, key)
        assert reported.status == 200, reported.body
        for _ in range(2):
            assert reason(cluster, key, estimate="0.05", **call) == "budget_overrun"
    until(lambda: bob.call("account/get")["denials"])

    account = ada.call("account/get")
    assert [run["name"] for run in account["runs"]] == [f"run-{ada.name}"]
    assert [denial["balance"]["value"] for denial in account["denials"]] == [ada.name]
    assert (int(account["today"]["calls"]), len(ada.list_keys())) == (3, 1)
    assert int(account["last_30_days"]["cost_nanos"]) == 80_000_000
    assert bob.name not in str(account)

    browser = Browser(ada)
    foreign = bob.call("account/get")["runs"][0]["session_id"]
    for path in ["", "/", "/budgets", f"/sessions/{foreign}", "/approvals/any", "/audit/export"]:
        assert browser.open(path) == 200
        assert "The budget “daily” is exhausted." in browser.page
        assert "$0.05" in browser.page and "2 times" in browser.page
        assert bob.name not in browser.page
    assert browser.submit("/stop", scope=bob.scope, reason="test", act="engage") == 403


def test_member_can_call_no_other_rpc(cluster: IssuerCluster) -> None:
    ada, paths = User(cluster), cluster.request("/v1/openapi.json").body["paths"]
    names = [path.removeprefix("/v1/admin/") for path in paths if path.startswith("/v1/admin/")]
    assert {name for name in names if ada.send(name, typo=1).status != 403} == {
        "account/get",
        *(
            f"credentials/{name}"
            for name in ["issue", "list", "revoke", "sign-out", "open-console"]
        ),
    }


def test_logins_and_keys_are_not_interchangeable(cluster: IssuerCluster) -> None:
    ada = User(cluster, "admins")
    login, key = ada.token, ada.new_key()
    assert cluster.call(login).status == 403
    assert cluster.call(login.replace("hg_login_", "hg_")).status == 401
    assert cluster.request("/v1/admin/account/get", {}, key).status == 403
    for token in [key.replace("hg_", "hg_login_", 1), login.replace("hg_login_", "hg_")]:
        assert cluster.request("/v1/admin/account/get", {}, token).status == 401
    service: dict[str, Any] = {"identity": "org/acme/admin/bot", "ttl_seconds": 3600}
    assert needs_confirmation(ada.send("credentials/issue", 0, **service))
    ada.call("credentials/sign-out")
    assert ada.send("account/get").status == 401
    assert reason(cluster, key) == ""


def test_member_manages_only_own_keys_in_the_console(cluster: IssuerCluster) -> None:
    browser = Browser(User(cluster))
    assert browser.open("/keys") == 200
    assert browser.submit("/keys", label="notebook", days="1") == 200
    key, key_id = re.findall(r"(hg_(\w{22})_\w{43})", browser.page)[0]
    assert User(cluster).send("credentials/revoke", key_id=key_id).status == 404
    assert reason(cluster, key) == ""
    assert browser.submit("/keys", key=key_id) == 200
    assert cluster.call(key).status == 401
    assert browser.submit("/sign-out") == 200
    assert browser.open("") == 401


@pytest.mark.parametrize("role", ["member", "operator"])
def test_revocation_ends_logins_keys_and_streams_on_all_nodes(
    cluster: IssuerCluster, role: str
) -> None:
    ada, other_key = User(cluster, "operators"), User(cluster).new_key()
    key, browser = ada.new_key(), Browser(ada)

    def statuses() -> set[int]:
        return {
            status
            for node in NODES
            for status in [
                ada.send("halts/list", node).status,
                cluster.call(key, node).status,
                browser.open("/account", node),
            ]
        }

    assert statuses() == {200}
    with ExitStack() as stack:
        # With this many streams, the periodic check of each one is several seconds apart.
        streams = [open_stream(stack, cluster, key, node) for node in NODES for _ in range(70)]
        started = time.monotonic()
        cluster.cli("access", "identity", "revoke", f"org/acme/{role}/{ada.name}", "--reason=left")
        returned = time.monotonic() - started
        for stream in streams:
            wait_for_end(stream)
        ended = time.monotonic() - started
        assert statuses() == {401}
        print(f"the CLI returned after {returned:.2f} s, and all streams ended after {ended:.2f} s")
    assert cluster.try_sign_in(ada.name).status == 403
    assert reason(cluster, other_key) == ""


def test_user_whom_the_issuer_removed_loses_access(own_node: IssuerCluster) -> None:
    own_node.set_issuer("company", own_node.issuer.login_settings(sign_in_interval="8s"))
    ada = User(own_node, "operators")
    key, browser = ada.new_key(), Browser(ada)
    with ExitStack() as stack:
        stream = open_stream(stack, own_node, key, 0)
        own_node.issuer.remove_user(ada.name)
        until(lambda: ada.send("halts/list").status == 401)
        wait_for_end(stream)
    assert ada.send("halts/list").status == 401
    until(lambda: browser.open("") == 401, timeout=8)
    refused = own_node.call(key)
    assert refused.status == 401 and "haltgate login" in str(refused.body)

    User(own_node, name=ada.name)
    assert reason(own_node, key) == ""


def test_sign_in_applies_new_groups_and_team_to_existing_credentials(
    cluster: IssuerCluster,
) -> None:
    ada = User(cluster, "operators")
    key, browser = ada.new_key(), Browser(ada)
    with ExitStack() as stack:
        stream = open_stream(stack, cluster, key, 1)
        cluster.issuer.add_user(ada.name, team="moved")
        cluster.sign_in(ada.name)
        wait_for_end(stream)
    assert ada.send("halts/list").status == 403
    assert browser.submit("/stop", scope=ada.scope, reason="test", act="engage") == 403
    ada.sign_in()
    assert ada.send("halts/list").status == 403
    assert [key["team"] for key in ada.list_keys()] == ["moved"]


def test_one_login_has_several_roles(cluster: IssuerCluster) -> None:
    ada, bob = User(cluster, "operators", "approvers", "auditors"), User(cluster, "operators")
    cluster.put_guard('approvals.hitl_mode = "always"', f"org/acme/team/{bob.name}")
    call = cluster.call(bob.new_key(), params={"pin": "swordfish"}, secret_params=["/pin"])
    request = {"approval_id": call.body["approval"]["id"]}

    assert bob.send("approvals/get", show_secrets=True, **request).status == 403
    approval = ada.call("approvals/get", show_secrets=True, **request)["approval"]
    assert b"swordfish" in base64.b64decode(approval["params_json"])
    ada.call(
        "approvals/decide",
        decision="APPROVAL_DECISION_APPROVE",
        info_digest=approval["info_digest"],
        **request,
    )
    decided = ada.call("approvals/get", **request)["approval"]
    assert decided["decided_by"] == f"org/acme/approver/{ada.name}"
    assert [user.call("audit/search")["sessions_only"] for user in [ada, bob]] == [False, True]
    ada.engage()
    assert ada.release(ada.scope).status == 403


def test_person_counts_once_in_a_two_person_rule(cluster: IssuerCluster) -> None:
    ada = User(cluster, "operators")
    key = ada.new_key()
    ada.engage(two_person=True)
    assert User(cluster, "admins", name="root").release(ada.scope).body["needs_second_approver"]
    # Neither a new login with another role nor the certificate cluster/admin/root is a second person.
    User(cluster, "admins", "platform", name="root").release(ada.scope)
    with pytest.raises(subprocess.CalledProcessError) as refused:
        cluster.cli("kill", "release", ada.scope, "--reason=test")
    assert refused.value.returncode == 3
    assert "halt" in str(cluster.call(key).body).lower()
    assert not User(cluster, "admins").release(ada.scope).body["needs_second_approver"]
    assert reason(cluster, key) == ""


@pytest.mark.parametrize("stop", ["budget_overrun", "circuit_open", "run_halted"])
def test_signing_in_again_lifts_no_stop(cluster: IssuerCluster, stop: str) -> None:
    ada = User(cluster, "operators")
    key = ada.new_key()
    assert reason(cluster, key, estimate="0.10" if stop == "budget_overrun" else "0.01") == ""
    if stop == "circuit_open":
        until(lambda: reason(cluster, key, params={}) == stop)
    elif stop == "run_halted":
        ada.engage()

    ada.call("credentials/revoke", key_id=key.split("_")[1])
    ada.call("credentials/sign-out")
    cluster.issuer.add_user(ada.name, preferred_username=f"new-{ada.name}", team=ada.name)
    assert "already has the name" in cluster.try_sign_in(ada.name).body["detail"]
    cluster.issuer.add_user(ada.name, team=ada.name)
    ada.sign_in()
    assert reason(cluster, ada.new_key(), estimate="0.01").startswith(stop)


def test_concurrent_requests_to_several_nodes_refresh_once(cluster: IssuerCluster) -> None:
    ada = User(cluster)
    cluster.make_refresh_due()
    before = cluster.issuer.requests["/token"]
    with ThreadPoolExecutor(9) as pool:
        statuses = set(pool.map(lambda node: ada.send("account/get", node).status, [*NODES] * 3))
    assert (statuses, cluster.issuer.requests["/token"]) == ({200}, before + 1)


def test_trip_stops_only_its_user_until_that_user_is_resumed(own_node: IssuerCluster) -> None:
    own_node.set_issuer("company", own_node.issuer.login_settings())
    own_node.put_guard('breakers.latch_scope = "agent"')
    ada = User(own_node)
    key, other_key = ada.new_key(), User(own_node).new_key()
    until(lambda: reason(own_node, key, params={}) == "circuit_open")
    assert reason(own_node, key, session_key="second") == "circuit_open"
    assert reason(own_node, other_key, session_key="third") == ""
    own_node.cli("resume", ada.scope, "--reason=test")
    assert reason(own_node, key, session_key="fourth") == ""


def test_revoked_user_loses_certificates_but_leaves_service_keys(cluster: IssuerCluster) -> None:
    ada, clients = User(cluster, "operators"), cluster.directory / "clients"
    issue = [BINARY, "access", "pki", "issue", f"org/acme/approver/{ada.name}"]
    subprocess.check_output([*issue, f"--dir={cluster.directory}", f"--name={ada.name}"])
    for file in cluster.directory.glob(f"{ada.name}.*"):
        file.rename(clients / file.name)
    cluster.cli("approvals", "list", user=ada.name)
    identity = "org/acme/operator/pager"
    pager = ada.call("credentials/issue", identity=identity, halts_only=True, ttl_seconds=3600)

    revocation = subprocess.run(
        [BINARY, "access", "identity", "revoke", f"org/acme/member/{ada.name}", "--reason=left"],
        env=cluster.local.credentials("admin"),
        capture_output=True,
        text=True,
        check=True,
    )
    assert f"does not stop the key {pager['key_id']}" in revocation.stderr
    refused = subprocess.run(
        [BINARY, "approvals", "list", "--timeout=3s"],
        env=cluster.local.credentials(ada.name),
        capture_output=True,
        text=True,
        check=False,
    )

    assert refused.returncode != 0, refused.stdout
    halt = {"scope": ada.scope, "reason": "test"}
    assert cluster.request("/v1/admin/halts/engage", halt, pager["key"]).status == 200
    assert cluster.request("/v1/admin/budgets/list", {}, pager["key"]).status == 403
