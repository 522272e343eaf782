"""Finds the session that a call belongs to.

A run is stored in a context variable, which asyncio tasks and forked processes inherit. Threads do
not inherit it, so a call on a new thread would escape its run's limits. The first run therefore
wraps `Thread.start` and `ThreadPoolExecutor.submit`, as tracing libraries do.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from contextvars import ContextVar, Token
from typing import Any

from haltgate._client_logic import unavailable
from haltgate._http import log

# The value `None` means that the context is known to be outside any run.
_run: ContextVar[Any] = ContextVar("haltgate_run")
_UNKNOWN: Any = object()
_default: Any = None
_open_runs: set[object] = set()
_has_warned = False


def current(warns: bool = True) -> Any:
    """Returns the current run or the default session, or raises `Unavailable` if there is none."""
    global _has_warned
    if _default is None:
        raise unavailable("not_initialized", "Haltgate is not running; call haltgate.init() first")
    run = _find_run()
    if run is not _UNKNOWN:
        return run or _default
    thread = threading.current_thread()
    if warns and _open_runs and not _has_warned and thread is not threading.main_thread():
        _has_warned = True
        log.warning(
            "the thread %s was not started inside haltgate.run(), so its calls have the limits of "
            "init(); if they belong to a run, pass its context with contextvars.copy_context().run",
            thread.name,
        )
    return _default


def is_initialized() -> bool:
    return _default is not None


def set_default(session: Any) -> Any:
    """Replaces the default session, and returns the previous one."""
    global _default
    previous, _default = _default, session
    if _find_run() is _UNKNOWN:
        _run.set(None)
    return previous


def enter(run: object) -> Token[Any]:
    """Makes `run` current, and returns the token for `leave`."""
    _propagate_to_threads()
    _open_runs.add(run)
    return _run.set(run)


def leave(run: object, token: Token[Any]) -> None:
    _open_runs.discard(run)
    try:
        _run.reset(token)
    except ValueError:
        # A generator or a test fixture can leave its block in another context.
        if _run.get(None) is run:
            _run.set(None if token.old_value is Token.MISSING else token.old_value)


def _find_run() -> Any:
    run = _run.get(_UNKNOWN)
    return vars(threading.current_thread()).get("_haltgate_run", run) if run is _UNKNOWN else run


@functools.cache
def _propagate_to_threads() -> None:
    from concurrent.futures import ThreadPoolExecutor

    start = threading.Thread.start
    submit: Any = ThreadPoolExecutor.submit

    @functools.wraps(start)
    def start_in_run(thread: threading.Thread) -> None:
        run = _find_run()
        # The package's own threads must not keep a session alive.
        is_internal = thread.name.startswith("haltgate-") and thread.name != "haltgate-halt"
        if run and run is not _UNKNOWN and not is_internal:
            vars(thread)["_haltgate_run"] = run
        start(thread)

    @functools.wraps(submit)
    def submit_in_run(pool: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        # A pool's threads serve many runs, so each piece of work carries its own. An
        # `InterpreterPoolExecutor` is a subclass whose work cannot refer to a session.
        if type(pool).__name__ != "InterpreterPoolExecutor":
            run = _find_run()
            function = functools.partial(_call_in, None if run is _UNKNOWN else run, function)
        return submit(pool, function, *args, **kwargs)

    threading.Thread.start = start_in_run  # type: ignore[method-assign, assignment]
    ThreadPoolExecutor.submit = submit_in_run  # type: ignore[method-assign]


def _call_in(run: object, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    token = _run.set(run)
    try:
        return function(*args, **kwargs)
    finally:
        _run.reset(token)
