"""Tests how a node checks JWTs and OAuth grants, and how it treats their issuer."""

import json
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from time import monotonic, time
from typing import Any

import pytest
from support.cluster import LONG_DEADLINE
from support.issuer import AUDIENCE, CLIENT_ID, Browser, IssuerCluster, MockIssuer
from support.polling import until

ONLY_ADMINS: dict[str, Any] = {"require": {"groups": ["admins"]}, "allow_everyone": None}


@pytest.fixture
def issuer() -> Iterator[MockIssuer]:
    with MockIssuer() as issuer:
        issuer.add_user("ada")
        yield issuer


@pytest.fixture
def cluster(issuer: MockIssuer) -> Iterator[IssuerCluster]:
    settings = '[console]\ntrusted_proxies = ["127.0.0.1/32"]\n'
    with IssuerCluster(issuer, settings=settings) as cluster:
        cluster.set_issuer("pods", issuer.workload_settings())
        cluster.set_issuer("company", issuer.login_settings())
        yield cluster


def status(cluster: IssuerCluster, login: Any) -> int:
    """Uses a login, which the node first refreshes if that is due."""
    return cluster.request("/v1/admin/account/get", {}, login["token"]).status


def test_bad_token_gets_401_and_creates_nothing(issuer: MockIssuer, cluster: IssuerCluster) -> None:
    mint, good = issuer.pod_token, issuer.pod_token()
    forged = mint("search").rpartition(".")[0] + "." + good.rpartition(".")[2]
    cases = [
        (mint(iss=f"{issuer.url}/"), "issuer is not trusted"),
        (mint(aud="other"), "audience is wrong"),
        (mint(aud=None), "audience is wrong"),
        (mint(aud=[AUDIENCE, CLIENT_ID]), "ID token cannot be used"),
        (forged, "signature is invalid"),
        (good.rpartition(".")[0] + ".", "signature is invalid"),
        *[(mint(header={"alg": name}), "algorithm is not") for name in ["none", "HS256", "ES256"]],
        (mint(header={"kid": "other"}), "signing key is not among"),
        (mint(header={"crit": ["b64"]}), "malformed"),
        (mint(ttl=49 * 3600), "more than 48 hours"),
        (mint(ttl=-1), "has expired"),
        (mint(nbf=time() + 900), "not valid yet"),
        (mint(iat=time() + 900), "not valid yet"),
        (mint(exp=None), "malformed"),
        (mint(exp=1e300), "malformed"),
        (mint(sub=None), "malformed"),
        ("eyJ!.!.!", "malformed"),
        (mint("unlisted"), "which is not permitted"),
        (issuer.token(), "did not send the claim"),
    ]
    before = cluster.call(good).body["audit_sequence"]
    for token, reason in cases:
        response = cluster.call(token, session_key="new")
        assert response.status == 401 and reason in json.dumps(response.body), (reason, response)
    assert cluster.call(f"{good}.x", session_key="new").status == 401
    assert int(cluster.call(good).body["audit_sequence"]) == int(before) + 1
    until(lambda: all(reason in cluster.log.read_text() for _, reason in cases))
    parts = {part for token, _ in cases for part in token.split(".") if len(part) > 1}
    assert not [part for part in parts if part in cluster.log.read_text()]


