"""`init`, `run` and `guard`, which protect a program without an explicit client or session.

`init` connects the process to a cluster or to a private node, and opens the default session.
Guarded functions, model clients and adapters look up their session at the time of each call, so
they can be created before `init` and can serve many runs.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import warnings
from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal, TypeVar, overload

from haltgate import _auto_metering, _context
from haltgate._approvals import ApprovalCallback, Approver
from haltgate._client_logic import Money, Wait, parse_wait
from haltgate._guard import guard_decorator
from haltgate._http import StrPath
from haltgate._limits import (
    Limits,
    collect_limits,
    copy_limits,
    default_rules,
    dollars,
    has_prices,
    read_guard_file,
)
from haltgate._local_guards import delete_guards, numeric_limits, store_guards
from haltgate._private_node import LocalClient, NodeAddress, PrivateNode
from haltgate._run import Run
from haltgate.client import Haltgate

F = TypeVar("F", bound=Callable[..., Any])
Price = Money | float
"""An amount in US dollars that can also be a `float` or an `int`."""

_node: PrivateNode | None = None
# Whether any guarded function has an estimate.
_has_priced_tool = False
# Whether the warning about a budget without prices has been issued since `init`, or is needless.
_has_warned = False
# The callback that a spawned worker passed to `init` while it imported the main module.
_worker_callback: ApprovalCallback | None = None


def init(
    *,
    budget_usd: Money | float | None = None,
    allowed_tools: Collection[str] | None = None,
    allowed_models: Collection[str] | None = None,
    max_repeats: int | None = None,
    max_calls: int | None = None,
    timeout: Wait | None = None,
    guard_file: StrPath | None = None,
    limits: Mapping[str, Any] | None = None,
    approvals: Literal["terminal", "console"] | ApprovalCallback | None = None,
    data_dir: StrPath | None = None,
    key: str | None = None,
    meter_models: bool = True,
) -> None:
    """Starts Haltgate for this program, and sets the limits of the calls outside any `run`.

    If `HALTGATE_URL` is set, the program uses that cluster, where the limits can only tighten the
    operator's guards. While the cluster is unreachable, every call is denied. Otherwise this
    function starts a private node, which exits with the program and is never restarted.

    Unless the guard file or `limits` has its own `rules`, the default rules also apply. They deny
    destructive shell commands in parameters named `command` or `cmd`, and destructive statements
    in parameters named `sql`.

    Worker processes share the limits and the budget. Calling `init` again shuts down the earlier
    configuration and starts over.

    Args:
        budget_usd: The most that the calls may spend in total, in US dollars, such as `"5.00"`.
            The first call of a tool warns in local mode if nothing has a price.
        allowed_tools: The names or patterns of the tools that may be called. The default is all.
        allowed_models: The names or patterns of the models that may be called. The default is all.
        max_repeats: The number of consecutive identical calls that may run. The default is 4. On a
            cluster, it can only lower the operator's limit.
        max_calls: The number of calls that may run.
        timeout: The time after the first call at which further calls are denied.
        guard_file: The path of a guard file with further limits and rules.
        limits: Further limits and rules, with the keys of a guard file.
        approvals: Who decides the calls that need approval in local mode: the person at the
            terminal, a person in the web console, or a function that receives an `ApprovalRequest`
            and returns `True` to approve it. The default is the terminal if standard input is one.
            Otherwise such calls raise `ApprovalPending`. On a cluster, calls always wait for the
            cluster's approvers instead.
        data_dir: A directory in which the private node stores its state and its audit log. By
            default, they are in memory. A cluster ignores this option.
        key: A name for the default session. Using the same key again continues with the same
            limits and spending. The default is `"default"` for a private node with `data_dir`, and
            otherwise a new key.
        meter_models: Whether the requests of all `openai`, `anthropic` and `google-genai` clients
            in the process count against the current session, as with `Session.wrap`.

    Raises:
        TypeError: An option is unknown or has the wrong type.
        ValueError: An option or the guard file is invalid, or `HALTGATE_REQUIRE_CLUSTER=1` is set
            without `HALTGATE_URL`.
        FileNotFoundError: The `haltgate` executable is needed and is not installed.
        RuntimeError: The private node cannot start.
    """
    global _node, _has_warned, _worker_callback
    if not (approvals in (None, "terminal", "console") or callable(approvals)):
        raise ValueError(f'approvals must be "terminal", "console" or a function: {approvals!r}')
    if not isinstance(data_dir, (str, os.PathLike, type(None))) or data_dir == "":
        raise TypeError(f"data_dir must be the path of a directory, not {data_dir!r}")
    if not isinstance(meter_models, bool):
        raise TypeError(f"meter_models must be True or False, not {meter_models!r}")
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        # A spawned worker is importing the main module again. It joins its parent in
        # `_join_parent`, because a node of its own would give it a second budget.
        _worker_callback = approvals if callable(approvals) else _worker_callback
        return
    sets = collect_limits(
        budget_usd, allowed_tools, allowed_models, max_repeats, max_calls, timeout, None
    )
    limits = copy_limits(limits)
    _check_key(key)
    guards: list[Limits] = []
    if client := _cluster_client():
        sets += [limits] if limits else []
        sets += [] if guard_file is None else [read_guard_file(guard_file)]
    _stop()
    try:
        approver = None
        if not client:
            _node = PrivateNode(data_dir, has_console=approvals == "console")
            client, approver = LocalClient(_node.address), Approver(_node.address, approvals)
            key = key or ("default" if data_dir else None)
            if data_dir:
                delete_guards(_node.address)
            guards = store_guards(_node.address, limits, guard_file, max_repeats)
            sets = [{k: v for k, v in each.items() if k != "max_repeat_calls"} for each in sets]
            sets += [numeric_limits(_node.address, each) for each in guards]
        sets = [*filter(None, sets), *default_rules([*sets, *guards])]
        session = Run(client, key, sets, approver)
        session._raise_if_invalid(client._run(session._try_open()))
    except BaseException:
        _stop()
        raise
    _activate(session, meter_models)
    _has_warned = any(map(has_prices, guards))


def run(
    *,
    budget_usd: Money | float | None = None,
    allowed_tools: Collection[str] | None = None,
    allowed_models: Collection[str] | None = None,
    max_repeats: int | None = None,
    max_calls: int | None = None,
    timeout: Wait | None = None,
    guard_file: StrPath | None = None,
    limits: Mapping[str, Any] | None = None,
    key: str | None = None,
) -> Run:
    """Returns a context manager whose block has its own session, for `with` or `async with`.

    The run inherits the limits of `init` and of an enclosing run, and its arguments can only
    tighten them. It starts with no spending and no history, and what it spends does not count
    against the budget of `init` or of an enclosing run.

    The run covers the asyncio tasks, threads and processes that its block starts, and the work that
    the block submits to a `ThreadPoolExecutor`. The arguments are those of `init`.

    Raises:
        Unavailable: `init` has not been called (`not_initialized`).
        TypeError: An option is unknown or has the wrong type.
        ValueError: An option or the guard file is invalid. Entering the block can also raise it.
    """
    sets = collect_limits(
        budget_usd, allowed_tools, allowed_models, max_repeats, max_calls, timeout, limits
    )
    _check_key(key)
    return _current(warns=False)._child(key, sets, guard_file)


@overload
def guard(tool: F, /) -> F: ...
@overload
def guard(
    tool: str | None = None,
    *,
    estimate: Price | Mapping[str, Price] | Callable[..., Price] | None = None,
    wait: Wait | None = None,
    exclude: Collection[str] = (),
    dispatcher: bool | None = None,
) -> Callable[[F], F]: ...
def guard(
    tool: Any = None,
    *,
    estimate: Price | Mapping[str, Price] | Callable[..., Price] | None = None,
    wait: Wait | None = None,
    exclude: Collection[str] = (),
    dispatcher: bool | None = None,
) -> Any:
    """Returns a decorator that runs a function only if the current session allows the call.

    Write `@guard()` or `@guard` above a function, method, coroutine or generator, before or after
    `init`. The function's arguments become the call's parameters, as with `Session.guard`. A call
    that may not run raises `Denied`, and so does a call before `init`.

    A dispatcher such as `call_tool(name, args)` runs many tools. Its first argument is the name of
    the tool. Its second holds the parameters, as a mapping, as JSON text or as `**kwargs`. Further
    arguments are not evaluated.

    Args:
        tool: The name of the tool. The default is the name of the function.
        estimate: The cost of a call in US dollars, a mapping from tool names to costs, or a
            function that computes the cost from the guarded function's arguments.
        wait: How long a call may wait for approval. By default, it waits until the request expires.
        exclude: The names of parameters that the application supplies, such as a database
            connection. They are not sent, so rules and approvers do not see them.
        dispatcher: Whether the function is a dispatcher. By default, it is one if both its name and
            its first two parameters say so, as in `call_tool(name, args)` or
            `dispatch(tool, **kwargs)`.

    Raises:
        ValueError: `estimate` or `wait` is invalid, or `exclude` names an unknown parameter.
    """
    global _has_priced_tool
    if callable(tool) or isinstance(tool, (classmethod, staticmethod)):
        return guard(estimate=estimate, wait=wait, exclude=exclude, dispatcher=dispatcher)(tool)
    _has_priced_tool |= estimate is not None
    parse_wait(wait)
    price = _exact_estimate(estimate)
    return guard_decorator(_session_for_tool, tool, price, wait, exclude, dispatcher=dispatcher)


def current_session() -> Run:
    """Returns the session of the innermost `run`, or else the default session of `init`.

    Raises:
        Unavailable: `init` has not been called (`not_initialized`).
    """
    return _current(warns=True)


def shutdown() -> None:
    """Ends the default session, sends the remaining reports and stops the private node.

    This happens automatically when the program exits. Afterward, guarded functions are denied and
    model clients are not metered, until `init` is called again. In a worker process, this function
    leaves the parent's session and node running.
    """
    _stop()
    _auto_metering.disable()


def _current(warns: bool) -> Run:
    session: Run = _context.current(warns)
    return session


def _session_for_tool() -> Run:
    global _has_warned
    session = current_session()
    if session._may_have_unused_budget:
        session._may_have_unused_budget = False
        if not (_has_priced_tool or _has_warned or _auto_metering.has_clients()):
            _has_warned = True
            warnings.warn(
                "haltgate: a budget is set, but nothing has a price, so the budget cannot stop "
                'anything; state the cost of a tool, as in @haltgate.guard(estimate="0.01")',
                stacklevel=4,
            )
    return session


def _exact_estimate(estimate: Any) -> Any:
    """Converts the amounts in an `estimate` option, which may be floats, to decimal strings."""
    if callable(estimate):
        return lambda *args, **kwargs: _exact_estimate(estimate(*args, **kwargs))
    if isinstance(estimate, Mapping):
        return {tool: dollars("estimate", amount) for tool, amount in estimate.items()}
    return None if estimate is None else dollars("estimate", estimate)


def _check_key(key: object) -> None:
    if key is not None and not (isinstance(key, str) and key):
        raise TypeError(f"key must be a string that is not empty, not {key!r}")


def _cluster_client() -> Haltgate | None:
    """Returns the client for the configured cluster, or `None` to select local mode."""
    if os.environ.get("HALTGATE_URL"):
        return Haltgate.from_env()
    if os.environ.get("HALTGATE_REQUIRE_CLUSTER", "").lower() not in ("", "0", "false"):
        raise ValueError(
            "HALTGATE_REQUIRE_CLUSTER forbids local mode, but HALTGATE_URL is not set; "
            "set it to a node's URL, such as https://HOST:8443"
        )
    return None


def _activate(session: Run, meter_models: bool) -> None:
    global _has_warned
    _has_warned = False
    _context.set_default(session)
    _auto_metering.enable() if meter_models else _auto_metering.disable()
    # multiprocessing copies this dictionary to every process that it starts.
    vars(multiprocessing.current_process())["_config"]["haltgate"] = _Inheritance()


def _stop() -> None:
    global _node
    node, _node = _node, None
    try:
        if session := _context.set_default(None):
            session._exit()
            session._transport.close()
    finally:
        if node:
            node.stop()


@atexit.register
def _stop_at_exit() -> None:
    # multiprocessing may wait for its workers only after this handler, and they need the node.
    if _node and _node.is_owned:
        for worker in multiprocessing.active_children():
            if not worker.daemon:
                worker.join()
    _stop()


class _Inheritance:
    """Gives a spawned worker the current session, when multiprocessing pickles its `Process`."""

    def __reduce__(self) -> tuple[Any, ...]:
        if not _context.is_initialized():
            return _Inheritance, ()
        session = _current(warns=False)
        approver = session._approver
        local = approver and (approver.node, approver.mode, approver.terminal)
        return _join_parent, (session._key, session._limits, local, _auto_metering.is_enabled())


def _join_parent(
    key: str,
    sets: list[dict[str, Any]],
    local: tuple[NodeAddress, str, str | None] | None,
    meter_models: bool,
) -> _Inheritance:
    approver = None
    if local:
        node, mode, terminal = local
        approver = Approver(node, None)
        approver.mode, approver.terminal = mode, terminal
        # The main module may be imported only after this function has returned.
        approver.find_callback = lambda: _worker_callback
    session = Run(LocalClient(local[0]) if local else Haltgate.from_env(), key, sets, approver)
    session._owner_pid = -1
    session._may_have_unused_budget = False
    _activate(session, meter_models)
    return _Inheritance()
