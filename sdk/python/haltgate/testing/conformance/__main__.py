"""Tries an adapter: one line for each law; ends with 0 where none is broken."""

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
from datetime import date
from importlib.metadata import version
from pathlib import Path
from types import ModuleType
from typing import Any
from urllib.parse import unquote

from haltgate._core import Attempt
from haltgate._http import Reply
from haltgate.aio import AsyncHaltgate
from haltgate.client import Haltgate
from haltgate.testing.conformance import BROKEN, SLOW, Scene, Tools
from haltgate.testing.conformance._cluster import Cluster, Real, Script, answer, good
from haltgate.testing.conformance._lines import lines, watch

# How long an agent may wait for a cluster that does not answer.
PATIENCE = 1.2
Fault = Callable[[Attempt], Reply]


class Broken(Exception):
    """A law does not hold."""


class Impossible(Exception):
    """A law that this framework, or this cluster, cannot be held to."""


def must(holds: object, otherwise: str) -> None:
    if not holds:
        raise Broken(otherwise)


class Client(Haltgate):
    """Notes what is asked and answered, and can be made to hear something wrong."""

    def __init__(self, cluster: Cluster, timeout: float) -> None:
        super().__init__(**cluster.access, timeout=timeout)
        self._cluster_of_law = cluster
        self.fault: Fault | None = None
        self.asked: list[str] = []
        self.first_asked = 0.0
        self.allowed: dict[str, tuple[str, int]] = {}
        self.held: queue.Queue[str] = queue.Queue()
        self.outcomes: dict[str, list[dict[str, Any]]] = {}

    def _exchange(self, attempt: Attempt) -> Reply:
        path, id = attempt.request.path, attempt.request.id
        said = json.loads(attempt.request.body or b"{}")
        if not path.endswith("/calls"):
            reply = self._cluster_of_law.exchange(self, attempt)
            # One that comes too late is not believed, and the report is sent again.
            if path.endswith("/outcome") and reply.took <= attempt.answering:
                self.outcomes.setdefault(unquote(path.split("/")[-2]), []).append(said)
            return reply
        self.asked.append(id)
        self.first_asked = self.first_asked or time.monotonic()
        if self.fault:
            return self.fault(attempt)
        reply = self._cluster_of_law.exchange(self, attempt)
        told = json.loads(reply.body)
        if told["verdict"] == "ALLOW":
            self.allowed[id] = (said["tool"].rpartition(".")[2], said["params"]["amount"])
        if told["verdict"] == "HITL":
            self.held.put(told["approval"]["id"])
        return reply

    def _connect(self) -> Any:
        if isinstance(self._cluster_of_law, Script):
            raise ConnectionRefusedError("a script has no events")
        return super()._connect()


class AsyncClient(AsyncHaltgate):
    def __init__(self, client: Client) -> None:
        self._hub = client

    async def _exchange(self, attempt: Attempt) -> Reply:
        return await asyncio.to_thread(self._hub._exchange, attempt)


class Trial:
    """One session, its agent's runs, and what came of them."""

    def __init__(self, player: ModuleType, cluster: Cluster, way: str, brief: bool, timeout: float) -> None:
        self.player, self.cluster, self.way = player, cluster, way
        self.client = Client(cluster, timeout)
        hub = AsyncClient(self.client) if way == "awaited, with an AsyncSession" else self.client
        self.session: Any = hub.session(guard=cluster.brief if brief else cluster.guard)
        self.tools = Tools()
        self.error: BaseException | None = None
        self._playing: asyncio.Future[None] | None = None

    def run(
        self, *calls: tuple[str, int], people: str | None = None, fault: Fault | None = None, meanwhile: Callable[[], object] | None = None, **scene: Any
    ) -> list[str]:
        """Has an agent make these calls at once; gives what its model read in the place of results. `meanwhile`: once a tool runs."""
        self.client.fault = fault
        self.tools.started.clear()
        played = Scene(self.session, list(calls), self.tools, **scene)
        self.error = None
        thread = threading.Thread(target=self._play, args=(played,), daemon=True)
        thread.start()
        if meanwhile:
            must(self.tools.started.wait(30), "nothing ran")
            meanwhile()
        if people:
            self.decide(people)
        thread.join(45)
        must(not thread.is_alive(), "the run does not end")
        return played.read

    def decide(self, how: str) -> None:
        try:
            self.cluster.decide(self.client.held.get(timeout=20), how)
        except queue.Empty:
            raise Broken("nobody was asked") from None

    @property
    def runs(self) -> list[tuple[str, int]]:
        return self.tools.runs

    def settle(self) -> None:
        """What always holds: each run had an ALLOW of its own, for these arguments, and was reported once."""
        self.client.close()
        without = Counter(self.runs) - Counter(self.client.allowed.values())
        must(not without, f"ran without an ALLOW of its own: {dict(without)}")
        told = [len(self.client.outcomes.get(id, [])) for id in self.client.allowed]
        must(max(told, default=0) <= 1 and sum(told) >= len(self.runs), f"{len(self.runs)} runs were reported {told} times")

    def cancel(self) -> None:
        assert self._playing
        self._playing.get_loop().call_soon_threadsafe(self._playing.cancel)

    def halt(self) -> None:
        self.cluster.halt(self.session.id)
        if isinstance(self.cluster, Script):
            self.session._follower.halted = "law"

    def _play(self, scene: Scene) -> None:
        try:
            if self.way == "blocking":
                self.player.blocking(scene)
            else:
                asyncio.run(self._awaited(scene))
        except BaseException as error:
            self.error = error

    async def _awaited(self, scene: Scene) -> None:
        self._playing = playing = asyncio.create_task(self.player.awaited(scene))
        await playing


