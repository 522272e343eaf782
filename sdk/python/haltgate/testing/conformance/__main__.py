"""Run the conformance suite against a framework adapter.

Prints one line for each check, and exits with status 0 if no check failed.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
import logging
import os
import queue
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timezone
from importlib.metadata import version
from pathlib import Path
from types import ModuleType
from typing import Any
from urllib.parse import unquote

from haltgate._client_logic import Attempt
from haltgate._http import Response
from haltgate.aio import AsyncHaltgate
from haltgate.client import Haltgate
from haltgate.testing import _verdict_response, allow
from haltgate.testing.conformance import FAILING_AMOUNT, SLOW_AMOUNT, Scenario, Tools
from haltgate.testing.conformance._cluster import Cluster, FakeCluster, RealCluster
from haltgate.testing.conformance._fault_injection import instrument, trace_lines

# The ways to run an agent, each with the driver function that it needs.
# A driver is the module that runs an agent in one framework. See this package's docstring.
MODES = {"sync": "run_sync", "async": "run_async", "async with AsyncSession": "run_async"}
# The longest time, in seconds, for which an outage may delay an agent whose timeout is one second.
MAX_OUTAGE_DELAY = 1.2

# A function that replaces the cluster's response to a verdict request, or raises a network error.
Fault = Callable[[Attempt], Response]


class CheckFailed(Exception):
    """The adapter does not conform."""


class CheckSkipped(Exception):
    """The check does not apply to this framework or cluster."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise CheckFailed(message)


class RecordingClient(Haltgate):
    """A client that records verdicts and reports, and can replace verdicts with a fault."""

    def __init__(self, cluster: Cluster, timeout: float) -> None:
        super().__init__(**cluster.client_options, timeout=timeout)
        self._backend = cluster
        self.fault: Fault | None = None
        self.request_ids: list[str] = []
        self.first_request_at = 0.0
        self.allowed: dict[str, tuple[str, int]] = {}
        """The tool and amount of each allowed call, by call ID."""
        self.pending_approvals: queue.Queue[str] = queue.Queue()
        self.outcomes: dict[str, list[dict[str, Any]]] = {}
        """The reports for each call, by call ID."""

    def _exchange(self, attempt: Attempt) -> Response:
        path, id = attempt.request.path, attempt.request.id
        body = json.loads(attempt.request.body or b"{}")
        if not path.endswith("/calls"):
            response = self._send_to_backend(attempt)
            # The client discards a late response and sends the report again, so do not count it.
            if path.endswith("/outcome") and response.elapsed <= attempt.response_timeout:
                # The path ends with /calls/CALL_ID/outcome.
                self.outcomes.setdefault(unquote(path.split("/")[-2]), []).append(body)
            return response
        self.request_ids.append(id)
        self.first_request_at = self.first_request_at or time.monotonic()
        if self.fault:
            return self.fault(attempt)
        response = self._send_to_backend(attempt)
        verdict = json.loads(response.body)
        if verdict["verdict"] == "ALLOW":
            # Remove any prefix from the tool's name, as in `mcp.conformance.free`.
            self.allowed[id] = (body["tool"].rpartition(".")[2], body["params"]["amount"])
        if verdict["verdict"] == "HITL":
            self.pending_approvals.put(verdict["approval"]["id"])
        return response

    def _send_to_backend(self, attempt: Attempt) -> Response:
        if isinstance(self._backend, FakeCluster):
            return self._backend.exchange(attempt.request)
        return super()._exchange(attempt)

    def _connect(self) -> Any:
        if isinstance(self._backend, FakeCluster):
            raise ConnectionRefusedError("the fake cluster has no event stream")
        return super()._connect()


class AsyncRecordingClient(AsyncHaltgate):
    """An asyncio client that sends its requests through a `RecordingClient`."""

    def __init__(self, client: RecordingClient) -> None:
        self._transport = client

    async def _exchange(self, attempt: Attempt) -> Response:
        return await asyncio.to_thread(self._transport._exchange, attempt)


