"""Times `Node.take` and `Node.add_at` against the exchanges of the embedding kernel's MPI version.

Both ranks work on random rows of 512 bytes at the same time.  As a program, this module is the MPI version.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from dsm.bench.harness.mpi import find_mpi, run_with_dsm, run_with_mpi
from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.bench.kernels.steady import draw_batches
from dsm.bench.kernels.trial import Trial
from dsm.errors import DSMError

#: With a table of this size, each batch has 2,000 rows.
_SIZE, _WIDTH, _STEPS = 500_000, 64, 60
_CASES = "take", "add_at", "take and add_at"


def _time(trial: Trial, take: Callable[[Any], Any], add_at: Callable[[Any, Any], None]) -> list[float]:
    """Double the rows of each batch, and return the median milliseconds for each of `_CASES`."""
    batches, times = draw_batches(trial), []
    for rows in batches[:, trial.rank]:
        trial.barrier()
        start = time.perf_counter()
        values = take(rows)
        taken = time.perf_counter()
        add_at(rows, values)
        end = time.perf_counter()
        times.append((taken - start, end - taken, end - start))
    trial.barrier()
    if (2.0 ** np.bincount(batches.ravel())[rows] != take(rows).T).any():
        raise DSMError("take and add_at computed a wrong result")
    return [1000 * float(each) for each in np.median(times, axis=0)]


def _with_dsm(node: Any, model: str, size: int) -> list[float]:
    trial = Trial(size, _STEPS, node.rank, node.size, node.barrier)
    table = node.array("table", (size, _WIDTH), consistency=model)
    table[trial.part(size)] = 1
    return _time(trial, partial(node.take, table), partial(node.add_at, table))


def _with_mpi(size: int) -> None:
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    trial = Trial(size, _STEPS, world.rank, world.size, world.Barrier)
    part = trial.part(size)
    table, borders = np.ones((part.stop - part.start, _WIDTH)), world.allgather(part.start)[1:]
    wanted: list[Any] = []

    def take(rows: Any) -> Any:
        wanted[:] = [each - part.start for each in world.alltoall(np.split(rows, rows.searchsorted(borders)))]
        return np.concatenate(world.alltoall([table[each] for each in wanted]))

    def add_at(rows: Any, values: Any) -> None:
        changes = world.alltoall(np.split(values, rows.searchsorted(borders)))
        for each, change in zip(wanted, changes, strict=True):
            table[each] += change

    times = _time(trial, take, add_at)
    if world.rank == 0:
        print(times)


def _rows(progress: Progress) -> Iterator[BenchRow]:
    mpirun, missing = find_mpi()
    ours: dict[str, list[list[float]]] = {"sequential": [], "release": []}
    theirs = []
    for _ in rounds("rows", progress):
        for model, results in ours.items():
            results.append(run_with_dsm(_with_dsm, model, _SIZE))
        if mpirun is not None:
            theirs.append(run_with_mpi(mpirun, __name__, _SIZE))
    for model, results in ours.items():
        for column, case in enumerate(_CASES):
            values, baselines = ([times[column] for times in each] for each in (results, theirs))
            yield combine(f"{case}, {model}", "ms", values, baselines, target=1.2, missing=missing)


ROWS = {"rows": _rows}

if __name__ == "__main__":
    _with_mpi(int(sys.argv[1]))
