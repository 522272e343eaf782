"""Measures processes, and prints the tables of benchmarks."""

import math
import operator
import os
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

COMPARISONS = {"at least": operator.ge, "at most": operator.le, "exactly": operator.eq}


class Target(NamedTuple):
    """A result and its limit. A result of NaN, which means missing data, meets no limit."""

    description: str
    result: float
    comparison: str
    limit: float

    @property
    def is_met(self) -> bool:
        return bool(COMPARISONS[self.comparison](self.result, self.limit))


def print_targets(targets: Sequence[Target]) -> bool:
    """Prints the targets, and returns whether all are met."""
    rows = [
        (t.description, f"{t.comparison} {t.limit:,}", t.result, "met" if t.is_met else "missed")
        for t in targets
    ]
    print_table(["Measure", "Target", "Result", "Status"], rows)
    return all(target.is_met for target in targets)


def print_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    def text(cell: object) -> str:
        if not isinstance(cell, int | float):
            return str(cell)
        if math.isnan(cell):
            return "-"
        return f"{cell:,.0f}" if isinstance(cell, int) or cell >= 100 else f"{cell:.2f}"

    print()
    for cells in header, ["---"] * len(header), *rows:
        print(f"| {' | '.join(map(text, cells))} |", flush=True)


def percentile(values: Collection[float], percent: int) -> float:
    """Returns a percentile, or NaN if there are no values."""
    return sorted(values)[(len(values) - 1) * percent // 100] if values else math.nan


def peak_memory_mib(pid: int) -> float:
    """Returns the largest resident memory that a running process has had."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024


def cpu_seconds(pid: int) -> float:
    """Returns the user and system time of all threads of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