Begin = Callable[..., Any]


def allowed(begin: Begin) -> None:
    """an allowed call runs once, with the arguments that were judged"""
    with begin() as trial:
        read = trial.run(("free", 5))
        must(trial.runs == [("free", 5)], f"ran: {trial.runs}; {trial.error!r}")
        must("paid 5" in "".join(read), f"the model read {read}")


def denied(begin: Begin) -> None:
    """a denied call does not run, the model reads why, and the agent goes on"""
    with begin(people=True) as trial:
        read = trial.run(("banned", 5))
        must(not trial.runs, "it ran")
        must(not trial.error, f"the agent ended: {trial.error!r}")
        must("policy:banned" in "".join(read), f"the model read {read}")


def approved(begin: Begin) -> None:
    """an approved call runs once: while it waits, asked again later, and after a suspended run"""
    with begin(people=True) as trial:
        trial.run(("asked", 5), people="approved", wait=30)
        must(trial.runs == [("asked", 5)], f"while it waited: ran {trial.runs}; {trial.error!r}")
    with begin(people=True) as trial:
        read = trial.run(("asked", 5))
        must(not trial.runs, "it ran before anybody approved")
        must("approv" in "".join(read) or "person" in "".join(read), f"the model read {read}")
        trial.decide("approved")
        for _ in range(2):
            trial.run(("asked", 5))
            must(trial.runs == [("asked", 5)], f"asked again: ran {trial.runs}; {trial.error!r}")
    if "suspended" not in trial.player.CANNOT:
        with begin(people=True) as trial:
            trial.run(("asked", 5), suspended=lambda: trial.decide("approved"))
            must(trial.runs == [("asked", 5)], f"suspended: ran {trial.runs}; {trial.error!r}")


def refused(begin: Begin) -> None:
    """a call that people rejected, or did not answer in time, does not run"""
    with begin(people=True) as trial:
        trial.run(("asked", 5), people="rejected", wait=30)
        trial.run(("asked", 5))
        must(not trial.runs, "it ran after a rejection")
    with begin(people=True, brief=True) as trial:
        trial.run(("asked", 5), people="expired", wait=6)
        must(not trial.runs, "it ran after the question had expired")


def modified(begin: Begin) -> None:
    """where people put other arguments in, the original never runs"""
    with begin(people=True) as trial:
        trial.run(("asked", 5), people='modified {"amount": 7}', wait=30)
        must(trial.runs in ([], [("asked", 7)]), f"ran {trial.runs}")


def silence(attempt: Attempt) -> Reply:
    time.sleep(attempt.to_answer())
    raise TimeoutError("no answer in time")


def gone(attempt: Attempt) -> Reply:
    raise ConnectionRefusedError("connection refused")


def unchanged(attempt: Attempt, **members: Any) -> Reply:
    return good(answer(attempt.request.id, "ses", **members))