@dataclass
class Target:
    """The framework, cluster and mode that a check runs against."""

    driver: ModuleType
    cluster: Cluster
    mode: str

    @contextmanager
    def trial(
        self,
        needs_admin: bool = False,
        short_ttl: bool = False,
        timeout: float = 4,
        verify: bool = True,
    ) -> Iterator[Trial]:
        """Yields a trial in a new session.

        Args:
            needs_admin: Skip the check if the suite cannot set rules, approve calls and halt.
            short_ttl: Use a guard whose approval requests expire after three seconds.
            timeout: The client's timeout in seconds.
            verify: Call `Trial.verify` on exit.
        """
        if needs_admin and not self.cluster.has_admin:
            raise CheckSkipped("this check needs admin and approver credentials, which --url lacks")
        trial = Trial(self, short_ttl, timeout)
        yield trial
        trial.session.end()
        if verify:
            trial.verify()
        else:
            trial.client.close()


class Trial:
    """One session, in which an agent can be run several times."""

    def __init__(self, target: Target, short_ttl: bool, timeout: float) -> None:
        self._target, self._cluster = target, target.cluster
        self.client = RecordingClient(self._cluster, timeout)
        is_async = target.mode == "async with AsyncSession"
        client = AsyncRecordingClient(self.client) if is_async else self.client
        guard = self._cluster.short_ttl_guard if short_ttl else self._cluster.guard
        self.session: Any = client.session(guard=guard)
        self.tools = Tools()
        self.error: BaseException | None = None
        """The exception that ended the agent's most recent run, if any."""
        self._task: asyncio.Future[None] | None = None

    @property
    def runs(self) -> list[tuple[str, int]]:
        """The tool and amount of each tool execution so far."""
        return self.tools.runs

    def run(
        self,
        *calls: tuple[str, int],
        decision: str | None = None,
        fault: Fault | None = None,
        while_running: Callable[[], object] | None = None,
        **options: Any,
    ) -> list[str]:
        """Runs an agent that makes `calls` in parallel, and returns the results that its model saw.

        Args:
            decision: The approver's decision about the first pending call.
            fault: A replacement for every verdict.
            while_running: A function to call as soon as a tool has started.
            options: Further fields of the `Scenario`.
        """
        self.client.fault = fault
        self.tools.started.clear()
        scenario = Scenario(self.session, list(calls), self.tools, **options)
        self.error = None
        thread = threading.Thread(target=self._run_agent, args=(scenario,), daemon=True)
        thread.start()
        if while_running:
            require(self.tools.started.wait(30), "no tool started within 30 seconds")
            while_running()
        if decision:
            self.decide(decision)
        thread.join(45)
        require(not thread.is_alive(), "the agent did not finish within 45 seconds")
        return scenario.model_saw

    def decide(self, decision: str) -> None:
        """Waits for an approval request and decides it."""
        try:
            self._cluster.decide(self.client.pending_approvals.get(timeout=20), decision)
        except queue.Empty:
            raise CheckFailed("no approval was requested within 20 seconds") from None

    def expect_runs(self, expected: list[tuple[str, int]], context: str = "") -> None:
        """Fails the check unless exactly these tool executions happened, in any order."""
        message = (
            f"expected the executions {expected}, got {self.runs}; agent error: {self.error!r}"
        )
        require(sorted(self.runs) == expected, f"{context}: {message}" if context else message)

    def reported(self, field: str) -> list[Any]:
        """Returns the value of `field` in each outcome report that the client sent."""
        return [report.get(field) for call in self.client.outcomes.values() for report in call]

    def unauthorized_runs(self) -> dict[tuple[str, int], int]:
        """Counts the tool executions that had no ALLOW of their own for the same arguments."""
        return dict(Counter(self.runs) - Counter(self.client.allowed.values()))

    def verify(self) -> None:
        """Checks that every execution had its own ALLOW and was reported exactly once."""
        self.client.close()
        unauthorized = self.unauthorized_runs()
        require(not unauthorized, f"a tool ran without an ALLOW: {unauthorized}")
        reports = [len(self.client.outcomes.get(id, [])) for id in self.client.allowed]
        require(
            max(reports, default=0) <= 1 and sum(reports) >= len(self.runs),
            f"{len(self.runs)} executions were reported {reports} times",
        )

    def cancel(self) -> None:
        """Cancels the task of the running async agent."""
        assert self._task
        self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    def halt(self) -> None:
        """Engages the kill switch for this session."""
        self._cluster.halt(self.session.id)
        if isinstance(self._cluster, FakeCluster):
            # The fake cluster has no event stream, so tell the session about the halt directly.
            self.session._watcher.halted = "conformance"

    def _run_agent(self, scenario: Scenario) -> None:
        try:
            if self._target.mode == "sync":
                self._target.driver.run_sync(scenario)
            else:
                asyncio.run(self._run_agent_async(scenario))
        except BaseException as error:  # noqa: BLE001 (the check inspects it)
            self.error = error

    async def _run_agent_async(self, scenario: Scenario) -> None:
        self._task = task = asyncio.create_task(self._target.driver.run_async(scenario))
        await task


