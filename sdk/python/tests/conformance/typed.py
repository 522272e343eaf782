"""`typed.py langchain PYTHON`: the package, this adapter and the documents' snippets under mypy --strict and pyright, with the
framework that PYTHON has."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from pages import snippet

adapter, python = sys.argv[1:]
SDK = Path(__file__).parents[2]
COMMON = "**/_*.py", "aio.py", "client.py", "verdict.py"
# What a page leaves to its reader.
GIVEN = "from typing import Any, cast\nmodel = client = cast(Any, None)\n"

files = [file for name in (*COMMON, f"**/{adapter.replace('-', '_')}.py") for file in SDK.glob(f"haltgate/{name}")]
readmes = (SDK / "README.md").read_text() + (SDK / "../../README.md").read_text()
with tempfile.TemporaryDirectory() as folder:
    for place, code in enumerate([GIVEN + snippet(adapter), *re.findall(r"```python\n(.*?)```", readmes, re.S)]):
        files.append(Path(folder, f"snippet_{place}.py"))
        files[-1].write_text(code)
    mypy = ["mypy", "--strict", f"--cache-dir={Path(python).parents[1]}/mypy", "--python-executable"]
    ends = [subprocess.run([sys.executable, "-m", *checker, python, *files]).returncode for checker in (mypy, ["pyright", "--pythonpath"])]
sys.exit(any(ends))
