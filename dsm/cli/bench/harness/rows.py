"""Combines the rounds of a benchmark into one row of results, and formats the rows as a table.

Every row compares dsm with a baseline: the machine's best result without dsm.  A round measures both, one
right after the other.  The value and the baseline of a row are medians over the rounds.  Its ratio is the
median of the rounds' ratios, so it stays meaningful even if the machine's speed varies between rounds.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable, Iterator, Sequence

import msgspec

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
        The results with and without dsm, in `unit`.  `floor` is None if no baseline is available.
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
    placement: str = "unpinned",
    fabric: str = "tcp loopback",
    missing: str = "",
) -> BenchRow:
    """Combine the results of several rounds into one row.

    Parameters
    ----------
    name, unit, target, placement, fabric
        See `BenchRow`.
    values, baselines
        The measurements with and without dsm, one per round.
    missing
        Why there are no baselines; such a row has no target.
    """
    value = statistics.median(values)
    if not baselines:
        return BenchRow(name, value, unit, placement=placement, fabric=fabric, note=missing)
    baseline = statistics.median(baselines)
    ratios = [v / f for v, f in zip(values, baselines, strict=True)]
    spread = (max(baselines) - min(baselines)) / baseline
    row = BenchRow(name, value, unit, baseline, statistics.median(ratios), target, spread)
    return msgspec.structs.replace(
        row, placement=placement, fabric=fabric, ratio_range=(min(ratios), max(ratios))
    )


def format_table(rows: Sequence[BenchRow]) -> str:
    """Return the rows as a table, without columns that are empty in all of them."""
    head = ["row", "placement", "value", "baseline", "unit", "ratio", "range", "target", "spread"]
    head += ["messages", "MiB", ""]
    lines = [head]
    for r in rows:
        lines.append(
            [
                r.row,
                r.placement,
                f"{r.value:.4g}",
                "" if r.baseline is None else f"{r.baseline:.4g}",
                r.unit,
                "" if r.ratio is None else f"{r.ratio:.2f}",
                "" if r.ratio_range is None else "{:.2f}-{:.2f}".format(*r.ratio_range),
                "" if r.target is None else f"{r.target:g}",
                "" if r.spread is None else f"{r.spread:.0%}",
                "" if r.messages is None else str(r.messages),
                "" if r.bytes is None else f"{r.bytes / 2**20:.2f}",
                "; ".join(
                    filter(None, [{None: "", True: "reached", False: "NOT reached"}[r.reached], r.note])
                ),
            ]
        )
    shown = [i for i in range(len(head)) if any(line[i] for line in lines[1:])]
    widths = {i: max(len(line[i]) for line in lines) for i in shown}
    text = ["  ".join(line[i].ljust(widths[i]) for i in shown).rstrip() for line in lines]
    return "\n".join([text[0], "-" * max(map(len, text)), *text[1:]])