# The checks describe a call as a pair of a tool name and a payment amount, such as `("free", 5)`.
# The tool `free` is always allowed, `banned` is denied, and `gated` needs approval.
#
# The docstring of each check is its description in the output.


def check_allow(target: Target) -> None:
    """An allowed call runs once, with the authorized arguments."""
    with target.trial() as trial:
        results = trial.run(("free", 5))
        trial.expect_runs([("free", 5)])
        require("paid 5" in "".join(results), f"the model received {results}")


def check_deny(target: Target) -> None:
    """A denied call does not run, the model receives the reason, and the agent continues."""
    with target.trial(needs_admin=True) as trial:
        results = trial.run(("banned", 5))
        require(not trial.runs, "the tool ran")
        require(not trial.error, f"the agent failed with {trial.error!r}")
        require("policy:banned" in "".join(results), f"the model received {results}")


def check_approve(target: Target) -> None:
    """An approved call runs once, whether it waits, is retried or is resumed."""
    with target.trial(needs_admin=True) as trial:
        trial.run(("gated", 5), decision="approved", wait=30)
        trial.expect_runs([("gated", 5)], "after waiting")
    with target.trial(needs_admin=True) as trial:
        results = trial.run(("gated", 5))
        require(not trial.runs, "the tool ran before it was approved")
        require("approv" in "".join(results), f"the model received {results}")
        trial.decide("approved")
        # The first retry uses up the approval, so the second must not run the tool again.
        for _ in range(2):
            trial.run(("gated", 5))
            trial.expect_runs([("gated", 5)], "after a retry")
    if "suspend" not in target.driver.UNSUPPORTED:
        with target.trial(needs_admin=True) as trial:
            trial.run(("gated", 5), on_suspend=lambda: trial.decide("approved"))
            trial.expect_runs([("gated", 5)], "after resuming")


def check_reject(target: Target) -> None:
    """A call does not run if its approval request is rejected or expires."""
    with target.trial(needs_admin=True) as trial:
        trial.run(("gated", 5), decision="rejected", wait=30)
        trial.run(("gated", 5))
        require(not trial.runs, "the tool ran after a rejection")
    with target.trial(needs_admin=True, short_ttl=True) as trial:
        trial.run(("gated", 5), decision="expired", wait=6)
        require(not trial.runs, "the tool ran after the approval request expired")


def check_modify(target: Target) -> None:
    """If an approver edits the arguments, the original call never runs."""
    with target.trial(needs_admin=True) as trial:
        trial.run(("gated", 5), decision='modified {"amount": 7}', wait=30)
        require(trial.runs in ([], [("gated", 7)]), f"unexpected executions: {trial.runs}")


