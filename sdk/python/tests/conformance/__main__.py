"""Run the conformance suite against a framework adapter.

Prints one line for each check, and exits with status 0 if no check failed.
"""

from __future__ import annotations

import argparse
import importlib
import logging
import os
import sys
from collections.abc import Callable
from datetime import datetime, timezone
from importlib.metadata import version
from pathlib import Path
from types import ModuleType

from conformance import _basic_checks as basic
from conformance import _execution_checks as exact
from conformance import _model_checks as model
from conformance._cluster import Cluster, FakeCluster, RealCluster
from conformance._fault_injection import instrument
from conformance._trial import CheckFailed, CheckSkipped, Target

# The ways to run an agent, each with the driver function that it needs.
# A driver is the module that runs an agent in one framework. See this package's docstring.
MODES = {"sync": "run_sync", "async": "run_async", "async with AsyncSession": "run_async"}

CHECKS: dict[str, Callable[[Target], None]] = {
    "allow": basic.check_allow,
    "deny": basic.check_deny,
    "approve": basic.check_approve,
    "reject": basic.check_reject,
    "modify": basic.check_modify,
    "outage": basic.check_outage,
    "adapter-errors": basic.check_adapter_errors,
    "reports": basic.check_reports,
    "parallel-calls": basic.check_parallel_calls,
    "modes": basic.check_modes,
    "tampering": basic.check_tampering,
    "kill-switch": basic.check_kill_switch,
    "defaults": exact.check_defaults,
    "aliases": exact.check_aliases,
    "secrets": exact.check_secrets,
    "similar-names": exact.check_similar_names,
    "parallel-pending": exact.check_parallel_pending,
    "interrupt": exact.check_interrupt,
    "cancel": exact.check_cancel,
    "failure-result": exact.check_failure_result,
    "metering": model.check_metering,
    "model-budget": model.check_model_budget,
    "model-halt": model.check_model_halt,
    "counted-once": model.check_counted_once,
}
# The feature that a check also tests if the framework supports it.
OPTIONAL_FEATURES = {
    "approve": "suspend",
    "reports": "cancel",
    "kill-switch": "cancel on halt",
    "aliases": "schema",
    "similar-names": "namespace",
    "parallel-pending": "suspend",
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m conformance", description=__doc__)
    parser.add_argument(
        "adapter", help="the adapter to test, such as langchain; install its framework first"
    )
    parser.add_argument(
        "--dir",
        type=Path,
        help="use the node that `haltgate dev DIR` started instead of a fake cluster; "
        "the CLI is taken from HALTGATE_BIN or PATH",
    )
    parser.add_argument(
        "--url", help="use this cluster, and skip the checks that need an admin or an approver"
    )
    parser.add_argument(
        "--key",
        default=os.environ.get("HALTGATE_API_KEY"),
        help="the agent's API key for --url (default: HALTGATE_API_KEY)",
    )
    parser.add_argument(
        "--ca",
        default=os.environ.get("HALTGATE_CA"),
        help="the CA certificate for --url (default: HALTGATE_CA)",
    )
    parser.add_argument("--only", choices=CHECKS, nargs="+", help="run only these checks")
    parser.add_argument(
        "--record", type=Path, help="if no check fails, record the versions in this Markdown file"
    )
    args = parser.parse_args()

    # Frameworks log the injected faults, which would clutter the output.
    logging.disable()
    name = args.adapter.replace("-", "_")
    driver = importlib.import_module(f"conformance.{name}")
    # Add the hooks that `check_adapter_errors` needs, and reload the driver so that it uses them.
    for module in "_adapters.authorizer", name:
        instrument(sys.modules[f"haltgate.{module}"])
    importlib.reload(driver)
    cluster: Cluster = FakeCluster()
    if args.dir:
        cluster = RealCluster.from_dev_directory(args.dir)
    elif args.url:
        cluster = RealCluster({"endpoints": args.url, "api_key": args.key, "ca": args.ca}, None)
    versions = ", ".join(f"{package} {version(package)}" for package in driver.PACKAGES)
    backend = "fake cluster" if isinstance(cluster, FakeCluster) else "real node"
    print(f"Testing {versions} against a {backend}")
    passed = [run_check(check, driver, cluster) for check in args.only or CHECKS]
    if all(passed) and args.record and not args.only:
        record_versions(args.record, args.adapter, versions, backend)
    return 0 if all(passed) else 1


def run_check(name: str, driver: ModuleType, cluster: Cluster) -> bool:
    """Runs a check in every supported mode and prints the result. Returns `False` if it failed."""
    check, feature = CHECKS[name], OPTIONAL_FEATURES.get(name)
    status, detail = "passed", ""
    if feature in driver.UNSUPPORTED:
        detail = f' ("{feature}" is not supported: {driver.UNSUPPORTED[feature]})'
    for mode, function in MODES.items():
        if mode in driver.UNSUPPORTED or not hasattr(driver, function):
            continue
        try:
            if name in driver.UNSUPPORTED:
                raise CheckSkipped(driver.UNSUPPORTED[name])
            check(Target(driver, cluster, mode))
        except CheckSkipped as reason:
            status, detail = "skipped", f" ({reason})"
            break
        except Exception as error:  # noqa: BLE001 (any exception fails the check)
            status = "FAILED"
            detail = f" ({mode}: {error if isinstance(error, CheckFailed) else repr(error)})"
            break
    print(f"{status:7} {name:16} {check.__doc__}{detail}", flush=True)
    return status != "FAILED"


VERSIONS_HEADER = """\
| Adapter or client | Versions | Tested against | Date |
|---|---|---|---|
"""


def record_versions(path: Path, name: str, versions: str, backend: str) -> None:
    """Adds or replaces the row for `name` and `backend` in the table at the end of a page."""
    before, _, table = (path.read_text() if path.exists() else "").partition(VERSIONS_HEADER)
    rows = table.splitlines()
    rows = [row for row in rows if not (row.startswith(f"| {name} |") and f"| {backend} |" in row)]
    rows.append(f"| {name} | {versions} | {backend} | {datetime.now(timezone.utc).date()} |")
    path.write_text(before + VERSIONS_HEADER + "\n".join(sorted(rows)) + "\n")


if __name__ == "__main__":
    sys.exit(main())
