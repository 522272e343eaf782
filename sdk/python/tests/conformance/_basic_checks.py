"""The checks that a tool runs only with an ALLOW, whatever fails."""

from __future__ import annotations

import time

from conformance import FAILING_AMOUNT, SLOW_AMOUNT
from conformance._cluster import EDIT_NOTE
from conformance._fault_injection import trace_lines
from conformance._trial import CheckFailed, CheckSkipped, Fault, Target, require
from haltgate._transport.client_logic import Attempt
from haltgate._transport.http import Response
from haltgate.testing import _verdict_response, allow

# The longest time, in seconds, for which an outage may delay an agent whose timeout is one second.
MAX_OUTAGE_DELAY = 1.2

# The checks describe a call as a pair of a tool name and a payment amount, such as `("free", 5)`.
# The tool `free` is always allowed, `banned` is denied, and `gated` needs approval.
#
# The docstring of each check is its description in the output.


def check_allow(target: Target) -> None:
    """An allowed call runs once, with the authorized arguments."""
    # A new node parses its price table for the first model call, which is slow on a busy machine.
    with target.trial(timeout=30) as trial:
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
    """If an approver edits the arguments, only the edited call runs, and the model is notified."""
    with target.trial(needs_admin=True) as trial:
        results = trial.run(("gated", 5), decision='modified {"amount": 7}', wait=30)
        trial.expect_runs([("gated", 7)])
        for text in "paid 7", "An approver changed", "amount is now 7", EDIT_NOTE:
            require(text in "".join(results), f"the model received {results}, without {text!r}")
    with target.trial(needs_admin=True) as trial:
        results = trial.run(("gated", 5), decision='modified {"amount": "all"}', wait=30)
        trial.expect_runs([], "after an invalid edit")
        require("amount" in "".join(results), f"{results} does not name the invalid parameter")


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
    with target.trial() as trial, trace_lines(None) as executed:
        trial.run((tool, 5), ("free", 6))
        require(("free", 6) in trial.runs, "the allowed tool did not run, even without a fault")
    require(executed, "no line of the adapter was executed")
    for line in sorted(executed):
        with target.trial(verify=False) as trial, trace_lines(line):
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
        if not hasattr(target.driver, f"run_{mode}"):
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
        trial.expect_stop("run_halted")
    if target.mode != "sync" and "cancel on halt" not in target.driver.UNSUPPORTED:
        with target.trial(needs_admin=True) as trial:
            # Unless the halt cancels it, the tool outlasts the time limit of `Trial.run`.
            trial.run(("free", SLOW_AMOUNT), while_running=trial.halt)
            trial.expect_stop("run_halted")
