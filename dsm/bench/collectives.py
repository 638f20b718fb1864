"""Times `Node.allreduce` on two nodes against mpi4py.  As a program, this module is the MPI version.

mpi4py has two calls: ``allreduce`` takes and returns a number like dsm's, and ``Allreduce`` needs arrays for
the value and the result.  For 8 MB, the baseline is the second one, which is several times faster.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from dsm.bench.harness.mpi import find_mpi, run_with_dsm, run_with_mpi
from dsm.bench.harness.rows import BenchRow, Progress, combine, mean_us, rounds
from dsm.errors import DSMError

_CALLS, _BATCHES = 500, 5
#: The large array has this many items, and is reduced in this fraction of the calls.
_ITEMS, _LARGE_SHARE = 1_000_000, 0.02
_CASES = {"one number, MPI with objects": 1.5, "one number, MPI with buffers": None, "8 MB": 1.1}


def _time(operations: list[Callable[[], object]], calls: int) -> list[float]:
    """Return the microseconds for each of `_CASES`."""
    counts = calls, calls, max(1, int(calls * _LARGE_SHARE))
    return [
        statistics.median(mean_us(operation, count) for _ in range(_BATCHES))
        for operation, count in zip(operations, counts, strict=True)
    ]


def _with_dsm(node: Any, calls: int) -> list[float]:
    large = np.arange(float(_ITEMS))
    if node.allreduce(0.5) != 1 or not np.array_equal(node.allreduce(large), 2 * large):
        raise DSMError("allreduce computed a wrong result")
    return _time([lambda: node.allreduce(0.5)] * 2 + [lambda: node.allreduce(large)], calls)


def _with_mpi(calls: int) -> None:
    from mpi4py.MPI import COMM_WORLD

    small, large = ((np.ones(items), np.ones(items)) for items in (1, _ITEMS))
    for_objects, for_buffers = COMM_WORLD.allreduce, COMM_WORLD.Allreduce
    times = _time([lambda: for_objects(0.5), lambda: for_buffers(*small), lambda: for_buffers(*large)], calls)
    if COMM_WORLD.rank == 0:
        print(times)


def _allreduce(progress: Progress) -> Iterator[BenchRow]:
    mpirun, missing = find_mpi()
    ours, theirs = [], []
    for _ in rounds("allreduce", progress):
        ours.append(run_with_dsm(_with_dsm, _CALLS))
        if mpirun is not None:
            theirs.append(run_with_mpi(mpirun, __name__, _CALLS))
    for column, (case, goal) in enumerate(_CASES.items()):
        values, baselines = ([times[column] for times in each] for each in (ours, theirs))
        yield combine(f"allreduce, {case}", "us", values, baselines, target=goal, missing=missing)


ROWS = {"allreduce": _allreduce}

if __name__ == "__main__":
    _with_mpi(int(sys.argv[1]))
