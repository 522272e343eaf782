"""Runs the Python examples of the SDK's README as they are written."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator

import pytest
from support.paths import ROOT

from haltgate import client, shutdown, testing
from haltgate._transport.client_logic import Cluster

pytestmark = pytest.mark.suite("quick-starts")

README = ROOT / "sdk/python/README.md"


def snippets() -> Iterator[object]:
    text = README.read_text()
    for match in re.finditer(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
        line = text.count("\n", 0, match.start(1))
        # The leading newlines make tracebacks show the line numbers of the page.
        yield pytest.param("\n" * line + match[1], id=f"line-{line}")


@pytest.fixture(scope="module")
def environment() -> Iterator[dict[str, str]]:
    """Provides the variables for a real node."""
    with testing.Node.dev() as node:
        yield {"HALTGATE_URL": node.url, "HALTGATE_API_KEY": node.api_key, "HALTGATE_CA": node.ca}


@pytest.mark.parametrize("code", list(snippets()))
def test_snippet_runs(
    code: str, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    # The default limit on the age of a verdict is too short for slow CI machines.
    monkeypatch.setattr(client, "Cluster", lambda endpoints, timeout: Cluster(endpoints, timeout=8))
    try:
        exec(compile(code, README, "exec"), {"__name__": "__main__"})  # noqa: S102
    finally:
        shutdown()


def test_explicit_session_prints_a_denial_if_the_node_is_down() -> None:
    page = (ROOT / "docs/how-to/use-the-sdk.md").read_text()
    (code,) = re.findall(r"^```python\n(# explicit.py.*?)^```", page, re.DOTALL | re.MULTILINE)
    variables = {"HALTGATE_URL": "https://127.0.0.1:1", "HALTGATE_API_KEY": "hg_test"}
    output = subprocess.check_output([sys.executable, "-c", code], env=os.environ | variables)
    assert output == b"denied: daemon_unavailable\n"
