"""Tests `redeem` of both clients against a real node."""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from http.client import HTTPSConnection
from typing import Any

import pytest
from pydantic import SecretStr
from support.cluster import DevNode
from support.polling import until

from haltgate import AsyncHaltgate, Denied, Haltgate, Unavailable


@pytest.fixture(scope="module")
def dev() -> Iterator[DevNode]:
    with DevNode() as node:
        node.put_guard("calls.ticket_ttl_seconds = 300")
        # A new node rejects its own tickets until it has registered its signing key.
        until(lambda: node.cli("audit", "key", "list"))
        yield node


@pytest.fixture
def client(dev: DevNode) -> Iterator[Haltgate]:
    with Haltgate(dev.url, api_key=dev.api_key, ca=dev.ca, timeout=60) as client:
        yield client


@pytest.mark.parametrize(
    "params",
    [
        {},
        {"numbers": [1, 1.0, -0.0, 1e-5, 1.5e16, 10**30]},
        {"amount": Decimal("0.12345678901234567890123")},
        {"\U0001f600": "\n\x1f\x7f", "\uff5e": {"b": None, "a": b"\xff"}},
        {"password": SecretStr("secret")},
    ],
)
def test_ticket_is_redeemed_once_and_only_for_its_call(
    client: Haltgate, params: dict[str, Any]
) -> None:
    ticket = client.session().ask("pay", params).ticket
    for tool, other in ("wipe", params), ("pay", {**params, "all": True}):
        with pytest.raises(Denied, match="ticket_mismatch"):
            client.redeem(ticket, tool, other)
    client.redeem(ticket, "pay", params)
    with pytest.raises(Denied, match="delegation:ticket_redeemed"):
        client.redeem(ticket, "pay", params)


def test_missing_malformed_or_forged_ticket_is_denied(client: Haltgate) -> None:
    for ticket in None, "not Base64", "AAAA":
        with pytest.raises(Denied, match="ticket_mismatch"):
            client.redeem(ticket, "wipe", {})
    signed = base64.b64decode(client.session().ask("read", {}).ticket or "")
    with pytest.raises(Unavailable, match="signature"):
        client.redeem(base64.b64encode(signed.replace(b"read", b"wipe")).decode(), "wipe", {})


def test_async_service_redeems_tickets_until_a_halt(dev: DevNode, client: Haltgate) -> None:
    key = dev.cli("access", "api-key", "issue", "org/acme/agent/service")["key"]
    session = client.session()
    first, second = (session.ask(tool, {}).ticket for tool in ("pay", "mail"))

    async def main() -> None:
        async with AsyncHaltgate(dev.url, api_key=key, ca=dev.ca, timeout=60) as service:
            await service.redeem(first, "pay", {})
            dev.cli("kill", "engage", f"session/{session.id}", "--reason=test")
            with pytest.raises(Denied, match="run_halted"):
                await service.redeem(second, "mail", {})

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["serial", "spki"])
def test_revoking_a_certificate_voids_its_tickets(
    dev: DevNode, client: Haltgate, kind: str
) -> None:
    def pki(command: str) -> Any:
        args = [dev.binary, "access", "pki", *command.split(), "--output=json"]
        return json.loads(subprocess.check_output(args, cwd=dev.directory))

    pki(f"issue org/acme/agent/{kind} --dir=. --name={kind}")
    tls = ssl.create_default_context(cafile=dev.ca)
    tls.load_cert_chain(dev.directory / f"{kind}.crt", dev.directory / f"{kind}.key")
    with closing(HTTPSConnection(dev.info["https"], context=tls, timeout=60)) as https:
        call = json.dumps({"session_key": "run", "tool": "pay", "params": {}})
        https.request("POST", "/v1/calls", call, {"idempotency-key": "1"})
        ticket = json.load(https.getresponse())["ticket"]
    (key,) = (key for key in pki(f"inspect {kind}.crt")["revocation_keys"] if key.startswith(kind))
    dev.cli("access", "identity", "revoke", key, "--reason=test")
    with pytest.raises(Denied, match="ticket_void"):
        client.redeem(ticket, "pay", {})
