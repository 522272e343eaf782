"""The blocking client: `Haltgate`, its sessions and their calls."""

from __future__ import annotations

import atexit
import functools
import inspect
import os
import random
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ParamSpec, TypeVar

from haltgate._core import Attempt, Cluster, Money, Steps, Wait, closed
from haltgate._http import Connection, Credentials, Endpoint, Lost, Path, Reply, Request
from haltgate._outbox import Outbox
from haltgate._session import BaseCall, BaseSession, Signature, told
from haltgate.verdict import Verdict

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Hub = TypeVar("Hub", bound="Haltgate")


class Haltgate:
    """A cluster as one agent sees it. Threads share it, and forked processes may go on with it."""

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        api_key: str | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        ca: Path | None = None,
        timeout: float = 1.0,
        journal: Path | None = None,
    ) -> None:
        """`endpoints`: https:// addresses of nodes, or unix:// and the path of a node's socket, in a list or with commas between them.

        `api_key`, or `cert` with its `key`, say who asks; `ca` is the authority of the nodes' certificates, where it is not one
        that this machine trusts. `timeout`: seconds for a decision, over all nodes; each has a quarter of it to answer, and a
        longer one makes a kill switch that much slower where a node hangs. `journal`: a folder in which reports outlive a crash.
        """
        self._cluster = Cluster(endpoints, timeout)
        self._credentials = Credentials(api_key, cert, key, ca)
        if not api_key and any(endpoint.socket for endpoint in self._cluster.endpoints):
            raise ValueError("a socket needs an api_key: no certificate is shown there")
        self._journal = journal
        self._start()
        if journal:
            _ = self._outbox
        _clients.add(self)

    @classmethod
    def from_env(cls, *, timeout: float = 1.0, journal: Path | None = None) -> Haltgate:
        """By HALTGATE_URL; HALTGATE_API_KEY, or HALTGATE_CERT and HALTGATE_KEY; HALTGATE_CA."""
        return cls(**environment(), timeout=timeout, journal=journal)

    def session(
        self,
        key: str | None = None,
        *,
        agent: str | None = None,
        guard: str | None = None,
        framework: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Session:
        """One run. Whoever names the same `key` again, on any machine, goes on with the same session."""
        return Session(self, run(key, agent, guard, framework, metadata))

    def close(self, within: float = 2.0) -> None:
        """Waits until all is reported, or so many seconds. A process that ends does so by itself."""
        if self._sending:
            self._sending.flush(within)
        for endpoint in list(self._idle):
            self._forget(endpoint)

    def __enter__(self: Hub) -> Hub:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self) -> None:
        """What a process has for itself. After a fork the parent's connections, locks and reports are left alone."""
        self._cluster.start()
        self._idle: dict[Endpoint, list[Connection]] = {}
        self._sending: Outbox | None = None
        # Handlers of signals report, too.
        self._starting = threading.RLock()

    @property
    def _outbox(self) -> Outbox:
        with self._starting:
            if self._sending is None:
                self._sending = Outbox(self._send, self._journal)
                # A child of multiprocessing ends without atexit.
                process: Any = sys.modules.get("multiprocessing")
                if process and process.parent_process():
                    process.util.Finalize(None, _last, exitpriority=0)
            return self._sending

    def _send(self, request: Request) -> None:
        self._run(self._cluster.ask(request, lambda answer: None))

    def _run(self, steps: Steps[T]) -> T:
        with closed(steps):
            try:
                step = next(steps)
                while True:
                    if not isinstance(step, Attempt):
                        time.sleep(step)
                        step = next(steps)
                        continue
                    try:
                        reply = self._exchange(step)
                    except Exception as error:
                        step = steps.throw(error)
                    else:
                        step = steps.send(reply)
            except StopIteration as end:
                value: T = end.value
                return value

    def _exchange(self, attempt: Attempt) -> Reply:
        idle = self._idle.setdefault(attempt.endpoint, [])
        try:
            connection = idle.pop()
        except IndexError:
            connection = Connection(attempt.endpoint, self._credentials, attempt.to_connect())
        try:
            reply = connection.ask(attempt.request, attempt.to_answer())
        except BaseException:
            # Those that waited beside it are most likely lost, too.
            connection.close()
            self._forget(attempt.endpoint)
            raise
        if connection.http.next():
            idle.append(connection)
        else:
            connection.close()
        return reply

    def _forget(self, endpoint: Endpoint) -> None:
        for connection in self._idle.pop(endpoint, []):
            connection.close()

    @contextmanager
    def _connect(self) -> Iterator[Connection]:
        """A connection of its own to any node."""
        connection = Connection(random.choice(self._cluster.endpoints), self._credentials, self._cluster.timeout)
        try:
            yield connection
        finally:
            connection.close()


