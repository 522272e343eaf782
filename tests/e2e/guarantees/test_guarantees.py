"""Crosses every guarantee with every path, against one real node (docs/concepts/guarantees.md).

To add a guarantee, add a row to `GUARANTEES`. To add a path, implement `CallPath` and add it to
`PATHS`. Every combination must then pass, or have an entry in `NOT_APPLICABLE`.
The row for the emergency stop is in `test_emergency_stop.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.cluster import DEFAULT_HOLD, DevNode
from support.issuer import MockIssuer
from support.model_server import ModelServer
from support.polling import until
from support.proxy_process import ProxyProcess

from e2e.guarantees import call_paths as paths
from e2e.guarantees.call_paths import CallPath, Services
from e2e.guarantees.credentials import Jwt, PersonalKey, combine, delete_issuer, trust_issuer

pytestmark = pytest.mark.suite("guarantees")


Action = Callable[[CallPath], object]
REASON = "--reason=test"
GUARD = """
calls.ticket_ttl_seconds = 300
approvals.pause_scope = "call"
rules = [
  { id = "ask", tools = ["mail"], effect = "ask" },
  { id = "trip", tools = ["trip"], effect = "deny", trips = true },
]
"""


def starts_without_a_stop(path: CallPath) -> None:
    """Shows that the other rows do not pass merely because a path never starts a tool."""
    track_outcomes(path)
    assert path.prepare()()
    assert path.run("new")


def stops_run(stop: Action) -> Action:
    def check(path: CallPath) -> None:
        start = path.prepare()
        stop(path)
        assert not start(), "a call that was waiting started after the stop"
        assert not path.run("new"), "a new call started after the stop"

    return check


def halt(path: CallPath, scope: str, mode: str = "halt") -> None:
    path.node.cli("kill", "engage", scope, f"--mode={mode}", REASON)
    if scope in ("global", "org/acme"):
        path.cleanup.callback(path.node.cli, "kill", "release", scope, REASON)


def halt_guard(path: CallPath) -> None:
    scope = f"org/acme/guard/{path.name}"
    path.node.put_guard(f'access.agents = ["{path.name}"]', scope)
    assert path.post("/v1/sessions", {"session_key": "other", "guard": path.name})["session"]
    halt(path, scope)


def on_session(command: str) -> Action:
    return lambda path: path.node.cli("session", command, path.session(), REASON)


def trip_breaker(path: CallPath) -> None:
    response = path.post(f"/v1/sessions/{path.session()}/calls", {"tool": "trip", "params": {}})
    assert response["reason"] == "policy:trip"


def revoke_key(path: CallPath) -> None:
    path.revoke_key()


def revoke_user(path: CallPath) -> None:
    path.node.cli("access", "identity", "revoke", f"org/acme/member/{path.name}", REASON)


def track_outcomes(path: CallPath) -> None:
    path.node.put_guard('calls.unresolved = "block"', path.scope)


def lose_outcome(path: CallPath) -> None:
    call = {"session_key": "other", "tool": "wire", "params": {}}
    session = path.post("/v1/calls", call, "lost")["session"]
    path.post(f"/v1/sessions/{session}/calls/lost/outcome", {"execution": "unknown"})


def unknown_outcome_blocks(path: CallPath) -> None:
    track_outcomes(path)
    stops_run(lose_outcome)(path)


def aborted_call_does_not_start(path: CallPath) -> None:
    start = path.prepare()
    path.node.cli("session", "abort", *path.open_call(), REASON)
    assert not start()


def reconciled_call_does_not_start(path: CallPath) -> None:
    track_outcomes(path)
    start = path.prepare()
    path.node.cli("session", "reconcile", *path.open_call(), "--outcome=not_started", REASON)
    assert not start()


def one_execution_per_allow(path: CallPath) -> None:
    # The proxy cannot trust the IDs that a model gives its calls, so a repeat needs a new ALLOW.
    is_new_call = isinstance(path, paths.LlmProxy)
    path.track_spend()
    started = path.run_twice()
    assert started == [True, is_new_call]
    assert sum(path.balance()) == sum(started) * DEFAULT_HOLD


def one_charge_per_call(path: CallPath) -> None:
    path.track_spend()
    assert path.run("order-7")
    for _ in range(2):
        path.report("order-7")
        until(lambda: not path.balance()[1])
    on_session("terminate")(path)
    assert path.balance() == (DEFAULT_HOLD, 0)


def charge_is_attributed(path: CallPath) -> None:
    assert path.run("order-7")
    on_session("terminate")(path)
    (row,) = path.node.cli("usage", path.scope, f"--by={','.join(path.attributes)}")
    assert {row[name] for name in path.attributes} == {path.name}
    assert float(row["cost"]) > 0


def late_report_resolves(path: CallPath) -> None:
    track_outcomes(path)
    assert path.run("slow")
    # An abort makes the outcome unknown, as the expiry of the hold does, but without a wait.
    path.node.cli("session", "abort", *path.open_call(), REASON)
    assert path.tracked_calls()
    path.report("slow")
    until(lambda: not path.tracked_calls())
    assert path.run("next")


def shadow_mode_lifts_limits_but_not(stop: Action) -> Action:
    def check(path: CallPath) -> None:
        path.node.set_budget(path.scope, "0")
        path.node.cli("guard", "shadow", "on", path.scope)
        assert path.run("denied", "trip"), "a suspended budget or rule blocked a call"
        if isinstance(path, paths.McpProxy):
            # Its server runs one tool at a time.
            path.report("denied")
        assert path.run("asked", "mail"), (
            "a suspended rule opened the breaker or asked for approval"
        )
        assert sum(path.balance()) > 0
        stop(path)
        assert not path.run("new")

    return check


def tenant_shadow_mode_lifts_nothing_of_the_cluster(path: CallPath) -> None:
    path.node.cli("guard", "shadow", "on", path.scope, "--owner=organization")
    stops_run(trip_breaker)(path)


GUARANTEES: dict[str, Action] = {
    "no_stop": starts_without_a_stop,
    "global_halt": stops_run(lambda path: halt(path, "global")),
    "organization_halt": stops_run(lambda path: halt(path, "org/acme")),
    "team_halt": stops_run(lambda path: halt(path, f"org/acme/team/{path.name}")),
    "user_halt": stops_run(lambda path: halt(path, f"org/acme/user/{path.name}")),
    "guard_halt": stops_run(halt_guard),
    "agent_halt": stops_run(lambda path: halt(path, path.scope)),
    "run_halt": stops_run(lambda path: halt(path, f"session/{path.session()}")),
    "scope_pause": stops_run(lambda path: halt(path, path.scope, "pause")),
    "session_pause": stops_run(on_session("pause")),
    "termination": stops_run(on_session("terminate")),
    "circuit_breaker": stops_run(trip_breaker),
    "unknown_outcome": unknown_outcome_blocks,
    "abort": aborted_call_does_not_start,
    "reconciliation": reconciled_call_does_not_start,
    "revoked_key": stops_run(revoke_key),
    "revoked_agent": stops_run(
        lambda path: path.node.cli("access", "identity", "revoke", path.scope, REASON)
    ),
    "one_execution": one_execution_per_allow,
    "one_charge": one_charge_per_call,
    "attribution": charge_is_attributed,
    "late_report": late_report_resolves,
    "halt_in_shadow_mode": shadow_mode_lifts_limits_but_not(lambda path: halt(path, path.scope)),
    "revoked_key_in_shadow_mode": shadow_mode_lifts_limits_but_not(revoke_key),
    "end_of_shadow_mode": shadow_mode_lifts_limits_but_not(
        lambda path: path.node.cli("guard", "shadow", "off", path.scope)
    ),
    "tenant_shadow_mode": tenant_shadow_mode_lifts_nothing_of_the_cluster,
}
ISSUER_PATHS = {
    "jwt": combine(Jwt, paths.Retry),
    "jwt_llm_proxy": combine(Jwt, paths.LlmProxy),
    "personal_key": combine(PersonalKey, paths.Retry),
    "personal_key_llm_proxy": combine(PersonalKey, paths.LlmProxy),
}
PATHS: dict[str, type[CallPath]] = {
    "grpc": paths.Grpc,
    "http": paths.Http,
    "retry": paths.Retry,
    "ticket": paths.Ticket,
    "delegated_worker": paths.DelegatedWorker,
    "llm_proxy": paths.LlmProxy,
    "mcp_proxy": paths.McpProxy,
    "hook": paths.Hook,
    "sidecar": paths.Sidecar,
    **ISSUER_PATHS,
}
NOT_APPLICABLE = {
    (guarantee, path): "this stops an allowed call, and the path starts the tool at its ALLOW"
    for guarantee in ("abort", "reconciliation")
    for path in ("grpc", "http", "hook", "sidecar")
}


@pytest.fixture(scope="module")
def services() -> Iterator[Services]:
    issuer = MockIssuer()
    node = DevNode(issuer.node_settings)
    with issuer, ThreadPoolExecutor() as threads, node, ModelServer() as model:
        node.set_budget("org/acme", "unlimited")
        node.put_guard(GUARD)
        for name in "workloads", "people":
            trust_issuer(node, issuer, name)
        # A new node rejects its own tickets until it has registered its signing key.
        until(lambda: node.cli("audit", "key", "list"))
        with ProxyProcess(node.url, node.ca, model.url) as proxy:
            yield Services(node, model, proxy, threads, issuer)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("guarantee", GUARANTEES)
def test_guarantee_holds(services: Services, tmp_path: Path, guarantee: str, path: str) -> None:
    if reason := NOT_APPLICABLE.get((guarantee, path)):
        pytest.skip(f"not applicable: {reason}")
    with ExitStack() as cleanup:
        GUARANTEES[guarantee](PATHS[path](services, cleanup, tmp_path))


@pytest.mark.parametrize("kind", [paths.Retry, paths.Ticket, paths.DelegatedWorker])
@pytest.mark.parametrize(
    ("credential", "revoke"),
    [
        (Jwt, revoke_key),
        (PersonalKey, revoke_key),
        (PersonalKey, revoke_user),
        (PersonalKey, lambda path: delete_issuer(path, "people")),
    ],
)
def test_revocation_reaches_what_a_credential_obtained(
    services: Services,
    tmp_path: Path,
    credential: type[CallPath],
    revoke: Action,
    kind: type[CallPath],
) -> None:
    with ExitStack() as cleanup:
        path = combine(credential, kind)(services, cleanup, tmp_path)
        assert path.run("first")
        stops_run(revoke)(path)


@pytest.mark.parametrize("name", ISSUER_PATHS)
@pytest.mark.parametrize("stop", ["none", "budget", "halt", "breaker"])
def test_new_credential_resets_nothing(
    services: Services, tmp_path: Path, stop: str, name: str
) -> None:
    with ExitStack() as cleanup:
        path = ISSUER_PATHS[name](services, cleanup, tmp_path)
        path.track_spend()
        assert path.run("first")
        if stop == "budget":
            # This covers one call, but not two.
            path.node.set_budget(path.scope, str(DEFAULT_HOLD * 3 / 2))
        elif stop == "halt":
            halt(path, f"session/{path.session()}")
        elif stop == "breaker":
            trip_breaker(path)
        path.key = path.new_key()
        assert path.run("second") == (stop == "none")


def test_report_survives_a_restart_of_the_sidecar(services: Services, tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        path = paths.Sidecar(services, cleanup, tmp_path)
        path.track_spend()
        track_outcomes(path)
        assert path.run("slow")
        path.node.cli("session", "abort", *path.open_call(), REASON)
        path.connect()
        for id, status in ("other", "ERROR"), ("slow", "ACK"), ("slow", "ACK"):
            report = {**path.call(id, "pay"), "actual_cost": 0.5}
            assert path.sidecar.http("/post_exec", report)["status"] == status
        assert [float(amount) for amount in path.balance()] == [0.5, 0]
        assert not path.tracked_calls()
