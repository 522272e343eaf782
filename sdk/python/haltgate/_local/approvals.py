"""Puts the pending calls of a private node to the terminal, a callback or the web console.

The request that the approver sees comes from the node, and the decision carries its digest. An
approval therefore applies to exactly the call that was shown. Anything but an explicit yes,
including an exception in a callback, rejects the call.
"""

from __future__ import annotations

import inspect
import os
import select
import threading
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from time import monotonic, time
from typing import Any

from haltgate._local.private_node import NodeAddress
from haltgate._params import dump_json
from haltgate._transport.blocking import run_in_thread
from haltgate._transport.client_logic import Steps, parse_strict_json
from haltgate._transport.http import log
from haltgate.verdict import Verdict

# How often a prompt checks whether it is still needed, in seconds.
_POLL_INTERVAL = 0.05
# The fields of `haltgate approvals show` that describe a proposal.
_PROPOSAL_FIELDS = (
    "purpose",
    "evidence",
    "alternatives",
    "declared_type",
    "declared_blast_radius",
    "declared_irreversible",
)


@dataclass(frozen=True, slots=True)
class ApprovalRequest:
    """A call that needs approval, as the `approvals` callback of `init` receives it.

    The callback can be a regular or an async function. It approves the call by returning `True`.
    Any other result, or an exception, rejects the call.
    """

    id: str
    """The approval ID."""
    tool: str
    """The name of the tool."""
    params: dict[str, Any] = field(repr=False)
    """The JSON form of the call's arguments. Secret values are masked."""
    reason: str
    """The code of the rule that requires approval, such as `policy:large-payment`."""
    message: str
    """An explanation for the approver. It includes the agent's proposal, if there is one."""
    estimate: str
    """The expected cost in US dollars."""


ApprovalCallback = Callable[[ApprovalRequest], bool | Awaitable[bool]]
"""A regular or async function that receives an `ApprovalRequest` and returns `True` to approve."""


class Approver:
    """Decides the approval requests of one private node."""

    def __init__(self, node: NodeAddress, choice: str | ApprovalCallback | None) -> None:
        self.node = node
        self.terminal = _find_terminal(is_required=choice == "terminal")
        """The path of the terminal device, if there is one."""
        self.mode = "callback" if callable(choice) else choice or ""
        """One of `terminal`, `console` and `callback`, or empty if there is no approver."""
        if self.mode in ("", "terminal"):
            self.mode = "terminal" if self.terminal else ""
        if choice == "terminal" and not self.terminal:
            log.warning("there is no terminal, so calls that need approval raise ApprovalPending")
        self.find_callback: Callable[[], ApprovalCallback | None] = lambda: (
            choice if callable(choice) else None
        )

    def ask(self, verdict: Verdict, wait: float, is_async: bool) -> Steps[bool]:
        """Presents a pending call, and returns `False` if the caller must wait for the decision."""
        question = _Question(self, verdict, wait)
        if not is_async:
            return question.ask()
        import asyncio

        task = asyncio.ensure_future(question.ask_async())
        try:
            while not task.done():
                yield 0.005
            return task.result()
        finally:
            question.canceled.set()
            task.cancel()


