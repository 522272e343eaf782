"""Runs the Python examples of the SDK's README and the integration guides as they are written."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.paths import ROOT
from support.suites import all_suites

from haltgate import client, shutdown, testing
from haltgate._transport.client_logic import Cluster

SDK = Path(__file__).parents[1]
ENVIRONMENTS = {suite.environment for suite in all_suites()}
PAGES = [
    SDK / "README.md",
    *sorted(ROOT.glob("docs/integrations/*.md")),
]


def snippets() -> Iterator[object]:
    for page in PAGES:
        text = page.read_text()
        for match in re.finditer(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
            line = text.count("\n", 0, match.start(1))
            # The leading newlines make tracebacks show the line numbers of the page.
            yield pytest.param(page, "\n" * line + match[1], id=f"{page.relative_to(ROOT)}:{line}")


@pytest.fixture(scope="module")
def environment() -> Iterator[dict[str, str]]:
    """Provides the variables for a real node."""
    with testing.Node.dev() as node:
        yield {"HALTGATE_URL": node.url, "HALTGATE_API_KEY": node.api_key, "HALTGATE_CA": node.ca}


@pytest.mark.parametrize(("page", "code"), list(snippets()))
def test_snippet_runs(
    page: Path, code: str, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    # The default limit on the age of a verdict is too short for slow CI machines.
    monkeypatch.setattr(client, "Cluster", lambda endpoints, timeout: Cluster(endpoints, timeout=8))
    try:
        exec(compile(code, page, "exec"), {"__name__": "__main__"})  # noqa: S102
    except ModuleNotFoundError as missing:
        is_adapter_page = page.stem.removesuffix("-sdk") in ENVIRONMENTS
        if not is_adapter_page or str(missing.name).startswith("haltgate"):
            raise
        pytest.skip(
            "not applicable: conformance/check_doc_examples.py runs this with its framework"
        )
    finally:
        shutdown()


def test_quick_start_agent_prints_a_denial_if_the_node_is_down() -> None:
    page = (ROOT / "docs/quick-start.md").read_text()
    (code,) = re.findall(r"^```python\n(# agent.py.*?)^```", page, re.DOTALL | re.MULTILINE)
    variables = {"HALTGATE_URL": "https://127.0.0.1:1", "HALTGATE_API_KEY": "hg_test"}
    output = subprocess.check_output([sys.executable, "-c", code, "20"], env=os.environ | variables)
    assert output == b"denied: daemon_unavailable\n"
