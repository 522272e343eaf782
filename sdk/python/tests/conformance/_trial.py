"""The harness that runs an agent for a check, and records what the adapter sent to the cluster."""

from __future__ import annotations

import asyncio
import copy
import functools
import json
import queue
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any
from urllib.parse import unquote

from conformance import Scenario, Tools, short_name
from conformance._cluster import Cluster, FakeCluster
from haltgate._params import TYPES_KEY, dump_json, encode_params
from haltgate._transport.client_logic import Attempt
from haltgate._transport.http import Response
from haltgate.aio import AsyncHaltgate
from haltgate.client import Haltgate
from haltgate.verdict import RunStopped

# A function that replaces the cluster's response to a verdict request, or raises a network error.
Fault = Callable[[Attempt], Response]
# A decision as `Cluster.decide` takes it, or a function that edits the call's parameters in place.
Decision = str | Callable[[dict[str, Any]], object]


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
        self._is_scripted = isinstance(cluster, FakeCluster)
        self.fault: Fault | None = None
        self.request_ids: list[str] = []
        self.first_request_at = 0.0
        self.around_verdict: Callable[[Callable[[], Response]], Response] | None = None
        """A function that is called instead of sending a verdict request, and can send it."""
        self.requests: list[dict[str, Any]] = []
        """The body of each verdict request that the cluster answered."""
        self.allowed: dict[str, tuple[str, str]] = {}
        """The tool and parameters of each allowed call, by call ID."""
        self.approvals: dict[str, dict[str, Any]] = {}
        """The parameters of each approval request, by approval ID."""
        self.pending_approvals: queue.Queue[str] = queue.Queue()
        self.outcomes: dict[str, list[dict[str, Any]]] = {}
        """The reports for each call, by call ID."""
        self.model_calls: dict[str, dict[str, Any]] = {}
        """The verdict of each model call, by call ID. The fields above cover only tool calls."""
        self.usage: dict[str, dict[str, Any]] = {}
        """The report for each model call, by call ID."""

    def _exchange(self, attempt: Attempt) -> Response:
        path, id = attempt.request.path, attempt.request.id
        body = json.loads(attempt.request.body or b"{}")
        if "model_call" in body:
            response = self._send_to_backend(attempt)
            self.model_calls[id] = json.loads(response.body)
            return response
        if not path.endswith("/calls"):
            response = self._send_to_backend(attempt)
            if path.endswith("/outcome") and response.status == 200:
                # The path ends with /calls/CALL_ID/outcome.
                call = unquote(path.split("/")[-2])
                if call in self.model_calls:
                    self.usage[call] = body
                else:
                    self.outcomes.setdefault(call, []).append(body)
            return response
        self.request_ids.append(id)
        self.first_request_at = self.first_request_at or time.monotonic()
        if self.fault:
            return self.fault(attempt)
        if self.around_verdict:
            # The request counts as sent. Its copy is in flight, so cancellation cannot stop it.
            in_flight = copy.deepcopy(attempt)
            attempt.request.send_count += 1
            return self.around_verdict(lambda: self._request_verdict(in_flight, body))
        return self._request_verdict(attempt, body)

    def _request_verdict(self, attempt: Attempt, body: dict[str, Any]) -> Response:
        response = self._send_to_backend(attempt)
        verdict = json.loads(response.body)
        self.requests.append(body)
        if verdict.get("verdict") == "ALLOW":
            self.allowed[attempt.request.id] = describe_call(body["tool"], body["params"])
        if verdict.get("verdict") == "HITL" and verdict["approval"]["id"] not in self.approvals:
            self.approvals[verdict["approval"]["id"]] = body["params"]
            self.pending_approvals.put(verdict["approval"]["id"])
        return response

    def _send_to_backend(self, attempt: Attempt) -> Response:
        if isinstance(self._backend, FakeCluster):
            return self._backend.exchange(attempt.request)
        return super()._exchange(attempt)

    def _connect(self, endpoint: Any, timeout: float) -> Any:
        if isinstance(self._backend, FakeCluster):
            raise ConnectionRefusedError("the fake cluster has no event stream")
        return super()._connect(endpoint, timeout)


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

    def supports(self, feature: str) -> bool:
        return feature not in self.driver.UNSUPPORTED

    @property
    def variants(self) -> tuple[str | None, ...]:
        """The kinds of agent that the driver can build. See `Scenario.variant`."""
        return getattr(self.driver, "VARIANTS", (None,))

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
        self.new_session: Callable[..., Any] = functools.partial(client.session, guard=guard)
        self.session = self.new_session()
        self.tools = Tools()
        self.tools.failure_result = getattr(target.driver, "failure_result", None)
        self.model_calls: list[int | None] = []
        """The output limit of each request that a model has received so far."""
        self.error: BaseException | None = None
        """The exception that ended the agent's most recent run, if any."""
        self._task: asyncio.Future[None] | None = None

    @property
    def runs(self) -> list[tuple[str, int]]:
        """The tool and amount of each tool execution so far."""
        return self.tools.runs

    def run(
        self,
        *calls: tuple[str, int | dict[str, Any]],
        decision: Decision | None = None,
        meanwhile: Callable[[], object] | None = None,
        fault: Fault | None = None,
        while_running: Callable[[], object] | None = None,
        **options: Any,
    ) -> list[str]:
        """Runs an agent that makes `calls` in parallel, and returns the results that its model saw.

        Args:
            decision: The approver's decision about the first pending call.
            meanwhile: A function to call as soon as the agent has started.
            fault: A replacement for every verdict.
            while_running: A function to call as soon as a tool has started.
            options: Further fields of the `Scenario`.
        """
        self.client.fault = fault
        self.tools.started.clear()
        scenario = Scenario(
            self.session, list(calls), self.tools, model_calls=self.model_calls, **options
        )
        self.error = None
        thread = threading.Thread(target=self._run_agent, args=(scenario,), daemon=True)
        thread.start()
        if meanwhile:
            meanwhile()
        if while_running:
            require(self.tools.started.wait(30), "no tool started within 30 seconds")
            while_running()
        if decision:
            self.decide(decision)
        thread.join(45)
        require(not thread.is_alive(), "the agent did not finish within 45 seconds")
        return scenario.model_saw

    def decide(self, decision: Decision) -> None:
        """Waits for an approval request and decides it."""
        try:
            approval = self.client.pending_approvals.get(timeout=20)
        except queue.Empty:
            raise CheckFailed("no approval was requested within 20 seconds") from None
        if callable(decision):
            params = copy.deepcopy(self.client.approvals[approval])
            decision(params)
            decision = f"modified {json.dumps(params)}"
        self._cluster.decide(approval, decision)

    def expect_runs(self, expected: list[tuple[str, int]], context: str = "") -> None:
        """Fails the check unless exactly these tool executions happened, in any order."""
        message = (
            f"expected the executions {expected}, got {self.runs}; agent error: {self.error!r}"
        )
        require(sorted(self.runs) == expected, f"{context}: {message}" if context else message)

    def expect_stop(self, reason: str) -> None:
        """Fails the check unless the most recent run ended with `RunStopped` for this reason."""
        is_stopped = isinstance(self.error, RunStopped) and self.error.reason.startswith(reason)
        require(is_stopped, f"expected RunStopped for {reason}, got {self.error!r}")

    def reported(self, field: str) -> list[Any]:
        """Returns the value of `field` in each outcome report that the client sent."""
        return [report.get(field) for call in self.client.outcomes.values() for report in call]

    def unauthorized_runs(self) -> dict[tuple[str, str], int]:
        """Counts the tool executions that had no ALLOW of their own for the same arguments."""
        received = self.tools.received
        runs = Counter(describe_call(name, encode_params(args).values) for name, args in received)
        return dict(runs - Counter(self.client.allowed.values()))

    def verify(self) -> None:
        """Checks that every execution had its own ALLOW and was reported exactly once."""
        self.client.close()
        unauthorized = self.unauthorized_runs()
        require(
            not unauthorized,
            f"a tool ran without an ALLOW: {unauthorized}; allowed: {[*self.client.allowed.values()]}",
        )
        reports = [len(self.client.outcomes.get(id, [])) for id in self.client.allowed]
        require(
            max(reports, default=0) <= 1 and sum(reports) >= len(self.runs),
            f"{len(self.runs)} executions were reported {reports} times",
        )

    def cancel(self) -> None:
        """Cancels the task of the running async agent."""
        assert self._task
        self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    def cancel_and_wait(self) -> None:
        """Cancels the running async agent, and waits until it has stopped."""
        task = self._task
        assert task
        if not task.done():
            self.cancel()
        wait_until(task.done, "the canceled agent has stopped")

    def halt(self) -> None:
        """Engages the kill switch for this session."""
        self._cluster.halt(self.session.id)
        if isinstance(self._cluster, FakeCluster):
            # The fake cluster has no event stream, so tell the session about the halt directly.
            self.session._watcher.halted = "run_halted:session"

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


def describe_call(tool: str, params: Mapping[str, Any]) -> tuple[str, str]:
    """Returns a comparable form of a call, without the prefix of a name such as `mcp.bank.free`."""
    values = {name: value for name, value in params.items() if name != TYPES_KEY}
    return short_name(tool), dump_json(values)


def wait_until(condition: Callable[[], object], description: str) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        require(time.monotonic() < deadline, f"timed out while waiting until {description}")
        time.sleep(0.01)
