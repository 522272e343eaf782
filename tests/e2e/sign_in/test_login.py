"""Tests `haltgate login`, and the commands that use a saved login or a token file."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from support.browser_command import printed_request, run_with_browser
from support.issuer import Browser, IssuerCluster, MockIssuer
from support.paths import BINARY
from support.polling import until

TIMEOUT = 120
NEEDS_APPROVAL = 'approvals.hitl_mode = "always"\n'


class Developer:
    """A new user with an empty home directory, who answers every request of `run` in a browser."""

    def __init__(self, cluster: IssuerCluster, home: Path) -> None:
        self.cluster, self.home, self.name = cluster, home, f"dev-{secrets.token_hex(4)}"
        self.file = home / f".local/state/haltgate/logins/{cluster.https[0]}.json"
        self.env = {"PATH": os.environ["PATH"], "HOME": str(home)}

    def login(self, *groups: str) -> None:
        self.cluster.issuer.add_user(self.name, groups=groups)
        assert self.cli("login", self.cluster.url, "--ca", self.cluster.ca)["user"] == self.name

    def run(self, *args: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        ca = self.cluster.ca
        process = run_with_browser(*args, ca=ca, env=self.env, cwd=self.home, user=self.name)
        assert process.returncode == status, (args, process.stdout, process.stderr)
        return process

    def cli(self, *args: str) -> Any:
        return json.loads(self.run(*args, "--output=json").stdout)

    def call(self, status: int = 0) -> str:
        return self.run(
            "call", "search", f'{{"q": "{secrets.token_hex(4)}"}}', status=status
        ).stderr

    @contextmanager
    def start(self, *args: str) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
        """Yields a running command and the file with its output."""
        path = self.home / f"{args[0]}.out"
        with path.open("w") as file:
            process = subprocess.Popen([BINARY, *args], env=self.env, stdout=file, stderr=file)
        try:
            yield process, path
        finally:
            process.kill()
            process.wait()

    def saved(self) -> Any:
        return json.loads(self.file.read_text())

    def make_check_in_due(self) -> None:
        past = {"secs_since_epoch": 1, "nanos_since_epoch": 0}
        self.file.write_text(json.dumps(self.saved() | {"refresh_at": past}))

    def login_status(self) -> int:
        return self.cluster.request("/v1/admin/account/get", {}, self.saved()["token"]).status


@pytest.fixture(scope="module")
def cluster() -> Iterator[IssuerCluster]:
    with MockIssuer() as issuer, IssuerCluster(issuer) as started:
        yield started


@pytest.fixture
def dev(cluster: IssuerCluster, tmp_path: Path) -> Developer:
    cluster.issuer.is_down = False
    cluster.set_issuer("company", cluster.issuer.login_settings())
    cluster.put_guard("max_repeat_calls = 0\n")
    return Developer(cluster, tmp_path)


def wait_for_request(output: Path) -> tuple[str, str]:
    request = until(lambda: printed_request(output.read_text()))
    assert request
    return request


def test_member_manages_only_their_own_account(dev: Developer, cluster: IssuerCluster) -> None:
    dev.login()
    assert dev.file.stat().st_mode & 0o077 == 0
    assert dev.cli("whoami")["identities"] == [f"org/acme/member/{dev.name}"]
    assert dev.name in dev.run("status").stdout
    dev.run("status", "check")
    assert "/console" in dev.run("console").stdout
    issued = dev.cli("access", "api-key", "issue", "--label=notebook")
    assert cluster.call(issued["key"]).status == 200
    assert [key["label"] for key in dev.cli("access", "api-key", "list")] == ["notebook"]
    dev.run("access", "api-key", "issue", "--team=other", status=2)
    dev.run("access", "api-key", "issue", "org/acme/agent/bot-1", status=1)
    dev.run("access", "api-key", "revoke", cluster.api_key.split("_")[1], "--reason=x", status=1)
    dev.run("kill", "engage", "org/acme", "--reason=x", status=1)
    dev.run("access", "api-key", "revoke", issued["id"])
    assert cluster.call(issued["key"]).status == 401


def test_login_on_another_device_uses_the_system_roots(
    dev: Developer, cluster: IssuerCluster
) -> None:
    assert "--ca" in dev.run("login", cluster.url, status=4).stderr
    dev.env["SSL_CERT_FILE"] = cluster.ca
    cluster.issuer.add_user(dev.name)
    with dev.start("login", cluster.url) as (process, output):
        url, code = wait_for_request(output)
        assert url == f"{cluster.url}/console/login"
        Browser(cluster.ca).answer(url, code)
        assert process.wait(TIMEOUT) == 0, output.read_text()
    assert dev.cli("whoami")["user"] == dev.name


def test_forged_callback_and_refusal_save_nothing(dev: Developer, cluster: IssuerCluster) -> None:
    browser = Browser(cluster.ca, "unknown")
    with dev.start("login", cluster.url, "--ca", cluster.ca) as (process, output):
        url, code = wait_for_request(output)
        for forgery in ["company?state=guessed", "company-other?state=guessed"]:
            assert browser.open(url, {"code": code}).status == 200
            page = browser.open(f"{cluster.url}/console/oidc/callback/{forgery}&code=stolen")
            assert page.status in range(400, 500)
        browser.answer(url, code)
        assert process.wait(TIMEOUT) == 1
    assert "access_denied: No such user" in output.read_text()
    assert not dev.file.exists()


@pytest.mark.parametrize("group", ["admins", "platform"])
def test_admin_commands_work_with_a_login(dev: Developer, group: str) -> None:
    dev.login(group, "approvers", "auditors")
    is_cluster_wide, scope = group == "platform", f"org/acme/agent/{group}"
    (dev.home / "guard.toml").write_text("max_repeat_calls = 7\n")
    dev.run("guard", "set", scope, "guard.toml")
    dev.run("budget", "set", group, "9/day", *(["--org=acme"] if is_cluster_wide else []))
    owners = {budget["name"]: budget["owner"] for budget in dev.cli("budget", "list")}
    assert owners[group] == ("cluster" if is_cluster_wide else "organization")
    assert ("members" in dev.cli("status")) == is_cluster_wide
    (dev.home / "all.toml").write_text(dev.run("apply", "--export").stdout)
    commands = [
        "apply -f all.toml",
        "usage",
        "session list",
        "approvals list",
        "audit tail --no-follow",
        "budget prices show gpt-4o",
        "console --link",
        f"access api-key issue {scope}",
        f"kill engage {scope} --all-contexts --reason=test",
        f"kill release {scope} --reason=test",
    ]
    if is_cluster_wide:
        commands += [
            "audit export --to log",
            "audit checkpoint --cosigned",
            "cluster backup backup",
        ]
    for command in commands:
        dev.run(*command.split())
    refused = dev.run("cluster", "join", "--config", dev.cluster.info["config"], status=2)
    assert "needs a client certificate" in refused.stderr


def test_login_does_not_replace_another_address(dev: Developer, cluster: IssuerCluster) -> None:
    dev.login("operators")
    assert [row["context"] for row in dev.cli("context", "list") if row["selected"]] == [
        cluster.url
    ]
    dev.env["HALTGATE_ENDPOINTS"] = "127.0.0.1:1"
    dev.run("kill", "list", status=2)
    dev.run("kill", "list", "--context", cluster.url)


def test_concurrent_commands_refresh_once(dev: Developer, cluster: IssuerCluster) -> None:
    dev.login()
    cluster.make_refresh_due()
    before = cluster.issuer.requests["/token"]
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(dev.run, ["whoami"] * 6))
    assert cluster.issuer.requests["/token"] == before + 1


def test_login_survives_an_outage_but_not_removal(dev: Developer, cluster: IssuerCluster) -> None:
    issuer = cluster.issuer
    cluster.set_issuer("company", issuer.login_settings(sign_in_interval="8s"))
    dev.login()
    dev.call()
    issuer.is_down, before = True, issuer.requests["/token"]

    def works_after_a_failed_refresh() -> bool:
        has_failed = issuer.requests["/token"] > before
        dev.make_check_in_due()
        dev.run("whoami")
        dev.call()
        return has_failed

    until(works_after_a_failed_refresh)
    until(lambda: dev.login_status() == 503)
    dev.run("whoami", status=4)
    issuer.is_down = False
    until(lambda: dev.login_status() == 200)
    dev.call()
    issuer.remove_user(dev.name)
    cluster.make_refresh_due(sign_in_interval="8s")
    assert "haltgate login" in dev.run("whoami", status=1).stderr


def test_refresh_token_is_not_stored_in_usable_form(dev: Developer, cluster: IssuerCluster) -> None:
    dev.login("platform")
    cluster.make_refresh_due()
    dev.run("cluster", "backup", "backup")
    first, rotated = cluster.issuer.refresh_tokens[-2:]
    for directory in dev.file.parent, dev.home / "backup", cluster.directory:
        content = b""
        for path in directory.rglob("*"):
            # The node is running, so a temporary file can disappear before it is read.
            with suppress(FileNotFoundError):
                content += path.read_bytes() if path.is_file() else b""
        # Finding the name shows that the search covers the login's records.
        assert dev.name.encode() in content, directory
        assert [token for token in (first, rotated) if token.encode() in content] == []


def test_cli_opens_a_confirmation_only_when_it_needs_one(dev: Developer) -> None:
    def asks(command: str) -> bool:
        return "To confirm this" in dev.run(*command.split()).stderr

    dev.login("admins")
    scope = f"org/acme/user/{dev.name}"
    dev.call()
    assert not asks(f"kill engage {scope} --reason=test")
    assert asks(f"budget set {dev.name} 9/day")
    assert not asks(f"budget set {dev.name} 8/day")
    assert asks(f"kill release {scope} --reason=test")


def test_only_login_replaces_a_revoked_agent_key(dev: Developer) -> None:
    dev.login()
    dev.call()
    key = dev.saved()["agent_key"]
    dev.run("login")
    assert dev.saved()["agent_key"] == key
    dev.run("access", "api-key", "revoke", key["id"])
    dev.call(status=1)
    dev.run("login")
    dev.call()


def test_logout_ends_the_login_and_the_agent_key(dev: Developer, cluster: IssuerCluster) -> None:
    dev.login()
    dev.call()
    saved = dev.saved()
    assert dev.run("logout").stderr == ""
    assert dev.cli("context", "list") == []
    assert cluster.call(saved["agent_key"]["key"]).status == 401
    # Someone has copied the file before the sign-out.
    dev.file.write_text(json.dumps(saved | {"ca": cluster.ca}))
    assert "was ended" in dev.run("whoami", "--context", cluster.url, status=1).stderr
    assert dev.login_status() == 401


def test_streams_outlive_their_token_but_not_revocation(
    dev: Developer, cluster: IssuerCluster
) -> None:
    cluster.set_issuer("company", cluster.issuer.login_settings(sign_in_interval="5s"))
    cluster.put_guard(NEEDS_APPROVAL)
    dev.login("approvers", "platform")
    with (
        dev.start("approvals", "watch", "--output=json") as (watch, approvals),
        dev.start("audit", "tail", "--output=json") as (tail, entries),
    ):

        def request_approval(run: str) -> str:
            earlier = set(cluster.pending_approvals())
            cluster.call(cluster.api_key, session_key=run)
            (approval,) = set(cluster.pending_approvals()) - earlier
            until(lambda: approval in approvals.read_text() and approval in entries.read_text())
            return approval

        first = request_approval("first")
        refreshes = cluster.issuer.requests["/token"]
        until(lambda: cluster.issuer.requests["/token"] >= refreshes + 2)
        dev.run("approvals", "approve", request_approval("second"))
        cluster.cli("access", "identity", "revoke", f"org/acme/member/{dev.name}", "--reason=x")
        assert (watch.wait(TIMEOUT), tail.wait(TIMEOUT)) == (1, 1)
    assert approvals.read_text().count(first) == 1
    numbers = [int(number) for number in re.findall(r'"sequence":"?(\d+)', entries.read_text())]
    assert numbers == list(range(numbers[0], numbers[-1] + 1))


def test_wait_for_approval_follows_a_token_file(dev: Developer, cluster: IssuerCluster) -> None:
    cluster.put_guard(NEEDS_APPROVAL)
    cluster.set_issuer("pods", cluster.issuer.workload_settings())
    file, earlier = dev.home / "token", set(cluster.pending_approvals())
    file.write_text(token := cluster.issuer.pod_token(ttl=10))
    options = [f"--url={cluster.url}", f"--ca={cluster.ca}", f"--api-key-file={file}"]
    with dev.start("call", "pay", "{}", "--wait=2m", *options) as (process, output):
        (approval,) = until(lambda: set(cluster.pending_approvals()) - earlier)
        file.write_text(cluster.issuer.pod_token())
        until(lambda: cluster.request("/v1/calls", {}, token).status == 401)
        cluster.cli("approvals", "approve", approval, user="approver")
        assert process.wait(TIMEOUT) == 0, output.read_text()
