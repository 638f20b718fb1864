"""Four workers write their own columns of one C-order matrix: two nodes against one.

This is the loop of ``examples/columns.py``.  Both nodes change every page in every pass.
"""

import statistics
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.errors import DSMError
from dsm.testing import Cluster

_SHAPE, _PASSES = (4000, 400), 8


def _columns(progress: Progress) -> Iterator[BenchRow]:
    """Time the first pass over a new matrix, and the mean of the later passes."""
    for placement, cpus in placements():
        with Cluster(nodes=2, workers=2, cpus=cpus) as two, Cluster(nodes=1, workers=4, cpus=cpus) as one:
            runs = [(_run(two), _run(one)) for _ in rounds(f"columns, {placement}", progress)]
        for label, passes in (("first pass", slice(1)), ("later passes", slice(1, None))):
            values, baselines = ([statistics.fmean(run[side][passes]) for run in runs] for side in (0, 1))
            name = f"columns, {label}: two nodes against one"
            yield combine(name, "ms", values, baselines, target=3.0, placement=placement)


def _run(cluster: Cluster) -> list[float]:
    """Return the milliseconds of each pass, from one barrier's first return to that of the next."""
    times = np.min(cluster.all(_write, _SHAPE, _PASSES), axis=0)
    cluster.workers[0].call(_check, _SHAPE, _PASSES)
    return [float(seconds) * 1000 for seconds in np.diff(times)]


ROWS = {"columns": _columns}


# -- in the workers --------------------------------------------------------------------------------------


def _write(node: Any, shape: tuple[int, int], passes: int) -> list[float]:
    rows, columns = shape
    matrix = node.array("columns", shape, consistency="release")
    signal = np.sin(np.arange(rows))
    node.barrier()
    times = [time.monotonic()]
    for step in range(1, passes + 1):
        for column in range(columns * node.rank // node.size, columns * (node.rank + 1) // node.size):
            matrix[:, column] = signal * (column + step)
        node.barrier()
        times.append(time.monotonic())
    return times


def _check(node: Any, shape: tuple[int, int], passes: int) -> None:
    expected = np.outer(np.sin(np.arange(shape[0])), np.arange(shape[1]) + passes)
    if not np.array_equal(node.array("columns", shape, consistency="release"), expected):
        raise DSMError("the matrix differs from the one that numpy computes")
    node.destroy("columns")
