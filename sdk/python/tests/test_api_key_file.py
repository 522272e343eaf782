"""Tests clients whose JWT is in a file that changes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from fake_node import FakeNode, ReceivedRequest, problem_response, verdict_response
from support.issuer import IssuerCluster, MockIssuer
from support.polling import until

import haltgate
from haltgate import AsyncHaltgate, Haltgate, Unavailable
from haltgate._transport.api_key import ApiKey


@pytest.fixture(scope="module")
def issuer() -> Iterator[MockIssuer]:
    with MockIssuer() as issuer:
        yield issuer


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "token").write_text("old\n")
    return tmp_path / "token"


@pytest.mark.parametrize("is_async", [False, True])
def test_rejected_key_is_retried_only_if_it_changed(
    node: FakeNode, file: Path, is_async: bool
) -> None:
    keys = []

    def reject(request: ReceivedRequest) -> bytes:
        keys.append(request.headers["authorization"])
        file.write_text("new")
        return problem_response("AUTHENTICATION_FAILED", 401)

    node.handler = reject
    options: dict[str, Any] = {"api_key_file": file, "ca": node.ca, "timeout": 60}

    async def ask() -> None:
        async with AsyncHaltgate(node.url, **options) as client:
            await client.session().ask("a", {})

    with pytest.raises(Unavailable, match="AUTHENTICATION_FAILED"):
        asyncio.run(ask()) if is_async else Haltgate(node.url, **options).session().ask("a", {})
    assert keys == ["Bearer old", "Bearer new"]


def test_unusable_file_is_an_error_only_at_the_start(file: Path) -> None:
    key = ApiKey(None, file)
    for damage in lambda: file.write_text(""), lambda: file.write_text("a\r\nb: c"), file.unlink:
        damage()
        assert key.current() == "old"
        with pytest.raises((OSError, ValueError), match=str(file)):
            Haltgate("https://node", api_key_file=file)


def test_missing_credential_file_is_explained(file: Path) -> None:
    with pytest.raises(FileNotFoundError, match="unset old HALTGATE_"):
        Haltgate("https://node", api_key_file=file.with_name("missing"))
    with pytest.raises(FileNotFoundError, match="unset old HALTGATE_"):
        Haltgate("https://node", api_key_file=file, ca=file.with_name("missing"))


def test_variable_forbids_local_mode_and_yields_to_a_delegated_key(
    node: FakeNode, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HALTGATE_API_KEY_FILE", str(file))
    with pytest.raises(ValueError, match="HALTGATE_API_KEY_FILE is set"):
        haltgate.init()
    node.handler = lambda request: verdict_response(
        request, message=request.headers["authorization"]
    )
    for name, value in {"URL": node.url, "CA": str(node.ca), "CERT": "operator.crt"}.items():
        monkeypatch.setenv(f"HALTGATE_{name}", value)
    for key in "", "hg_child":
        monkeypatch.setenv("HALTGATE_API_KEY", key)
        with Haltgate.from_env(timeout=60) as client:
            assert client.session().ask("a", {}).message == f"Bearer {key or 'old'}"


def test_stream_approval_and_report_survive_a_late_rotation(issuer: MockIssuer, file: Path) -> None:
    with ThreadPoolExecutor() as threads, IssuerCluster(issuer) as cluster, ExitStack() as stack:
        cluster.set_issuer("kubernetes", issuer.workload_settings())
        cluster.put_guard('rules = [{ id = "ask", tools = ["mail"], effect = "ask" }]')

        def renew() -> int:
            expiry = int(time.time()) + 3
            file.write_text(issuer.pod_token(exp=expiry))
            return expiry

        renew()
        client = stack.enter_context(
            Haltgate(cluster.url, api_key_file=file, ca=cluster.ca, timeout=60)
        )
        session = client.session()
        approved = threads.submit(client.session().ask, "mail", {}, wait="2m")
        running = ExitStack()
        started = threads.submit(running.enter_context, session.call("pay", {}, estimate="1"))
        # However slow the setup is, the stream and the poll begin with a token that expires soon.
        until(lambda: renew() and started.done() and cluster.pending_approvals())
        started.result()
        until(lambda: cluster.request("/v1/sessions", {}, file.read_text()).status == 401)
        running.close()
        client._outbox.flush(1)
        assert cluster.balance() == (Decimal(0), Decimal(1))

        file.write_text(issuer.pod_token())
        until(lambda: cluster.balance() == (Decimal(1), Decimal(0)))
        cluster.cli("approvals", "approve", *cluster.pending_approvals(), user="approver")
        assert approved.result().allowed and not session.halted
        cluster.cli("kill", "engage", "org/acme", "--reason=test")
        until(lambda: session.halted)
