"""Tests `make install`, with the binary under test in place of the optimized one."""

import os
import subprocess
from pathlib import Path

from support.paths import BINARY, ROOT


def test_installed_binary_needs_nothing_from_the_build_cache(tmp_path: Path) -> None:
    (tmp_path / "release").mkdir()
    (tmp_path / "release/haltgate").symlink_to(BINARY)
    prefix = tmp_path / "prefix"

    def install(path: str) -> str:
        variables = [f"PREFIX={prefix}", f"CARGO_TARGET_DIR={tmp_path}"]
        command = ["make", "--assume-old=release", "install", *variables]
        environment = os.environ | {"PATH": path}
        return subprocess.check_output(command, cwd=ROOT, env=environment, text=True)

    assert "export PATH" in install(os.defpath)
    assert "export PATH" not in install(f"{prefix}/bin:{os.defpath}")

    # The dynamic loader prints every directory in which it looks for a library.
    command = [f"{prefix}/bin/haltgate", "--version"]
    result = subprocess.run(
        command, env={"LD_DEBUG": "libs"}, capture_output=True, text=True, check=True
    )
    assert "find library" in result.stderr
    assert ".cache/haltgate" not in result.stderr
