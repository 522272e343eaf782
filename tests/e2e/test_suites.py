"""Tests that every Python test is in a suite, and that none skips silently or leaks clients."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import tomllib
from support.paths import ROOT
from support.suites import Suite, all_suites, collected_files


def test_pytest_collects_every_file_that_has_tests() -> None:
    pattern = r"^((async )?def test_|class Test)"
    command = ["git", "grep", "--untracked", "-lE", pattern, "--", "*.py"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert {ROOT / name for name in names} == set(collected_files())


@pytest.mark.parametrize("suite", all_suites(), ids="-".join)
def test_suite_runs_the_tests_with_its_marker(suite: Suite) -> None:
    table = tomllib.loads((ROOT / "tests/suites.toml").read_text())
    entry = (table["bench"] | table["test"]).get(suite.name)
    assert entry, f"tests/suites.toml has no suite named {suite.name}"
    code = "\n".join(map(executed_code, entry["commands"]))
    # `jobs_of` in scripts/test/python runs pytest in every environment that a marker names.
    selector = "jobs_of|pytest .*--suite" if suite.environment == "core" else "jobs_of"
    assert re.search(rf"^[^#\n]*({selector}) {suite.name}(?![\w-])", code, re.MULTILINE), code


def executed_code(command: str) -> str:
    """Returns the script that a command runs, or only the `case` branch for its argument."""
    program, *arguments = command.split()
    if not program.startswith("scripts/"):
        return command
    script = (ROOT / program).read_text()
    case = re.search(r"case \$\{1:-(\w*)\} in", script)
    if not case:
        return script
    label = re.escape(arguments[0] if arguments else case[1])
    return "".join(re.findall(rf"\n +{label}\)(.*?);;", script, re.DOTALL))


def test_only_declared_skips_pass(tmp_path: Path) -> None:
    (tmp_path / "test_package.py").write_text("import pytest\npytest.importorskip('missing')\n")
    (tmp_path / "test_tool.py").write_text(
        "import pytest\n"
        "def test_declared(): pytest.skip('not applicable: an example')\n"
        "def test_undeclared(): pytest.skip('needs a tool')\n"
        "@pytest.mark.skipif(True, reason='needs a tool')\n"
        "def test_marked(): pass\n"
        "@pytest.mark.xfail\n"
        "def test_expected_failure(): assert False\n"
    )
    assert_pytest_summary(tmp_path, "2 failed, 1 skipped, 2 errors")


def test_client_threads_end_with_their_test(tmp_path: Path) -> None:
    (tmp_path / "test_threads.py").write_text(
        """
import threading
from haltgate import Haltgate
from support.cluster import DevNode
from support.polling import until

def client_threads():
    return {thread.name for thread in threading.enumerate() if thread.name.startswith("haltgate")}

def test_client_outlives_its_node():
    global open_session  # Garbage collection would close its event stream.
    with DevNode() as node:
        client = Haltgate(node.local_url, api_key=node.api_key, timeout=60)
        open_session = client.session("one").__enter__()
        ended_session = client.session("two").__enter__()
    ended_session.end()
    assert {"haltgate-events", "haltgate-outbox"} <= client_threads()

def test_client_threads_have_ended():
    until(lambda: not client_threads())
"""
    )
    assert_pytest_summary(tmp_path, "2 passed")


def assert_pytest_summary(directory: Path, summary: str) -> None:
    options = ["-c", str(ROOT / "pytest.ini"), "--confcutdir=.", "--continue-on-collection-errors"]
    command = [sys.executable, "-m", "pytest", *options, "."]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert f"= {summary} in " in result.stdout, result.stdout
