"""The row of `test_guarantees.py` for the emergency stop.

A stopped node gives no verdicts, so several paths retry until their default timeouts expire. In a
file of its own, this row waits while another worker runs the other rows.
"""

import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.paths import BINARY
from support.polling import until

from e2e.guarantees.call_paths import CallPath, Services
from e2e.guarantees.test_guarantees import PATHS, stops_run
from e2e.guarantees.test_guarantees import services as services  # noqa: PLC0414

pytestmark = pytest.mark.suite("guarantees")


@pytest.mark.parametrize("path", PATHS)
def test_emergency_stop_holds(services: Services, tmp_path: Path, path: str) -> None:
    with ExitStack() as cleanup:
        stops_run(emergency_stop)(PATHS[path](services, cleanup, tmp_path))


def emergency_stop(path: CallPath) -> None:
    def switch(*options: str) -> None:
        config = f"--config={path.node.directory}/node-1.toml"
        subprocess.run([BINARY, "kill", "emergency-stop", config, *options], check=True)
        probe = {"session_key": "probe", "tool": "probe", "params": {}, "dry_run": True}
        until(lambda: ("verdict" in path.post("/v1/calls", probe)) == bool(options))

    path.cleanup.callback(switch, "--lift")
    switch()
