"""The mappers' golden files, traffic/CLIENT-VERSION.txt. A paragraph has a path, the bytes that the real client sent there, a node's
answer, and the organization's money after it. With UPDATE_GOLDENFILES=1 the last two are written anew."""

from __future__ import annotations

import json
import os
import re
import ssl
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from test_real import BINARY, cli, guard

from haltgate.testing import Node

pytestmark = pytest.mark.skipif(not BINARY, reason="needs a haltgate on the PATH, or HALTGATE_BIN")

RULES = """
rules = [
  { id = "denied", effect = "deny", tools = ["denied"] },
  { id = "asked", effect = "ask", tools = ["asked"] },
  { id = "denied-file", effect = "deny", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*denied"] }] },
  { id = "asked-file", effect = "ask", tools = ["Bash"], when = [{ path = ["command"], op = "matches", values = ["*asked"] }] },
]
"""
# What is another in each run.
DRAWN = re.compile(r"(?<=apr_)\w+")


def played(node: Node, paragraph: str) -> str:
    request, body, *_ = paragraph.splitlines()
    with closing(HTTPSConnection(node.told["https"], context=ssl.create_default_context(cafile=node.ca), timeout=60)) as connection:
        connection.request("POST", request.split()[1], body.encode(), {"x-api-key": node.api_key})
        answer = connection.getresponse()
        said = DRAWN.sub("*", json.dumps(json.load(answer), sort_keys=True))
    (account,) = (account for account in cli(node, "budget", "show") if account["scope"] == "org/acme")
    return f"{request}\n{body}\n{answer.status} {said}\nspent {account['spent']}, held {account['held']}\n"


@pytest.mark.parametrize("file", sorted(Path(__file__).with_name("traffic").iterdir()), ids=lambda file: file.stem)
def test_real_traffic_is_answered_as_it_was(file: Path) -> None:
    with Node.dev() as node:
        guard(node, "org/acme", RULES)
        now = "\n".join(played(node, paragraph) for paragraph in file.read_text().split("\n\n"))
    if os.environ.get("UPDATE_GOLDENFILES"):
        file.write_text(now)
    assert now == file.read_text()
