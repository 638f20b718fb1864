"""Times `allreduce` on two nodes and `alltoall` on four.  As a program, this module is their mpi4py version.

mpi4py has two reductions: ``allreduce`` takes and returns a number like dsm's, and ``Allreduce`` needs arrays
for the value and the result.  For 8 MB, the baseline is the second one, which is several times faster.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from dsm.bench.harness.mpi import find_mpi, run_with_dsm, run_with_mpi
from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine, mean_us
from dsm.errors import DSMError

_CALLS, _BATCHES = 500, 5
#: The large array has this many items, and is reduced in this fraction of the calls.
_ITEMS, _LARGE_SHARE = 1_000_000, 0.02
_CASES = {"one number, MPI with objects": 1.5, "one number, MPI with buffers": None, "8 MB": 1.1}
#: `alltoall` has this many ranks, items on each rank, and calls in a batch.
_RANKS, _EXCHANGED_ITEMS, _EXCHANGES = 4, 4_000_000, 5


def _time(operations: list[Callable[[], object]], calls: int) -> list[float]:
    """Return the microseconds for each of `_CASES`."""
    counts = calls, calls, max(1, int(calls * _LARGE_SHARE))
    return [
        statistics.median(mean_us(operation, count) for _ in range(_BATCHES))
        for operation, count in zip(operations, counts, strict=True)
    ]


def _reduce_with_dsm(node: Any, calls: int) -> list[float]:
    large = np.arange(float(_ITEMS))
    if node.allreduce(0.5) != 1 or not np.array_equal(node.allreduce(large), 2 * large):
        raise DSMError("allreduce computed a wrong result")
    return _time([lambda: node.allreduce(0.5)] * 2 + [lambda: node.allreduce(large)], calls)


def _reduce_with_mpi(calls: int) -> None:
    from mpi4py.MPI import COMM_WORLD

    small, large = ((np.ones(items), np.ones(items)) for items in (1, _ITEMS))
    for_objects, for_buffers = COMM_WORLD.allreduce, COMM_WORLD.Allreduce
    times = _time([lambda: for_objects(0.5), lambda: for_buffers(*small), lambda: for_buffers(*large)], calls)
    if COMM_WORLD.rank == 0:
        print(times)


def _allreduce(progress: Progress) -> Iterator[BenchRow]:
    mpirun, missing = find_mpi()
    with_mpi = partial(run_with_mpi, mpirun, __name__, "allreduce", _CALLS) if mpirun else None
    ours, theirs = alternate("allreduce", progress, partial(run_with_dsm, _reduce_with_dsm, _CALLS), with_mpi)
    for column, (case, goal) in enumerate(_CASES.items()):
        values, baselines = ([times[column] for times in each] for each in (ours, theirs))
        yield combine(f"allreduce, {case}", "us", values, baselines, target=goal, missing=missing)


def _loopback_bytes() -> int:
    with open("/proc/net/dev") as lines:
        return sum(int(line.split(":")[1].split()[0]) for line in lines if line.strip().startswith("lo:"))


def _time_exchange(
    exchange: Callable[[Any], Any], barrier: Callable[[], object], rank: int, items: int
) -> Any:
    """Return the milliseconds and the megabytes of one call."""
    blocks = np.repeat(_RANKS * rank + np.arange(float(_RANKS)), items // _RANKS).reshape(_RANKS, -1)
    if not all((block == _RANKS * other + rank).all() for other, block in enumerate(exchange(blocks))):
        raise DSMError("alltoall delivered wrong values")
    batches = []
    for _ in range(_BATCHES):
        barrier()
        before, start = _loopback_bytes(), time.perf_counter()
        barrier()
        for _ in range(_EXCHANGES):
            exchange(blocks)
        barrier()
        batches.append((1e3 * (time.perf_counter() - start), 1e-6 * (_loopback_bytes() - before)))
    return (np.median(batches, axis=0) / _EXCHANGES).tolist()


def _exchange_with_dsm(node: Any, items: int) -> Any:
    return _time_exchange(node.alltoall, node.barrier, node.rank, items)


def _exchange_with_mpi(items: int) -> None:
    from mpi4py.MPI import COMM_WORLD

    received = np.ones((_RANKS, items // _RANKS))

    def exchange(blocks: Any) -> Any:
        COMM_WORLD.Alltoall(blocks, received)
        return received

    figures = _time_exchange(exchange, COMM_WORLD.Barrier, COMM_WORLD.rank, items)
    if COMM_WORLD.rank == 0:
        print(figures)


def _alltoall(progress: Progress) -> Iterator[BenchRow]:
    mpirun, missing = find_mpi()
    with_dsm = partial(run_with_dsm, _exchange_with_dsm, _EXCHANGED_ITEMS, ranks=_RANKS)
    arguments = __name__, "alltoall", _EXCHANGED_ITEMS
    with_mpi = partial(run_with_mpi, mpirun, *arguments, ranks=_RANKS) if mpirun else None
    ours, theirs = alternate("alltoall", progress, with_dsm, with_mpi)
    for column, (case, unit, goal) in enumerate((("time", "ms", 1.2), ("bytes", "MB", 1.05))):
        values, baselines = ([figures[column] for figures in each] for each in (ours, theirs))
        name = f"alltoall, 32 MB on each of {_RANKS} nodes, {case}"
        yield combine(name, unit, values, baselines, target=goal, missing=missing)


ROWS = {"allreduce": _allreduce, "alltoall": _alltoall}

if __name__ == "__main__":
    {"allreduce": _reduce_with_mpi, "alltoall": _exchange_with_mpi}[sys.argv[1]](int(sys.argv[2]))
