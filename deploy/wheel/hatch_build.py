"""A Hatch build hook for the wheel that contains the `haltgate` binary.

It marks the wheel as platform-specific and adds the files under share/, such as the manual pages.
"""

import os
import platform
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Hook(BuildHookInterface):
    def initialize(self, version, build_data):
        # scripts/release/build-packages reads this version from the binary.
        libc = os.environ["GLIBC"].replace(".", "_")
        build_data.update({"pure_python": False, "tag": f"py3-none-manylinux_{libc}_{platform.machine()}"})
        # List each file, because hatchling skips directories that contain no Python package.
        shared = Path(self.root, "share")
        build_data["shared_data"] = {str(file): str(file.relative_to(self.root)) for file in sorted(shared.rglob("*")) if file.is_file()}
        build_data["sbom_files"] = [file.name for file in Path(self.root).glob("*.cdx.json")]
