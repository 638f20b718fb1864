"""Jacobi's method with halo rows sent by MPI: the baseline for the `jacobi` benchmark.

``mpirun -n RANKS python -m dsm.bench.halo SIZE SWEEPS`` prints one line of JSON, a `HaloResult`.  The shared
program in `dsm.bench.jacobi` uses the same kernels, so that the two differ only in how rows are exchanged.
"""

from __future__ import annotations

import sys
import time
from typing import Any

import msgspec
import numpy as np


class HaloResult(msgspec.Struct, frozen=True):
    """The result of one run.

    Attributes
    ----------
    seconds : float
        Elapsed time of the slowest rank.
    processor : float
        Total processor time of all processes, in seconds.
    total : float
        Sum over the grid, the same for every correct program.
    """

    seconds: float
    processor: float
    total: float


def sweep(old: Any, new: Any, first: int, last: int, rows: int = 16) -> None:
    """Average the four neighbours of each point.  Process `rows` rows at a time to stay in the cache."""
    for low in range(first, last, rows):
        high = min(low + rows, last)
        mean = new[low:high, 1:-1]
        np.add(old[low - 1 : high - 1, 1:-1], old[low + 1 : high + 1, 1:-1], out=mean)
        mean += old[low:high, :-2]
        mean += old[low:high, 2:]
        mean *= 0.25


def block(size: int, rank: int, parties: int) -> tuple[int, int]:
    """Return the (start, stop) range of a rank's rows, excluding the fixed border of the grid."""
    inner = size - 2
    return 1 + inner * rank // parties, 1 + inner * (rank + 1) // parties


def start(rows: Any, first: int, size: int) -> None:
    """Initialize `rows`, a slice of the grid that starts at row `first`."""
    row = np.arange(first, first + len(rows))[:, None]
    rows[:] = (row * 7919 + np.arange(size) * 104729) % 101


def main(size: int, sweeps: int) -> None:
    """Run one rank; rank 0 prints the result."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    rank, parties = world.rank, world.size
    first, last = block(size, rank, parties)
    old = np.empty((last - first + 2, size))  # the rank's rows, and one above and below
    start(old, first - 1, size)
    new = old.copy()
    above = rank - 1 if rank else MPI.PROC_NULL
    below = rank + 1 if rank < parties - 1 else MPI.PROC_NULL
    world.Barrier()
    used, started = time.process_time(), time.perf_counter()
    for _ in range(sweeps):
        sweep(old, new, 1, len(old) - 1)
        world.Sendrecv(new[1], above, 0, new[-1], below, 0)
        world.Sendrecv(new[-2], below, 1, new[0], above, 1)
        old, new = new, old
    seconds, used = time.perf_counter() - started, time.process_time() - used
    results = world.gather(HaloResult(seconds, used, float(old[1:-1].sum())))
    if results is not None:  # rank 0
        slowest = max(result.seconds for result in results)
        processor, total = (sum(getattr(r, name) for r in results) for name in ("processor", "total"))
        print(msgspec.json.encode(HaloResult(slowest, processor, total)).decode())


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
