"""Runs an adapter's Python example in docs/integrations/frameworks.md, with a scripted model.

Run `python -m conformance.check_doc_examples ADAPTER` in the framework's environment. The tool must
run with the node at `HALTGATE_URL`, and must not run when no node is reachable.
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

from conformance import Scenario
from haltgate import Unavailable, shutdown

PAGE = Path(__file__).parents[4] / "docs/integrations/frameworks.md"


def snippet(adapter: str) -> str:
    examples = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (code,) = (code for code in examples if f"from haltgate.{adapter.replace('-', '_')} " in code)
    return str(code)


def example_output(adapter: str) -> str:
    """Runs an adapter's example and returns its output."""
    scenario = Scenario(None, [("pay", 5)])  # type: ignore[arg-type]
    driver = importlib.import_module(f"conformance.{adapter.replace('-', '_')}")
    if adapter != "claude-agent":
        return run(adapter, driver.model_kwargs(scenario))
    # Claude Code takes its model from the environment and has built-in tools.
    pay = {"name": "Bash", "input": {"command": "echo paying $((2 + 3))"}}
    with tempfile.TemporaryDirectory() as home, driver.serve_model(scenario, pay) as url:
        os.environ |= driver.environment(home, url)
        return run(adapter, {})


def run(adapter: str, variables: dict[str, object]) -> str:
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        try:
            exec(compile(snippet(adapter), adapter, "exec"), {"__name__": "snippet", **variables})  # noqa: S102
        except Unavailable as error:
            print("Unavailable:", error.reason)
        finally:
            shutdown()
    return out.getvalue()


if __name__ == "__main__":
    for adapter in sys.argv[1:]:
        with_node = example_output(adapter)
        assert "paying 5" in with_node, with_node
        os.environ["HALTGATE_URL"] = "https://127.0.0.1:9"
        without_node = example_output(adapter)
        assert "paying 5" not in without_node, without_node
        assert without_node.endswith("Unavailable: daemon_unavailable\n"), without_node
        print(f"{adapter}: the tool runs with a node, and does not run without one")