class Session(BaseSession):
    """A session whose calls ask first."""

    _hub: Haltgate

    def ask(
        self,
        tool: str,
        params: Mapping[str, Any],
        *,
        id: str | None = None,
        estimate: Money | None = None,
        wait: Wait | None = None,
        tags: Mapping[str, str] | None = None,
        model: str | None = None,
        estimated_tokens: int | None = None,
        dry_run: bool = False,
        follow_approval: bool = False,
    ) -> Verdict:
        """May this call run? Whoever runs it says so with `report(verdict.request_id, …)`.

        `id` names the call: asked again by the same one, it is the same call, decided and charged once. `estimate`: dollars. `wait`:
        how long to wait for people where they are asked (`"5m"`, or seconds). `follow_approval` is for callers that cannot repeat an id.

        Raises Unavailable where there is no valid answer, and nothing for a verdict.
        """
        asked = {"tool": tool, "params": dict(params), "tags": tags, "model": model, "estimated_tokens": estimated_tokens}
        flags = {"dry_run": dry_run or None, "follow_approval": follow_approval or None}
        return self._hub._run(self._ask(id, wait, estimate, **asked, **flags))

    def call(
        self,
        tool: str,
        params: Mapping[str, Any],
        *,
        id: str | None = None,
        estimate: Money | None = None,
        wait: Wait | None = None,
        tags: Mapping[str, str] | None = None,
        model: str | None = None,
        estimated_tokens: int | None = None,
        follow_approval: bool = False,
    ) -> Call:
        """`with s.call("pay", {"amount": 5}) as call:` runs its block only where the call may, and reports how it ended.

        Raises Denied, Held while a person is asked, Unavailable where there is no valid answer. The arguments are those of `ask`.
        """
        return Call(self, tool, params, id, estimate, wait, tags, follow_approval, model, estimated_tokens)

    def guard(
        self, tool: str | None = None, *, estimate: Money | Callable[..., Money] | None = None, wait: Wait | None = None
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Has a function ask before each call. Its arguments by name are the params; `estimate` may be a function of them."""

        def guarded(function: Callable[P, R]) -> Callable[P, R]:
            signature = Signature(function, is_awaited=False)

            @functools.wraps(function)
            def run(*args: P.args, **kwargs: P.kwargs) -> R:
                price = estimate(*args, **kwargs) if callable(estimate) else estimate
                params = signature.params(args, kwargs)
                with self.call(tool or function.__name__, params, estimate=price, wait=wait) as call:
                    bound = signature.arguments(call.params)
                    result = function(*bound.args, **bound.kwargs)
                    call.done(result=result)
                    return result

            return run

        return guarded

    def on_halt(self, callback: Callable[[str], object]) -> None:
        """Calls it with the reason, in a thread of its own, once the session, its agent, its organization or everything is halted; or at
        once, where that is so already. Again only after a release. What it raises is logged."""
        if inspect.iscoroutinefunction(callback):
            raise TypeError("nobody would await it: an async callback needs a session of AsyncHaltgate")

        def listener(reason: str) -> None:
            try:
                threading.Thread(target=told, args=(callback, reason), name="haltgate-halt", daemon=True).start()
            except RuntimeError:
                # There are no more threads, and it is needed now.
                told(callback, reason)

        self._listen(listener)

    def __enter__(self) -> Session:
        self._hub._run(self._open())
        return self

    def __exit__(self, *_: object) -> None:
        self._leave()


class Call(BaseCall):
    """What `Session.call` gives."""

    _session: Session

    def _begin(self) -> Call:
        self._session._hub._run(self._enter())
        return self

    def __enter__(self) -> Call:
        self._begin()
        self._running = self._span.current()
        self._running.__enter__()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._leave(error)
        self._running.__exit__(None, None, None)


def environment() -> dict[str, Any]:
    url = os.environ.get("HALTGATE_URL")
    if not url:
        raise ValueError("HALTGATE_URL is not set: it names the nodes, such as https://haltgate.example:8443")
    names = {"api_key": "HALTGATE_API_KEY", "cert": "HALTGATE_CERT", "key": "HALTGATE_KEY", "ca": "HALTGATE_CA"}
    if os.environ.get("HALTGATE_API_KEY"):
        # Whoever has an operator's certificate for the command line is no operator here.
        del names["cert"], names["key"]
    return {"endpoints": url, **{name: os.environ.get(variable) or None for name, variable in names.items()}}


def run(
    key: str | None, agent: str | None, guard: str | None, framework: str | None, metadata: Mapping[str, str] | None
) -> dict[str, Any]:
    return {"session_key": key, "agent": agent, "guard": guard, "framework": framework, "metadata": metadata}


# Those that have something to say stay until it is said.
_clients: weakref.WeakSet[Haltgate] = weakref.WeakSet()


def _forked() -> None:
    for client in _clients:
        client._start()


@atexit.register
def _last() -> None:
    until = time.monotonic() + 2
    for client in list(_clients):
        client.close(until - time.monotonic())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)