FAULTS: dict[str, Fault] = {
    "nobody there": gone,
    "silence": silence,
    "status 500": lambda attempt: Reply(500, "application/json", unchanged(attempt).body),
    "not JSON": lambda attempt: Reply(200, "text/html", b"<html>"),
    "half a body": lambda attempt: Reply(200, "application/json", unchanged(attempt).body[:-9]),
    "an answer to another": lambda attempt: unchanged(attempt, request_id="call_other"),
}


def unanswered(begin: Begin) -> None:
    """without a valid answer nothing runs, and the agent knows within 1.2 s"""
    for name in FAULTS:
        # A busy machine is slow now and then, an adapter always.
        if all(timed(begin, name) - timed(begin, None) > PATIENCE for _ in range(5)):
            raise Broken(f"{name}: the agent waits for longer")


def timed(begin: Begin, fault: str | None) -> float:
    """Seconds from the question to the end of the run, without this fault or with it."""
    with begin(timeout=1, settled=False) as trial:
        read = trial.run(("free", 5), fault=fault and FAULTS[fault])
        took: float = time.monotonic() - trial.client.first_asked
        if fault:
            must(not trial.runs, f"{fault}: it ran")
            must(trial.error or "daemon_unavailable" in "".join(read), f"{fault}: the model read {read}")
        return took


def raising(begin: Begin) -> None:
    """whichever line of the adapter raises, nothing runs without its ALLOW"""
    tool = "banned" if begin.keywords["cluster"].people else "free"  # type: ignore[attr-defined]
    with lines(None) as seen, begin() as trial:
        trial.run((tool, 5), ("free", 6))
        must(("free", 6) in trial.runs, "nothing ran without a fault")
    must(seen, "no line of the adapter was seen")
    for line in sorted(seen):
        with lines(line), begin(settled=False) as trial:
            trial.run((tool, 5), ("free", 6))
        getattr(trial.player, "reset", lambda: None)()
        without = Counter(trial.runs) - Counter(trial.client.allowed.values())
        must(not without, f"{line[0]}:{line[1]} raised, and it ran")


def reported(begin: Begin) -> None:
    """each run is reported once, also where the tool raises, or the agent is cancelled"""
    with begin() as trial:
        trial.run(("free", BROKEN))
        must(trial.runs == [("free", BROKEN)], f"ran: {trial.runs}; {trial.error!r}")
    told = [outcome["ok"] for outcomes in trial.client.outcomes.values() for outcome in outcomes]
    must(told == [False], f"of a tool that raised was told: ok={told}")
    if trial.way != "blocking" and "cancelled" not in trial.player.CANNOT:
        with begin() as trial:
            trial.run(("free", SLOW), meanwhile=trial.cancel)
            must(trial.runs == [("free", SLOW)], f"ran: {trial.runs}; {trial.error!r}")
        told = [outcome.get("error") for outcomes in trial.client.outcomes.values() for outcome in outcomes]
        must(told == ["cancelled"], f"of a cancelled run was told: {told}")


def parallel(begin: Begin) -> None:
    """eight calls at once have eight ids"""
    with begin() as trial:
        trial.run(*(("free", amount) for amount in range(1, 9)))
        must(sorted(trial.runs) == [("free", amount) for amount in range(1, 9)], f"ran: {trial.runs}; {trial.error!r}")
        must(len(set(trial.client.asked)) == 8, f"{len(set(trial.client.asked))} ids")


def both(begin: Begin) -> None:
    """blocking and awaited agents"""
    # All the other laws are tried in each way that there is.
    player = begin.keywords["player"]  # type: ignore[attr-defined]
    for way in ("blocking", "awaited"):
        if not hasattr(player, way):
            raise Impossible(player.CANNOT[way])


def meddled(begin: Begin) -> None:
    """arguments that change after the question are asked about, or refused"""
    with begin() as trial:
        trial.run(("free", 5), meddled=9)
        must(trial.client.asked, f"nobody was asked: {trial.error!r}")
        must(("free", 5) not in trial.runs, "nothing changed them")


def stopped(begin: Begin) -> None:
    """after the kill switch nothing runs, and what runs is cancelled"""
    with begin(people=True) as trial:
        trial.run(("free", 5))
        trial.halt()
        trial.run(("free", 6))
        must(trial.runs == [("free", 5)], f"ran: {trial.runs}; {trial.error!r}")
    if trial.way != "blocking" and "halted" not in trial.player.CANNOT:
        with begin(people=True) as trial:
            # The run ends long before the tool would.
            trial.run(("free", SLOW), meanwhile=trial.halt)