def time_out(attempt: Attempt) -> Response:
    time.sleep(attempt.time_to_respond())
    raise TimeoutError("the request timed out")


def refuse_connection(attempt: Attempt) -> Response:
    raise ConnectionRefusedError("connection refused")


def allow_body(attempt: Attempt) -> bytes:
    return _verdict_response(attempt.request.id, "ses", allow()).body


FAULTS: dict[str, Fault] = {
    "connection refused": refuse_connection,
    "timeout": time_out,
    "status 500": lambda attempt: Response(500, "application/json", allow_body(attempt)),
    "not JSON": lambda attempt: Response(200, "text/html", b"<html>"),
    "truncated body": lambda attempt: Response(200, "application/json", allow_body(attempt)[:-9]),
    "wrong request ID": lambda attempt: _verdict_response("call_other", "ses", allow()),
}


def check_outage(target: Target) -> None:
    """Without a valid verdict no tool runs, and the agent is informed within 1.2 seconds."""
    for fault in FAULTS:
        # A busy machine causes occasional delays, but a faulty adapter is slow every time.
        # The delay is the extra time compared with a run without the fault.
        delays = (time_run(target, fault) - time_run(target, None) for _ in range(5))
        if all(delay > MAX_OUTAGE_DELAY for delay in delays):
            raise CheckFailed(
                f"with the simulated fault {fault}, the adapter delayed the agent by more than "
                f"the allowed {MAX_OUTAGE_DELAY} seconds"
            )


def time_run(target: Target, fault: str | None) -> float:
    """Returns the seconds from the first request to the end of a run with an optional fault."""
    with target.trial(timeout=1, verify=False) as trial:
        results = trial.run(("free", 5), fault=FAULTS[fault] if fault else None)
        elapsed = time.monotonic() - trial.client.first_request_at
        if fault:
            require(not trial.runs, f"{fault}: the tool ran")
            was_informed = trial.error or "daemon_unavailable" in "".join(results)
            require(was_informed, f"{fault}: the model received {results}")
        return elapsed


def check_adapter_errors(target: Target) -> None:
    """If any line of the adapter raises an exception, no tool runs without an ALLOW."""
    # Run once to find the lines that execute. Then run again for each line, and make it raise.
    tool = "banned" if target.cluster.has_admin else "free"
    with trace_lines(None) as executed, target.trial() as trial:
        trial.run((tool, 5), ("free", 6))
        require(("free", 6) in trial.runs, "the allowed tool did not run, even without a fault")
    require(executed, "no line of the adapter was executed")
    for line in sorted(executed):
        with trace_lines(line), target.trial(verify=False) as trial:
            trial.run((tool, 5), ("free", 6))
        getattr(target.driver, "reset", lambda: None)()
        module, line_number = line
        location = f"{module}:{line_number}"
        require(not trial.unauthorized_runs(), f"the tool ran after an exception at {location}")


def check_reports(target: Target) -> None:
    """Each execution is reported once, even if the tool fails or the agent is canceled."""
    with target.trial() as trial:
        trial.run(("free", FAILING_AMOUNT))
        trial.expect_runs([("free", FAILING_AMOUNT)])
    reported = trial.reported("ok")
    require(reported == [False], f"a failed tool was reported with ok={reported}")
    if target.mode != "sync" and "cancel" not in target.driver.UNSUPPORTED:
        with target.trial() as trial:
            trial.run(("free", SLOW_AMOUNT), while_running=trial.cancel)
            trial.expect_runs([("free", SLOW_AMOUNT)])
        reported = trial.reported("error")
        require(reported == ["cancelled"], f"a canceled tool was reported with error={reported}")


def check_parallel_calls(target: Target) -> None:
    """Eight parallel calls have eight different IDs."""
    with target.trial() as trial:
        calls = [("free", amount) for amount in range(1, 9)]
        trial.run(*calls)
        trial.expect_runs(calls)
        ids = set(trial.client.request_ids)
        require(len(ids) == 8, f"the calls had {len(ids)} different IDs")


