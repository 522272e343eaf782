"""Replays recorded traffic from third-party clients against the server's protocol adapters.

Each golden file is named `traffic/CLIENT-VERSION.txt`. A paragraph has four lines: the request
line, the body that the real client sent, the node's response, and the organization's spending
afterward. Set `UPDATE_GOLDENFILES=1` to regenerate the last two lines.
"""

from __future__ import annotations

import json
import os
import re
import ssl
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from support.cluster import DisposableNode
from support.node_commands import cli, put_guard

from haltgate.testing import Node

RULES = """
prices.default_cost_usd = 0.01
rules = [
  { id = "denied", effect = "deny", tools = ["denied"] },
  { id = "asked", effect = "ask", tools = ["asked"] },
  { id = "denied-file", effect = "deny", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*denied"] }] },
  { id = "asked-file", effect = "ask", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*asked"] }] },
]
"""
# Approval IDs differ in every run.
APPROVAL_ID = re.compile(r"(?<=apr_)\w+")


def replay(node: Node, paragraph: str) -> str:
    """Sends a paragraph's request, and returns the paragraph with the current response."""
    request, body, *_ = paragraph.splitlines()
    with closing(
        HTTPSConnection(
            node.info["https"], context=ssl.create_default_context(cafile=node.ca), timeout=60
        )
    ) as connection:
        connection.request("POST", request.split()[1], body.encode(), {"x-api-key": node.api_key})
        response = connection.getresponse()
        normalized = APPROVAL_ID.sub("*", json.dumps(json.load(response), sort_keys=True))
    balance = cli(node, "budget", "show", "total", "--org=acme")
    return f"{request}\n{body}\n{response.status} {normalized}\nspent {balance['spent']}, held {balance['held']}\n"


@pytest.mark.parametrize(
    "file", sorted(Path(__file__).with_name("traffic").iterdir()), ids=lambda file: file.stem
)
def test_responses_match_the_golden_file(file: Path) -> None:
    with DisposableNode.dev() as node:
        put_guard(node, "org/acme", RULES)
        actual = "\n".join(replay(node, paragraph) for paragraph in file.read_text().split("\n\n"))
    if os.environ.get("UPDATE_GOLDENFILES"):
        file.write_text(actual)
    assert actual == file.read_text()
