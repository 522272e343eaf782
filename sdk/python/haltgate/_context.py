"""Finds the session that a call belongs to.

A run is stored in a context variable, which asyncio tasks and forked processes inherit. Threads do
not inherit it, so a call on a new thread would escape its run's limits. The first run therefore
wraps `Thread.start` and `ThreadPoolExecutor.submit`, as tracing libraries do.

Each step of a generator uses the context of its consumer, which can differ from step to step. A run
that a generator has entered is therefore also found through the generator's frame on the stack.
"""

from __future__ import annotations

import functools
import inspect
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar, Token
from types import FrameType
from typing import Any, NamedTuple

from haltgate._transport.client_logic import unavailable
from haltgate._transport.http import log

# The value `None` means that the context is known to be outside any run.
_run: ContextVar[Any] = ContextVar("haltgate_run")
_UNKNOWN: Any = object()
_default: Any = None
# Each open run, with the run in which it was entered.
_open_runs: dict[object, object] = {}
# The innermost open run of each generator that has one.
_generator_runs: dict[FrameType, object] = {}
_has_warned = False


class Entry(NamedTuple):
    """The state that `leave` restores."""

    token: Token[Any]
    generator: FrameType | None
    previous_generator_run: object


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


def default() -> Any:
    """Returns the default session, or `None` before `init`."""
    return _default


def set_default(session: Any) -> Any:
    """Replaces the default session, and returns the previous one."""
    global _default
    previous, _default = _default, session
    if _find_run() is _UNKNOWN:
        _run.set(None)
    return previous


def enter(run: object, caller: FrameType) -> Entry:
    """Makes `run` current. `caller` is the frame that called `__enter__` or `__aenter__`."""
    _propagate_to_threads()
    if run not in _open_runs:
        _open_runs[run] = _find_run()
    previous = None
    if generator := _enclosing_generator(caller):
        previous = _generator_runs.get(generator)
        _generator_runs[generator] = run
    return Entry(_run.set(run), generator, previous)


def leave(run: object, entry: Entry) -> None:
    token, generator, previous = entry
    _open_runs.pop(run, None)
    if generator and previous:
        _generator_runs[generator] = previous
    elif generator:
        _generator_runs.pop(generator, None)
    try:
        _run.reset(token)
    except ValueError:
        # A generator or a test fixture can leave its block in another context.
        if _run.get(None) is run:
            _run.set(None if token.old_value is Token.MISSING else token.old_value)


def _find_run() -> Any:
    """Returns the current run, `None` outside any run, or `_UNKNOWN`."""
    run = _run.get(_UNKNOWN)
    if run is _UNKNOWN:
        run = vars(threading.current_thread()).get("_haltgate_run", _UNKNOWN)
    frame = sys._getframe(1) if _generator_runs else None
    while frame:
        if generator_run := _generator_runs.get(frame):
            return run if _is_within(run, generator_run) else generator_run
        frame = frame.f_back
    return run


def _is_within(run: object, outer: object) -> bool:
    """Returns whether `run` is `outer` or was entered inside it."""
    # The loop is bounded, because entering runs again in another order can create a cycle.
    for _ in range(len(_open_runs)):
        if run is outer or run is None:
            break
        run = _open_runs.get(run)
    return run is outer


def _enclosing_generator(caller: FrameType) -> FrameType | None:
    """Returns the frame that has the `with` statement, if it is that of a generator."""
    frame = caller
    # A function with `@contextmanager`, or an `ExitStack`, enters the run for its own caller.
    while frame.f_back and (
        _is_contextlib(frame) or (_is_generator(frame) and _is_contextlib(frame.f_back))
    ):
        frame = frame.f_back
    return frame if _is_generator(frame) else None


def _is_contextlib(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__") == "contextlib"


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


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
            # The context follows work that the thread passes to an event loop. The attribute covers
            # code on the thread that has an empty context, such as a greenlet.
            vars(thread)["run"] = functools.partial(_call_in, run, thread.run)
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
