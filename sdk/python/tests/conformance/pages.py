"""Runs the snippet of a page in docs/integrations, with a scripted model: `pages.py langchain`, in the framework's environment.

With the node that HALTGATE_URL names the tool runs; with a node that is gone it does not.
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
from haltgate.testing.conformance import Scene

PAGES = Path(__file__).parents[4] / "docs/integrations"


def snippet(adapter: str) -> str:
    (page,) = PAGES.glob(f"{adapter}*.md")
    (code,) = re.findall(r"```python\n(.*?)```", page.read_text(), re.S)
    return str(code)


def printed(page: str) -> str:
    """What the snippet prints."""
    scene = Scene(None, [("pay", 5)])  # type: ignore[arg-type]
    player = importlib.import_module(f"haltgate.testing.conformance.{page.replace('-', '_')}")
    if page != "claude-agent":
        return run(page, player.given(scene))
    # Its model is named by the environment, and its tools are Claude Code's.
    pay = {"name": "Bash", "input": {"command": "echo paying $((2 + 3))"}}
    with tempfile.TemporaryDirectory() as home, player.model(scene, pay) as url:
        os.environ |= player.environment(home, url)
        return run(page, {})


def run(page: str, given: dict[str, object]) -> str:
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        try:
            exec(compile(snippet(page), page, "exec"), {"__name__": "snippet", **given})
        except Unavailable as error:
            print("Unavailable:", error.reason)
    return out.getvalue()


if __name__ == "__main__":
    for page in sys.argv[1:]:
        there = printed(page)
        assert "paying 5" in there, there
        os.environ["HALTGATE_URL"] = "https://127.0.0.1:9"
        gone = printed(page)
        assert gone == "Unavailable: daemon_unavailable\n", gone
        print(f"{page}: the tool runs with a node, and not without one")
