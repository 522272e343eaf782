"""Finds the endpoint of the leader, so that requests avoid the extra hop through a follower.

A node that is not the leader adds a header to its responses. The header contains no address,
because a client may know the nodes by other addresses than those that they advertise. Instead, the
client probes its own endpoints in the background and looks for a response without the header. No
request waits for a probe, so an unreachable leader causes no delay.
"""

from __future__ import annotations

from contextlib import closing, suppress
from time import monotonic

from haltgate._threads import DaemonThread
from haltgate._transport.client_logic import Cluster
from haltgate._transport.http import Connection, Credentials, Request, Response

# A search starts after this many responses from followers within this many seconds. Quieter clients
# stay where they are, so a fleet's connections do not all move to the leader.
_MIN_HINTS = 16
_HINT_WINDOW = 10.0
# The minimum number of seconds between searches, which limits how often a client can switch nodes.
_SEARCH_INTERVAL = 5.0
_PROBE_TIMEOUT = 2.0
# Every node serves this short, static page without reading its state.
_PROBE_PATH = "/problems/DAEMON_UNAVAILABLE"


class LeaderSearch:
    """Switches a client to the leader. It needs no lock, because a repeated search is harmless."""

    def __init__(self, cluster: Cluster, credentials: Credentials) -> None:
        self._cluster = cluster
        self._credentials = credentials
        self._hints = 0
        self._next_search = self._window_end = 0.0

    def observe(self, response: Response) -> None:
        """Starts a search if a follower sent `response` and a search is due."""
        if not response.not_leader:
            return
        if monotonic() >= self._window_end:
            self._hints, self._window_end = 0, monotonic() + _HINT_WINDOW
        self._hints += 1
        if self._hints < _MIN_HINTS or monotonic() < self._next_search:
            return
        self._hints, self._next_search = 0, monotonic() + _SEARCH_INTERVAL
        current = self._cluster.current
        # The caller's request must not fail if the process cannot start another thread.
        with suppress(RuntimeError):
            for index in range(len(self._cluster.endpoints)):
                if index != current:
                    DaemonThread(
                        target=self._probe, args=(index, current), name="haltgate-io"
                    ).start()

    def _probe(self, index: int, previous: int) -> None:
        """Switches from the endpoint `previous` to the endpoint `index` if that is the leader."""
        endpoint = self._cluster.endpoints[index]
        route = self._cluster.routes[endpoint]
        with (
            suppress(Exception),
            closing(Connection(endpoint, route, self._credentials, _PROBE_TIMEOUT)) as connection,
        ):
            deadline = monotonic() + _PROBE_TIMEOUT
            response = connection.exchange(Request("GET", _PROBE_PATH), _PROBE_TIMEOUT, deadline)
            is_leader = response.status == 200 and not response.not_leader
            # If a failure has caused a switch in the meantime, keep that choice.
            if is_leader and self._cluster.current == previous:
                self._cluster.current = index
