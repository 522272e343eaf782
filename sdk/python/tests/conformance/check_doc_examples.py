"""Runs the Python example on an adapter's page in docs/integrations, with a scripted model.

Run `check_doc_examples.py ADAPTER` in the framework's environment. The tool must run with the node
at `HALTGATE_URL`, and must not run when no node is reachable.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import re
import sys
import tempfile
from pathlib import Path

from haltgate import Unavailable
from haltgate.testing.conformance import Scenario

PAGES = Path(__file__).parents[4] / "docs/integrations"


def snippet(adapter: str) -> str:
    # The TypeScript adapters have pages with similar names.
    (page,) = (page for page in PAGES.glob(f"{adapter}*.md") if "```python" in page.read_text())
    (code,) = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    return str(code)


def example_output(page: str) -> str:
    """Runs a page's example and returns its output."""
    scenario = Scenario(None, [("pay", 5)])  # type: ignore[arg-type]
    driver = importlib.import_module(f"haltgate.testing.conformance.{page.replace('-', '_')}")
    if page != "claude-agent":
        return run(page, driver.model_kwargs(scenario))
    # Claude Code takes its model from the environment and has built-in tools.
    pay = {"name": "Bash", "input": {"command": "echo paying $((2 + 3))"}}
    with tempfile.TemporaryDirectory() as home, driver.serve_model(scenario, pay) as url:
        os.environ |= driver.environment(home, url)
        return run(page, {})


def run(page: str, variables: dict[str, object]) -> str:
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        try:
            exec(compile(snippet(page), page, "exec"), {"__name__": "snippet", **variables})  # noqa: S102
        except Unavailable as error:
            print("Unavailable:", error.reason)
    return out.getvalue()


if __name__ == "__main__":
    for page in sys.argv[1:]:
        with_node = example_output(page)
        assert "paying 5" in with_node, with_node
        os.environ["HALTGATE_URL"] = "https://127.0.0.1:9"
        without_node = example_output(page)
        assert without_node == "Unavailable: daemon_unavailable\n", without_node
        print(f"{page}: the tool runs with a node, and does not run without one")
