"""Functions for sets of pages, given as runs or as ascending page numbers.

All functions work on whole arrays, never page by page.  `dsm.protocol.coherence.messages.Runs` describes
runs.
"""

from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.messages import Runs

#: Ascending page numbers.
Pages = npt.NDArray[np.int64]

NONE: Runs = np.empty((0, 2), np.int64)
NONE.flags.writeable = False
NO_PAGES: Pages = NONE[:, 0]
#: Up to this many runs, plain Python is faster than numpy.
_FEW_RUNS = 16
_REGION_SHIFT = 44


def key_of(region: int, page: int) -> int:
    """Return a key that sorts pages by region, then by page number."""
    return region << _REGION_SHIFT | page


def page_of(key: int) -> tuple[int, int]:
    """Return the region and page number of a key."""
    return divmod(key, 1 << _REGION_SHIFT)


def pages_of(runs: Runs) -> Pages:
    """Expand runs into ascending page numbers."""
    if len(runs) == 1:
        ((page, count),) = runs.tolist()
        return np.arange(page, page + count, dtype=np.int64)
    if not len(runs):
        return NO_PAGES
    counts = runs[:, 1]
    # The n-th page overall is the start of its run plus its distance from the start.
    ends = counts.cumsum()
    pages: Pages = np.arange(ends.item(-1), dtype=np.int64) + (runs[:, 0] - ends + counts).repeat(counts)
    return pages


def runs_of(pages: Pages) -> Runs:
    """Convert ascending page numbers to runs."""
    if not len(pages):
        return NONE
    first = pages.item(0)
    span = pages.item(-1) - first + 1
    if span == len(pages):
        return np.array([[first, span]], np.int64)
    (cuts,) = (pages[1:] - pages[:-1] > 1).nonzero()
    runs = np.empty((len(cuts) + 1, 2), np.int64)
    runs[0, 0], runs[1:, 0] = first, pages[cuts + 1]
    runs[:-1, 1], runs[-1, 1] = pages[cuts] + 1, first + span
    runs[:, 1] -= runs[:, 0]
    return runs


def distinct(numbers: npt.NDArray[np.int64]) -> list[int]:
    """Return the numbers in ascending order, without repeats.

    They must be small and not negative, like node numbers: time and memory grow with the largest one.
    `np.unique` has no such limit, but its first call imports numpy.ma.
    """
    found: list[int] = np.bincount(numbers).nonzero()[0].tolist()
    return found


def union(parts: Iterable[Runs]) -> Runs:
    """Return the runs of all pages in `parts`, which may overlap and come in any order."""
    rows = [part for part in parts if len(part)]
    if not rows:
        return NONE
    table = rows[0] if len(rows) == 1 else np.concatenate(rows)
    if len(table) == 1:
        return table
    if len(table) <= _FEW_RUNS:
        return _union_of_few(table.tolist())
    table = table[np.argsort(table[:, 0], kind="stable")]
    ends = np.maximum.accumulate(table[:, 0] + table[:, 1])
    starts = np.flatnonzero(np.concatenate(([True], table[1:, 0] > ends[:-1])))
    lows = table[starts, 0]
    highs = ends[np.append(starts[1:], len(table)) - 1]
    return np.stack((lows, highs - lows), axis=1)


def _union_of_few(rows: list[list[int]]) -> Runs:
    rows.sort()
    runs = rows[:1]
    for page, count in rows[1:]:
        last = runs[-1]
        if page > sum(last):
            runs.append([page, count])
        else:
            last[1] = max(last[1], page + count - last[0])
    return np.array(runs, np.int64)
