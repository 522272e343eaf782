"""Tests stopped runs as a user sees them, with the HTTP API and the CLI."""

import subprocess

import pytest
from support.cluster import DevNode

pytestmark = pytest.mark.suite("slow-e2e")

AGENT = "org/acme/agent/bot-1"


def terminal(node: DevNode, *args: str) -> subprocess.CompletedProcess[str]:
    """Runs a CLI command as the admin, and returns its text output with both streams merged."""
    remote = [
        f"--endpoints={node.endpoints}",
        f"--ca={node.directory}/ca.crt",
        f"--cert={node.directory}/clients/admin.crt",
        f"--key={node.directory}/clients/admin.key",
        "--timeout=60s",
    ]
    return subprocess.run(
        [node.binary, *args, *remote],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def start(node: DevNode, key: str, calls: int = 1) -> tuple[str, str]:
    """Opens a session, repeats one call and ends the session. Returns its ID and last reason."""
    session = node.request("/v1/sessions", {"session_key": key}).body["session"]
    call = {"tool": "search", "params": {}}
    responses = [
        node.request(f"/v1/sessions/{session}/calls", call, idempotency_key=f"{session}-{number}")
        for number in range(calls)
    ]
    assert node.request(f"/v1/sessions/{session}/end", b"").status == 200
    return session, responses[-1].body["reason"]


@pytest.mark.parametrize(
    ("stop", "prefix", "reason", "lift"),
    [
        ("kill engage", "session/", "run_halted:session", "kill release"),
        ("session pause", "", "session_paused", "resume"),
    ],
)
def test_stop_survives_a_restart_and_is_lifted_by_the_name_of_the_run(
    dev_node: DevNode, stop: str, prefix: str, reason: str, lift: str
) -> None:
    key = f"jobs/{reason}"
    session, _ = start(dev_node, key)
    stopped = terminal(dev_node, *stop.split(), prefix + session, "--reason=review")
    assert stopped.returncode == 0, stopped.stdout
    assert "starts a new run that is not stopped" in stopped.stdout
    assert start(dev_node, key)[1] == reason

    (run,) = dev_node.cli("session", "runs")
    assert run["run"] == f"{AGENT}/run/{key}"
    dev_node.cli(*lift.split(), run["run"], "--reason=reviewed")
    assert start(dev_node, key)[1] == "within_thresholds"


def test_new_runs_are_refused_until_stopped_runs_are_cleared(dev_node: DevNode) -> None:
    dev_node.put_guard("sessions.max_stopped_runs = 2\nmax_repeat_calls = 1", AGENT)
    for key in ["first", "second"]:
        assert start(dev_node, key, calls=2)[1] == "max_repeat_exceeded"
    refused = dev_node.request("/v1/sessions", {"session_key": "third"})
    assert refused.status == 429
    assert f"haltgate session clear-runs {AGENT}" in refused.body["detail"]

    clear = ("session", "clear-runs", AGENT, "--reason=finished")
    assert dev_node.cli(*clear, "--idle-for=7d")["still_stopped"] == 2
    assert dev_node.cli(*clear) == {"circuits_reset": 2, "labels_cleared": 0, "still_stopped": 0}
    for key in ["first", "third"]:
        assert start(dev_node, key)[1] == "within_thresholds"


@pytest.mark.parametrize("scope", ["org/acme/agent/bot-l", f"{AGENT}/run/misspelled"])
def test_mistyped_scope_is_not_reported_as_stopped(dev_node: DevNode, scope: str) -> None:
    engaged = terminal(dev_node, "kill", "engage", scope, "--reason=runaway")
    assert engaged.returncode == 6
    assert "matches no session" in engaged.stdout.splitlines()[0]
    assert "stopped on every node" not in engaged.stdout
    dev_node.cli("kill", "release", scope, "--reason=typo")
