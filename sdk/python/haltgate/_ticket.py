"""Redeems tickets (docs/internals/specification.md, section 21).

The cluster checks a ticket's signature and state, but does not know what the caller is about to
run. The client therefore compares the tool and the parameters with those in the ticket.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Mapping
from typing import Any

from haltgate._params import encode_params
from haltgate._transport.client_logic import Cluster, Steps, encode_json, new_id
from haltgate._transport.http import Request
from haltgate.verdict import Denied

_LABEL = b"haltgate ticket v1\n"


def redeem_ticket(
    cluster: Cluster, ticket: str | None, tool: str, params: Mapping[str, Any]
) -> Steps[None]:
    """Returns if the tool may run, and raises `Denied` otherwise."""
    values = encode_params(params).values
    canonical = json.dumps(values, ensure_ascii=False, separators=(",", ":"), sort_keys=True)
    if _tool_and_digest(ticket) != [tool.encode(), hashlib.sha256(canonical.encode()).digest()]:
        raise _denial("ticket_mismatch", f"it has no ticket for {tool} with these parameters")
    # The idempotency key is new, so a replayed response can only belong to a retry of this request.
    request = Request("POST", "/v1/tickets/redeem", new_id(), encode_json({"ticket": ticket}))
    redeemed, reason = yield from cluster.send(request, lambda r: (r["redeemed"], r["reason"]))
    if redeemed is not True:
        raise _denial(str(reason), "the cluster rejected its ticket")


def _tool_and_digest(ticket: str | None) -> list[bytes]:
    """Returns the fifth and sixth fields of a ticket, without verifying its signature."""
    try:
        data = base64.b64decode(ticket or "", validate=True)[len(_LABEL) :]
    except (TypeError, ValueError):
        return []
    fields = []
    for _ in range(6):
        end = 4 + int.from_bytes(data[:4], "big")
        fields.append(data[4:end])
        data = data[end:]
    return fields[4:]


def _denial(reason: str, cause: str) -> Denied:
    message = f"Haltgate denied this call, because {cause} ({reason})"
    return Denied(message, reason=reason, model_message=f"{message}.")
