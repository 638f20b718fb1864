"""The program of ``dsm bench large``: heat diffusion on two square grids, with dsm or with mpi4py.

Run it as ``heat.py dsm|mpi SIZE STEPS FILE``.  Rank 0 prints the Unix time at the end of each phase as JSON.
Neither version imports the other's library.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

#: Rows that are computed together, so that they stay in the cache.
_BLOCK_ROWS = 4


def _fill(rows: Any, first: int) -> None:
    columns = np.arange(rows.shape[1], dtype=float) % 97
    for index, row in enumerate(rows, first):
        np.add(columns, index % 89, out=row)


def _relax(old: Any, new: Any) -> None:
    """Compute the interior of `new`.  Both have a neighbour's row or the boundary above and below."""
    for low in range(1, len(old) - 1, _BLOCK_ROWS):
        high = min(low + _BLOCK_ROWS, len(old) - 1)
        out = new[low:high, 1:-1]
        np.add(old[low - 1 : high - 1, 1:-1], old[low + 1 : high + 1, 1:-1], out=out)
        out += old[low:high, :-2]
        out += old[low:high, 2:]
        out *= 0.25


def _rows_of(rank: int, ranks: int, size: int) -> tuple[slice, slice]:
    """Return a rank's own rows, and the same with the adjacent rows of its neighbours."""
    low, high = size * rank // ranks, size * (rank + 1) // ranks
    return slice(low, high), slice(max(low - 1, 0), min(high + 1, size))


def with_dsm(size: int, steps: int, path: str) -> Iterator[int]:
    """Yield the rank at the end of each phase."""
    import dsm

    node = dsm.attach()
    old, new = (node.array(name, (size, size)) for name in ("old", "new"))
    own, wide = _rows_of(node.rank, node.size, size)
    node.barrier()
    yield node.rank
    for grid in (old, new):
        _fill(grid[own], own.start)
    node.barrier()
    yield node.rank
    for _ in range(steps):
        _relax(old[wide], new[wide])
        node.barrier()
        old, new = new, old
    yield node.rank
    if node.rank == 0:
        node.save(path, old)
    node.barrier()
    yield node.rank


def with_mpi(size: int, steps: int, path: str) -> Iterator[int]:
    """Yield the rank at the end of each phase."""
    world = importlib.import_module("mpi4py.MPI").COMM_WORLD
    rank, ranks = world.rank, world.size
    own, wide = _rows_of(rank, ranks, size)
    inner = slice(own.start - wide.start, own.stop - wide.start)
    old, new = (np.empty((wide.stop - wide.start, size)) for _ in range(2))
    world.Barrier()
    yield rank
    for grid in (old, new):
        _fill(grid[inner], own.start)
    world.Barrier()
    yield rank
    for _ in range(steps):
        if rank > 0:
            world.Sendrecv(old[1], rank - 1, recvbuf=old[0], source=rank - 1)
        if rank < ranks - 1:
            world.Sendrecv(old[-2], rank + 1, recvbuf=old[-1], source=rank + 1)
        _relax(old, new)
        old, new = new, old
    world.Barrier()
    yield rank
    offset = np.lib.format.open_memmap(path, "w+", float, (size, size)).offset if rank == 0 else None
    offset = world.bcast(offset)
    with open(path, "r+b") as file:
        file.seek(offset + own.start * size * old.itemsize)
        file.write(old[inner].data)
        file.flush()
        os.fsync(file.fileno())
    world.Barrier()
    yield rank


if __name__ == "__main__":
    program = {"dsm": with_dsm, "mpi": with_mpi}[sys.argv[1]]
    ends = [time.time() for rank in program(int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]) if rank == 0]
    if ends:
        print(json.dumps(ends))
