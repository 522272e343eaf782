"""Makes the budget of `init` or of a run a total that includes the runs inside it.

Each run has its own session, and the cluster knows no relation between them. Delegation would
provide one, but its children are few and short-lived, and cannot have their own rules. Charging a
call to several sessions would count it several times for the agent and the organization.

On a private node, the budget of `init` is therefore also the node's budget `total`, which applies
to all sessions. Every other enclosing budget is a `Total`, which this process checks.
"""

from __future__ import annotations

import functools
import json
import threading
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

from haltgate._local.limits import Limits, dollars
from haltgate._local.private_node import NodeAddress
from haltgate._transport.http import StrPath, log

_NODE_BUDGET = "org/local/budget/total"
# The file in a data directory that has the node's spending at the first use of each key.
_STARTS_FILE = "budget-starts.json"


class Balance(NamedTuple):
    """What a session has neither spent nor reserved. The most recent balance is the greatest."""

    number: int
    """The position of the request that read it, because responses can overtake each other."""
    amount: Decimal


class Total:
    """The balances of a session, which is its owner, and of the sessions inside it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._latest: dict[str, Balance] = {}
        # The first balance of each inner session that is open.
        self._first: dict[str, Decimal] = {}
        self._owner = ""
        self._spent_by_ended = Decimal(0)

    @property
    def is_exceeded(self) -> bool:
        with self._lock:
            used = sum(first - self._latest[id].amount for id, first in self._first.items())
            return self._spent_by_ended + used > self._latest[self._owner].amount

    @property
    def session_ids(self) -> list[str]:
        with self._lock:
            return list(self._latest)

    def add(self, id: str, balance: Balance, is_owner: bool = False) -> None:
        with self._lock:
            self._latest[id] = max(balance, self._latest.get(id, balance))
            if is_owner:
                self._owner = id
            elif id != self._owner:
                self._first.setdefault(id, balance.amount)

    def update(self, id: str, balance: Balance) -> None:
        with self._lock:
            if id in self._latest:
                self._latest[id] = max(balance, self._latest[id])

    def remove(self, id: str) -> None:
        with self._lock:
            if id in self._first:
                self._spent_by_ended += self._first.pop(id) - self._latest.pop(id).amount


@functools.cache
def warn_about_worker(pid: int) -> None:
    """Warns once for each process that it cannot share a total with other processes."""
    log.warning(
        "the worker process %d checks its Haltgate budget by itself, so all processes together can "
        "spend more; to share one budget, set HALTGATE_URL to a node, and give the agent a budget "
        "there with `haltgate budget set`",
        pid,
    )


def lowest_budget(sets: list[Limits]) -> Decimal | None:
    budgets = [each["budget_usd"] for each in sets if each.get("budget_usd")]
    return min((Decimal(dollars("budget_usd", each)) for each in budgets), default=None)


def set_node_budget(
    node: NodeAddress, budget: Decimal | None, data_dir: StrPath | None, key: str | None
) -> None:
    """Limits the total of all sessions on a private node. A new key starts a new total."""
    if data_dir is not None:
        file = Path(data_dir).expanduser() / _STARTS_FILE
        starts = json.loads(file.read_text()) if file.exists() else {}
        balance = node.command("budget", "set", _NODE_BUDGET, "unlimited")
        if key not in starts:
            starts[key] = balance["spent"]
            file.with_suffix(".new").write_text(json.dumps(starts))
            file.with_suffix(".new").replace(file)
        budget = budget and budget + Decimal(starts[key])
    if budget:
        node.command("budget", "set", _NODE_BUDGET, f"{budget:f}")