def test_cached_token_expires_and_follows_its_issuer(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    def accepted_token() -> str:
        token = issuer.pod_token(ttl=2)
        return token if cluster.call(token).status == 200 else ""

    short = until(accepted_token)
    until(lambda: cluster.call(short).status == 401)
    tokens = [issuer.pod_token("payments"), issuer.pod_token("search")]
    assert [cluster.call(token).status for token in tokens] == [200, 200]
    narrower = issuer.workload_settings(require={"kubernetes.io.namespace": ["search"]})
    cluster.set_issuer("pods", narrower)
    assert [cluster.call(token).status for token in tokens] == [401, 200]
    cluster.cli("access", "identity", "revoke", "org/acme/agent/search.bot", "--reason=test")
    assert cluster.call(tokens[1]).status == 401


def test_proxy_can_finish_but_not_start_model_calls_with_an_expired_token(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    anonymous, expired = ssl.create_default_context(cafile=cluster.ca), issuer.pod_token(ttl=-120)
    files = cluster.directory / "clients"
    cluster.tls.load_cert_chain(files / "proxy.crt", files / "proxy.key")
    call = {"session_key": "run", "model": "gpt-4o", "model_call": {"input_tokens": 10}}
    assert cluster.request("/v1/calls", call, issuer.pod_token()).status == 200
    assert cluster.call(expired).status == 200
    assert cluster.call(issuer.pod_token(ttl=-3700)).status == 401
    assert cluster.request("/v1/calls", call, expired).status == 401
    cluster.tls = anonymous
    assert cluster.call(expired).status == 401


def test_worker_outlives_the_token_that_delegated(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    session = cluster.call(issuer.pod_token()).body["session"]

    def delegate() -> tuple[str, str] | None:
        token = issuer.pod_token(ttl=2)
        response = cluster.request(
            f"/v1/sessions/{session}/delegations", {"secret": "a" * 43}, token
        )
        assert response.status in (200, 401), response.body
        return (token, response.body["credential"]) if response.status == 200 else None

    delegated = until(delegate)
    assert delegated
    token, worker = delegated
    until(lambda: cluster.call(token).status == 401)
    assert cluster.call(worker).status == 200
    cluster.cli("access", "issuer", "delete", "pods")
    assert cluster.call(worker).status == 401


def test_key_rotation_ends_cached_tokens(issuer: MockIssuer, cluster: IssuerCluster) -> None:
    old = issuer.pod_token()
    assert cluster.call(old).status == 200
    issuer.rotate_key()
    assert cluster.call(issuer.pod_token()).status == 200
    assert cluster.call(old).status == 401


def test_outage_affects_only_unknown_keys(issuer: MockIssuer, cluster: IssuerCluster) -> None:
    assert cluster.call(issuer.pod_token()).status == 200
    issuer.is_down = True
    assert cluster.call(issuer.pod_token(header={"kid": "new"})).status == 503
    cluster.set_issuer("pods", issuer.workload_settings(team="changed"))
    assert cluster.call(issuer.pod_token()).status == 200


def test_node_that_restarts_during_an_outage_accepts_valid_tokens(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    def is_ready() -> bool:
        with suppress(OSError):
            return cluster.call(cluster.api_key).status == 200
        return False

    assert cluster.call(issuer.pod_token()).status == 200
    issuer.is_down = True
    cluster.local.kill_all()
    cluster.local.start(1, LONG_DEADLINE, log=cluster.log)
    until(is_ready)
    assert cluster.call(issuer.pod_token()).status == 200


def test_flood_neither_reaches_the_issuer_nor_throttles_new_tokens(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    def send(number: int) -> list[int]:
        options: list[Any] = [{"header": {"kid": str(number)}}, {"iss": "other"}, {}]
        return [cluster.call(issuer.pod_token(**each)).status for each in options]

    started = monotonic()
    with ThreadPoolExecutor(8) as pool:
        statuses = set(map(tuple, pool.map(send, range(80))))
    assert statuses == {(401, 401, 200), (429, 401, 200)}
    # Each of the two issuers has a first fetch, and unknown keys add one in 10 seconds.
    assert issuer.requests["/keys"] <= 3 + (monotonic() - started) / 10


def test_unlisted_private_address_is_not_contacted(cluster: IssuerCluster) -> None:
    with MockIssuer() as unlisted:
        cluster.set_issuer("unlisted", unlisted.workload_settings())
        response = cluster.call(unlisted.pod_token())
        assert response.status == 503 and "[[issuer_connections]]" in response.body["detail"]
        assert not unlisted.requests


def test_refresh_without_the_required_group_ends_the_login(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    cluster.set_issuer("company", issuer.login_settings(**ONLY_ADMINS))
    issuer.add_user("ada", groups=["admins"])
    login = cluster.sign_in("ada")
    key = cluster.personal_key(login["token"])
    issuer.add_user("ada", groups=None)
    cluster.make_refresh_due(**ONLY_ADMINS)
    assert cluster.call(key).status == 200
    assert (status(cluster, login), cluster.call(key).status) == (401, 401)


def test_refresh_without_an_id_token_suspends_only_for_a_claim_that_was_sent(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    cluster.set_issuer("company", issuer.login_settings(**ONLY_ADMINS))
    issuer.refresh_returns_id_token = False
    issuer.add_user("ada", groups=["admins"])
    first, second = cluster.sign_in("ada"), cluster.sign_in("ada")
    key = cluster.personal_key(first["token"])
    cluster.make_refresh_due(**ONLY_ADMINS)
    del issuer.users["ada"]["groups"]
    assert (status(cluster, first), cluster.call(key).status) == (401, 200)
    issuer.add_user("ada", groups=["guests"])
    assert (status(cluster, second), cluster.call(key).status) == (401, 401)


@pytest.mark.suite("slow-e2e")
def test_suspension_ignores_the_sign_in_limits_and_outsiders_do_not_use_them(
    issuer: MockIssuer, cluster: IssuerCluster
) -> None:
    cluster.set_issuer("company", issuer.login_settings(**ONLY_ADMINS))
    # These are more attempts than one user's limit permits.
    assert {cluster.try_sign_in("ada").status for _ in range(140)} == {401}
    issuer.add_user("ada", groups=["admins"])
    login = cluster.sign_in("ada")
    while (response := cluster.try_sign_in("ada")).status == 200:
        login = response.body
    assert "of this user" in response.body["detail"]
    key = cluster.personal_key(login["token"])
    issuer.add_user("ada", groups=["guests"])
    cluster.make_refresh_due(**ONLY_ADMINS)
    assert (status(cluster, login), cluster.call(key).status) == (401, 401)


@pytest.mark.suite("slow-e2e")
def test_one_user_cannot_fill_the_log(issuer: MockIssuer, cluster: IssuerCluster) -> None:
    issuer.add_user("eve", sub="e" * 256)
    assert cluster.try_sign_in("eve").status == 401
    issuer.add_user("eve")
    assert any("of this user" in str(cluster.try_sign_in("eve").body) for _ in range(200))
    cluster.sign_in("ada")


@pytest.mark.suite("slow-e2e")
def test_known_user_refreshes_during_a_flood_from_the_same_address(cluster: IssuerCluster) -> None:
    login = cluster.sign_in("ada")
    cluster.issuer.grant_changes = {"code_challenge": "junk"}
    junk = cluster.request("/v1/login", {}).body
    Browser(cluster.ca).answer(junk["url"], junk["code"])
    poll = f"/v1/login/poll?code={junk['code']}"
    with ThreadPoolExecutor(80) as pool:
        flood = [pool.submit(cluster.request, poll, {}, junk["token"]) for _ in range(500)]
        while not all(request.done() for request in flood):
            cluster.make_refresh_due()
            assert status(cluster, login) == 200
            wait(flood, timeout=1)


def test_bad_grant_gives_no_login(issuer: MockIssuer, cluster: IssuerCluster) -> None:
    for changes in [
        {"nonce": "other"},
        {"nonce": ""},
        {"code_challenge": "other"},
        {"redirect_uri": "https://evil.example/callback"},
    ]:
        issuer.grant_changes = changes
        assert cluster.try_sign_in("ada").status == 401, changes
    before = issuer.requests["/authorization"]
    assert Browser(cluster.ca).open(f"{cluster.url}/console/oidc?issuer=pods").status == 400
    assert issuer.requests["/authorization"] == before


@pytest.mark.parametrize("with_id_token", [True, False])
def test_refresh_follows_the_issuer_and_survives_an_outage(
    issuer: MockIssuer, cluster: IssuerCluster, with_id_token: bool
) -> None:
    issuer.refresh_returns_id_token = with_id_token
    login, other = cluster.sign_in("ada"), cluster.sign_in("ada")
    assert login["identities"] == ["org/acme/member/ada"]

    cluster.make_refresh_due()
    issuer.is_down = True
    assert status(cluster, login) == 503
    issuer.is_down = False
    issuer.add_user("ada", team=None)
    assert status(cluster, other) == 401
    issuer.add_user("ada", groups=["operators"])
    until(lambda: status(cluster, login) == 200)
    assert cluster.request("/v1/admin/halts/list", {}, login["token"]).status == 200
    issuer.remove_user("ada")
    cluster.make_refresh_due()
    assert status(cluster, login) == 401
    issuer.add_user("ada")
    assert status(cluster, login) == 401


def test_refresh_token_does_not_go_to_a_new_url(issuer: MockIssuer) -> None:
    with MockIssuer() as other, IssuerCluster(issuer, settings=other.node_settings) as cluster:
        cluster.set_issuer("company", issuer.login_settings())
        login = cluster.sign_in("ada")
        cluster.set_issuer("company", other.login_settings())
        assert status(cluster, login) == 401
        assert other.requests["/token"] == 0
        other.add_user("bob")
        cluster.sign_in("bob")


def test_login_without_offline_access_ends_after_the_sign_in_interval(issuer: MockIssuer) -> None:
    issuer.scopes_supported, issuer.sends_refresh_tokens = ["openid", "profile", "email"], False
    settings = '[console]\ntrusted_proxies = ["127.0.0.1/32"]\n'
    with IssuerCluster(issuer, settings=settings) as cluster:
        cluster.set_issuer("company", issuer.login_settings(sign_in_interval="3s"))
        started, login = monotonic(), cluster.sign_in("ada")
        until(lambda: status(cluster, login) == 401)
        assert monotonic() - started > 2.5
        assert issuer.requests["/token"] == 1