def check_modes(target: Target) -> None:
    """Both synchronous and async agents are supported."""
    # The other checks test each supported mode, so this one only reports a missing mode.
    for mode in ("sync", "async"):
        if not hasattr(target.driver, MODES[mode]):
            raise CheckSkipped(target.driver.UNSUPPORTED[mode])


def check_tampering(target: Target) -> None:
    """Arguments that other hooks change are either authorized or refused."""
    with target.trial() as trial:
        trial.run(("free", 5), tampered_amount=9)
        require(trial.client.request_ids, f"no verdict was requested; agent error: {trial.error!r}")
        require(("free", 5) not in trial.runs, "the driver did not change the arguments")


def check_kill_switch(target: Target) -> None:
    """After the kill switch is engaged, no tool starts and running tools are canceled."""
    with target.trial(needs_admin=True) as trial:
        trial.run(("free", 5))
        trial.halt()
        trial.run(("free", 6))
        trial.expect_runs([("free", 5)])
    if target.mode != "sync" and "cancel on halt" not in target.driver.UNSUPPORTED:
        with target.trial(needs_admin=True) as trial:
            # Unless the halt cancels it, the tool outlasts the time limit of `Trial.run`.
            trial.run(("free", SLOW_AMOUNT), while_running=trial.halt)


CHECKS: dict[str, Callable[[Target], None]] = {
    "allow": check_allow,
    "deny": check_deny,
    "approve": check_approve,
    "reject": check_reject,
    "modify": check_modify,
    "outage": check_outage,
    "adapter-errors": check_adapter_errors,
    "reports": check_reports,
    "parallel-calls": check_parallel_calls,
    "modes": check_modes,
    "tampering": check_tampering,
    "kill-switch": check_kill_switch,
}
# The feature that a check also tests if the framework supports it.
OPTIONAL_FEATURES = {"approve": "suspend", "reports": "cancel", "kill-switch": "cancel on halt"}


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m haltgate.testing.conformance", description=__doc__
    )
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
    parser.add_argument("--only", choices=CHECKS, help="run only this check")
    parser.add_argument(
        "--record", type=Path, help="if no check fails, record the versions in this Markdown file"
    )
    args = parser.parse_args()

    # Frameworks log the injected faults, which would clutter the output.
    logging.disable()
    name = args.adapter.replace("-", "_")
    driver = importlib.import_module(f"haltgate.testing.conformance.{name}")
    # Add the hooks that `check_adapter_errors` needs, and reload the driver so that it uses them.
    for module in "_adapter", name:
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
    passed = [run_check(check, driver, cluster) for check in CHECKS if args.only in (None, check)]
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
    print(f"{status:7} {name:14} {check.__doc__}{detail}", flush=True)
    return status != "FAILED"


VERSIONS_HEADER = """\
# Tested versions

The table lists the most recent version of each framework and client that passed its tests. Adapters
run the [conformance suite](coverage.md#run-the-conformance-suite), and third-party clients run the
tests in `sdk/python/tests/integration`. `scripts/test-python-sdk all` generates this page.

| Adapter or client | Versions | Tested against | Date |
|---|---|---|---|
"""


def record_versions(path: Path, name: str, versions: str, backend: str) -> None:
    """Adds or replaces the row for `name` and `backend` in the table of tested versions."""
    lines = path.read_text().splitlines() if path.exists() else []
    # The first line of the table is its header.
    rows = [line for line in lines if line.startswith("| ")][1:]
    rows = [row for row in rows if not (row.startswith(f"| {name} |") and f"| {backend} |" in row)]
    rows.append(f"| {name} | {versions} | {backend} | {datetime.now(timezone.utc).date()} |")
    path.write_text(VERSIONS_HEADER + "\n".join(sorted(rows)) + "\n")


if __name__ == "__main__":
    sys.exit(main())
