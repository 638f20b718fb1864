"""Combines the rounds of a benchmark into one row of results, and formats the rows as a table.

Every row compares dsm with a baseline: the machine's best result without dsm.  A round measures both, one
right after the other.  The value and the baseline of a row are medians over the rounds.  Its ratio is the
median of the rounds' ratios, so it stays meaningful even if the machine's speed varies between rounds.
"""

import os
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from dsm.base.text import table

#: Number of rounds in each measurement.
ROUNDS = 5

#: Shows what is being measured.
Progress = Callable[[str], None]


class BenchRow(msgspec.Struct, frozen=True, rename={"baseline": "floor"}):
    """One row of the results table, which ``--json`` writes as one object.

    Attributes
    ----------
    row : str
        What was measured.
    value, baseline : float
        The results with and without dsm, in `unit`.  `baseline` may be None; its JSON key is ``floor``.
    ratio : float or None
        value / baseline.
    target : float or None
        The largest acceptable ratio, or the largest value of a row without a baseline.
    spread : float or None
        (largest - smallest) / median of the rounds' baselines.
    pager, fabric : str
        How page faults are caught, and how the nodes are connected.
    placement : str
        ``one core``: all processes on one processor; ``unpinned``: the scheduler places them.
    messages, bytes : int or None
        Total traffic between nodes, if the benchmark measures it.
    note : str
        A remark, such as the reason why there is no baseline.
    ratio_range : (float, float) or None
        The smallest and the largest ratio of a round.
    """

    row: str
    value: float
    unit: str
    baseline: float | None = None
    ratio: float | None = None
    target: float | None = None
    spread: float | None = None
    pager: str = "signals"
    fabric: str = "tcp loopback"
    placement: str = "unpinned"
    messages: int | None = None
    bytes: int | None = None
    note: str = ""
    ratio_range: tuple[float, float] | None = None

    @property
    def reached(self) -> bool | None:
        """Whether the target was reached; None if there is no target.

        A target of 1 means "as fast as the baseline".  To allow for noise, the ratio may exceed the target by
        `spread`.
        """
        if self.target is None:
            return None
        if self.ratio is None:
            return self.value <= self.target
        return self.ratio <= self.target or (self.target == 1.0 and self.ratio <= 1 + (self.spread or 0.0))


def rounds(label: str, progress: Progress, count: int | None = None) -> Iterator[int]:
    """Yield the number of each round, and show the progress of `label`."""
    count = ROUNDS if count is None else min(count, ROUNDS)
    for number in range(count):
        progress(f"{label}: round {number + 1} of {count}")
        yield number


def alternate[T](
    label: str, progress: Progress, ours: Callable[[], T], baseline: Callable[[], T] | None
) -> tuple[list[T], list[T]]:
    """Measure dsm and then its baseline, if there is one, in each round.  Return the results of both."""
    values, baselines = [], []
    for _ in rounds(label, progress):
        values.append(ours())
        if baseline:
            baselines.append(baseline())
    return values, baselines


def mean_us(operation: Callable[[], object], count: int) -> float:
    """Repeat an operation, and return its mean duration in microseconds."""
    start = time.perf_counter()
    for _ in range(count):
        operation()
    return (time.perf_counter() - start) / count * 1e6


def placements() -> list[tuple[str, set[int] | None]]:
    """Return the ways to place a benchmark's processes, as (name, allowed processors) pairs."""
    return [("one core", {min(os.sched_getaffinity(0))}), ("unpinned", None)]


def combine(
    name: str,
    unit: str,
    values: Sequence[float],
    baselines: Sequence[float],
    *,
    target: float | None = None,
    missing: str = "",
    **fields: Any,
) -> BenchRow:
    """Combine the results of several rounds into one row.

    Parameters
    ----------
    name, unit, target, fields
        See `BenchRow`.
    values, baselines
        The measurements with and without dsm, one per round.
    missing
        Why there are no baselines; such a row has no target.
    """
    value = statistics.median(values)
    if not baselines:
        return BenchRow(name, value, unit, note=missing, **fields)
    baseline = statistics.median(baselines)
    ratios = [v / f for v, f in zip(values, baselines, strict=True)]
    spread = (max(baselines) - min(baselines)) / baseline
    ratio, extremes = statistics.median(ratios), (min(ratios), max(ratios))
    return BenchRow(name, value, unit, baseline, ratio, target, spread, ratio_range=extremes, **fields)


def mean_ratio(name: str, rows: Sequence[BenchRow], target: float | None = None) -> BenchRow:
    """Return a row with the geometric mean of the ratios of other rows."""
    return BenchRow(name, statistics.geometric_mean(it.ratio or 1 for it in rows), "ratio", target=target)


def format_table(rows: Sequence[BenchRow]) -> str:
    """Return the rows as a table, without columns that are empty in all of them."""
    cells = [_cells(row) for row in rows]
    shown = [title for title in cells[0] if any(row[title] for row in cells)]
    lines = table(shown, ([row[title] for title in shown] for row in cells)).splitlines()
    return "\n".join([lines[0], "-" * max(map(len, lines)), *lines[1:]])


def _cells(row: BenchRow) -> dict[str, str]:
    verdict = {None: "", True: "reached", False: "NOT reached"}[row.reached]
    return {
        "row": row.row,
        "placement": row.placement,
        "value": f"{row.value:.4g}",
        "baseline": "" if row.baseline is None else f"{row.baseline:.4g}",
        "unit": row.unit,
        "ratio": "" if row.ratio is None else f"{row.ratio:.2f}",
        "range": "" if row.ratio_range is None else "{:.2f}-{:.2f}".format(*row.ratio_range),
        "target": "" if row.target is None else f"{row.target:g}",
        "spread": "" if row.spread is None else f"{row.spread:.0%}",
        "messages": "" if row.messages is None else str(row.messages),
        "MiB": "" if row.bytes is None else f"{row.bytes / 2**20:.2f}",
        "": "; ".join(filter(None, [verdict, row.note])),
    }