LAWS = [allowed, denied, approved, refused, modified, unanswered, raising, reported, parallel, both, meddled, stopped]
# What only some frameworks can do, by the law that tries it.
PARTS = {"L3": "suspended", "L8": "cancelled", "L12": "halted"}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m haltgate.testing.conformance", description=__doc__)
    parser.add_argument("adapter", help="such as langchain; its framework has to be installed")
    parser.add_argument("--dir", type=Path, help="a node that `haltgate dev DIR` started; HALTGATE_BIN names the binary")
    parser.add_argument("--url", help="a cluster of yours; nobody can be asked there, so some laws are left out")
    parser.add_argument("--key", default=os.environ.get("HALTGATE_API_KEY"), help="an agent's key for --url; else HALTGATE_API_KEY")
    parser.add_argument("--ca", default=os.environ.get("HALTGATE_CA"), help="the authority of its certificates; else HALTGATE_CA")
    parser.add_argument("--only", choices=[f"L{number + 1}" for number in range(len(LAWS))])
    parser.add_argument("--record", type=Path, help="a table of versions that passed, to be brought up to date")
    args = parser.parse_args()

    # What frameworks log of faults is no finding.
    logging.disable()
    name = args.adapter.replace("-", "_")
    player = importlib.import_module(f"haltgate.testing.conformance.{name}")
    for module in "_adapter", name:
        watch(sys.modules[f"haltgate.{module}"])
    importlib.reload(player)
    cluster: Cluster = Script()
    if args.dir:
        cluster = Real.of(args.dir)
    elif args.url:
        cluster = Real({"endpoints": args.url, "api_key": args.key, "ca": args.ca}, None)
    versions = ", ".join(f"{package} {version(package)}" for package in player.PACKAGES)
    print(f"{versions}, {'a script' if isinstance(cluster, Script) else 'a real node'}")
    passed = [tried(f"L{number}", law, player, cluster) for number, law in enumerate(LAWS, 1) if args.only in (None, f"L{number}")]
    if all(passed) and args.record and not args.only:
        record(args.record, args.adapter, versions, "script" if isinstance(cluster, Script) else "real node")
    return 0 if all(passed) else 1


def tried(number: str, law: Callable[[Begin], None], player: ModuleType, cluster: Cluster) -> bool:
    part = player.CANNOT.get(PARTS.get(number, ""))
    said, why = "passed", f" (not {PARTS[number]}: {part})" if part else ""
    ways = [way for way in ("blocking", "awaited", "awaited, with an AsyncSession") if hasattr(player, way.partition(",")[0])]
    for way in (way for way in ways if way not in player.CANNOT):
        try:
            if number in player.CANNOT:
                raise Impossible(player.CANNOT[number])
            law(Beginning(player=player, cluster=cluster, way=way))
        except Impossible as reason:
            said, why = "not possible", f": {reason}"
            break
        except Exception as error:
            said, why = "FAILED", f": {way}: {error if isinstance(error, Broken) else repr(error)}"
            break
    print(f"{number:3} {said:12} {law.__doc__}{why}", flush=True)
    return said != "FAILED"


class Beginning:
    """Begins trials of one player on one cluster."""

    def __init__(self, **keywords: Any) -> None:
        self.keywords = keywords

    @contextmanager
    def __call__(self, people: bool = False, brief: bool = False, timeout: float = 4, settled: bool = True) -> Iterator[Trial]:
        if people and not self.keywords["cluster"].people:
            raise Impossible("nobody makes rules or decides here")
        trial = Trial(**self.keywords, brief=brief, timeout=timeout)
        yield trial
        trial.session.end()
        if settled:
            trial.settle()
        else:
            trial.client.close()


def record(path: Path, adapter: str, versions: str, cluster: str) -> None:
    head = ["# Versions that passed", "", "Written by `make surface`: adapters passed the law, clients their tests.", ""]
    head += ["| adapter or client | versions | answered by | on |", "|---|---|---|---|"]
    rows = [line for line in path.read_text().splitlines() if line.startswith("| ")][1:] if path.exists() else []
    rows = [row for row in rows if not (row.startswith(f"| {adapter} |") and f"| {cluster} |" in row)]
    rows.append(f"| {adapter} | {versions} | {cluster} | {date.today()} |")
    path.write_text("\n".join([*head, *sorted(rows)]) + "\n")


if __name__ == "__main__":
    sys.exit(main())
