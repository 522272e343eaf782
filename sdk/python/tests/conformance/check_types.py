"""Type-checks the package, one adapter and the documentation's examples with mypy and pyright.

Usage: `python -m conformance.check_types ADAPTER PYTHON`, where `PYTHON` is an interpreter that has
the framework installed.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from conformance.check_doc_examples import snippet

adapter, python = sys.argv[1:]
SUITE = Path(__file__).parent
SDK = SUITE.parents[1]
COMMON = "**/_*.py", "_*/[!_]*.py", "aio.py", "client.py", "verdict.py"
# The examples leave these variables for the reader to define.
PRELUDE = "from typing import Any, cast\nmodel = client = cast(Any, None)\n"

files = [
    file
    for name in (*COMMON, f"**/{adapter.replace('-', '_')}.py")
    for file in SDK.glob(f"haltgate/{name}")
    if file.name != "langgraph.py" or adapter == "langchain"
]
files += [*SUITE.glob("_*.py"), SUITE / f"{adapter.replace('-', '_')}.py"]
readmes = (SDK / "README.md").read_text() + (SDK / "../../README.md").read_text()
with tempfile.TemporaryDirectory() as directory:
    for index, code in enumerate(
        [PRELUDE + snippet(adapter), *re.findall(r"```python\n(.*?)```", readmes, re.DOTALL)]
    ):
        files.append(Path(directory, f"snippet_{index}.py"))
        files[-1].write_text(code)
    mypy = [
        "mypy",
        "--strict",
        f"--cache-dir={Path(python).parents[1]}/mypy",
        "--python-executable",
    ]
    # The last option of each checker takes the interpreter's path as its value.
    statuses = [
        subprocess.run([sys.executable, "-m", *checker, python, *files], check=False).returncode
        for checker in (mypy, ["pyright", "--pythonpath"])
    ]
sys.exit(any(statuses))