class _Question:
    """One approval request on its way to the approver."""

    def __init__(self, approver: Approver, verdict: Verdict, wait: float) -> None:
        assert verdict.approval
        self._approver, self._node, self._verdict = approver, approver.node, verdict
        self._id, self._deadline = verdict.approval.id, monotonic() + wait
        self._callback = approver.find_callback()
        self.canceled = threading.Event()

    def ask(self) -> bool:
        """Does the work of `Approver.ask` on this thread."""
        if self._approver.mode == "console":
            log.warning(
                "Haltgate: a call needs approval; open %s within a minute, and accept the "
                "certificate, which the private node has signed itself",
                self._node.command("console")["url"],
            )
            return False
        if not self._callback and self._approver.mode != "terminal":
            return True
        request = self._load()
        if not self._callback:
            self._record(self._prompt(request))
            return True
        answer: Any = False
        try:
            answer = self._callback(request)
            if inspect.isawaitable(answer):
                answer = _await_on_new_loop(answer)
        except Exception:  # noqa: BLE001 (the application's function can raise anything)
            log.exception("the approvals callback failed, so the call is rejected")
        self._record(answer is True)
        return True

    async def ask_async(self) -> bool:
        """Works like `ask`, but runs an async callback on the caller's event loop."""
        if not self._callback:
            return await run_in_thread(self.ask)
        callback, request = self._callback, await run_in_thread(self._load)
        answer: Any = False
        try:
            answer = await run_in_thread(lambda: callback(request))
            if inspect.isawaitable(answer):
                answer = await answer
        except Exception:  # noqa: BLE001 (the application's function can raise anything)
            log.exception("the approvals callback failed, so the call is rejected")
        await run_in_thread(lambda: self._record(answer is True))
        return True

    def _load(self) -> ApprovalRequest:
        shown = self._node.command("approvals", "show", self._id)
        self._digest = shown["info_digest"]
        self._deadline = min(self._deadline, monotonic() + shown["expires_at_ns"] / 1e9 - time())
        explanation = [shown["rule_message"] or self._verdict.message, shown["findings"]]
        if proposal := {name: shown[name] for name in _PROPOSAL_FIELDS if shown.get(name)}:
            explanation.append(f"The agent's proposal: {dump_json(proposal, sort_keys=False)}")
        return ApprovalRequest(
            self._id,
            shown["tool"] or shown["model"],
            parse_strict_json((shown["params"] or "{}").encode()),
            shown["reason"],
            " ".join(filter(None, explanation)),
            shown["estimate_usd"],
        )

    def _record(self, answer: bool | None) -> None:
        """Sends the decision, if there is one. The node's next verdict shows whether it counted."""
        if answer is None or self.canceled.is_set() or monotonic() > self._deadline:
            return
        decision = "approve" if answer else "reject"
        try:
            self._node.command("approvals", decision, self._id, "--info-digest", self._digest)
        except ValueError as error:
            log.warning("cannot %s the request %s: %s", decision, self._id, error)

    def _prompt(self, request: ApprovalRequest) -> bool | None:
        """Returns the answer from the terminal, or `None` if none arrived in time."""
        import fcntl
        import termios

        assert self._approver.terminal
        with ExitStack() as stack:
            # Threads and workers take turns, by locking the directory of the node's socket.
            lock = os.open(os.path.dirname(self._node.url.removeprefix("unix://")), os.O_RDONLY)
            stack.callback(os.close, lock)
            while True:
                with suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                if self.canceled.wait(_POLL_INTERVAL) or monotonic() > self._deadline:
                    return None
            # A process that was forked during the prompt would otherwise keep the lock.
            stack.callback(fcntl.flock, lock, fcntl.LOCK_UN)
            terminal = os.open(self._approver.terminal, os.O_RDWR | os.O_NOCTTY)
            screen = stack.enter_context(open(terminal, "w", errors="backslashreplace"))
            # Input that was typed before the question appeared is not an answer to it.
            termios.tcflush(terminal, termios.TCIFLUSH)
            print(_describe(request), end="", file=screen, flush=True)
            while not select.select([terminal], [], [], _POLL_INTERVAL)[0]:
                if self.canceled.is_set() or monotonic() > self._deadline:
                    print("\nThe call is no longer waiting.", file=screen)
                    return None
            return os.read(terminal, 1024).strip().lower() in (b"y", b"yes")


def _describe(request: ApprovalRequest) -> str:
    """Returns the prompt. It omits nothing, and a model's text cannot control the terminal."""
    lines = [
        "",
        f"Haltgate: a call to {request.tool} needs your approval.",
        f"  Reason: {request.message} ({request.reason})",
        f"  Estimated cost: ${request.estimate}",
        "  Arguments:" if request.params else "  Arguments: none",
        *(f"    {dump_json(name)}: {dump_json(value)}" for name, value in request.params.items()),
        f"Allow this call to {request.tool}? [y/N] ",
    ]
    return "\n".join(
        "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line)
        for line in lines
    )


def _find_terminal(is_required: bool) -> str | None:
    """Returns the path of standard input's terminal or, if one is required, of any terminal."""
    with suppress(OSError):
        return os.ttyname(0)
    if is_required:
        with suppress(OSError):
            os.close(os.open("/dev/tty", os.O_RDWR))
            return "/dev/tty"
    return None


def _await_on_new_loop(awaitable: Awaitable[bool]) -> bool:
    """Awaits on another thread, because this one may be running an event loop, as in Jupyter."""
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    async def result() -> bool:
        return await awaitable

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, result()).result()
