"""Two workers update all pages of one `sequential` array at the same time: two nodes against one.

Each worker has its own columns, so the result is exact.  The two nodes must take turns, or relay the array.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from dsm.bench.rows import BenchRow, Progress, combine, rounds
from dsm.errors import DSMError
from dsm.testing import Cluster

_SHAPE, _STEPS, _BATCH = (50_000, 32), 2000, 512


def _turns(progress: Progress) -> Iterator[BenchRow]:
    """Time updates of random rows, of whole columns, and of all columns between barriers."""
    with Cluster(nodes=2) as two, Cluster(nodes=1, workers=2) as one:
        for pattern in ("random rows", "whole columns", "between barriers"):
            runs = [(_run(two, pattern), _run(one, pattern)) for _ in rounds(f"turns: {pattern}", progress)]
            values, floors = zip(*runs, strict=True)
            target = None if pattern == "between barriers" else 6.0
            yield combine(f"turns, {pattern}: two nodes against one", "ms", values, floors, target=target)


def _run(cluster: Cluster, pattern: str) -> float:
    return float(max(cluster.all(_update, pattern, _SHAPE, _STEPS, timeout=120))) * 1000


ROWS: dict[str, Callable[[Progress], Iterator[BenchRow]]] = {"turns": _turns}


# -- in the workers --------------------------------------------------------------------------------------


def _update(node: Any, pattern: str, shape: tuple[int, int], steps: int) -> float:
    """Return the seconds from the barrier before the updates to the one after them."""
    rows, width = shape[0], shape[1] // node.size
    mine = node.array("turns", shape, fill=1.0)[:, node.rank * width : (node.rank + 1) * width]
    random = np.random.default_rng(node.rank)
    if pattern == "random rows":
        indices: list[Any] = [random.choice(rows, _BATCH, replace=False) for _ in range(steps)]
    elif pattern == "whole columns":
        indices = [np.s_[:, step % width] for step in range(steps // 4)]
    else:
        indices = [np.s_[:]] * (steps // 10)
    node.barrier()
    start = time.perf_counter()
    for index in indices:
        mine[index] += 1
        if pattern == "between barriers":
            node.barrier()
    node.barrier()
    seconds = time.perf_counter() - start
    expected = np.ones(mine.shape)
    for index in indices:
        expected[index] += 1
    if not np.array_equal(mine, expected):
        raise DSMError("the array differs from the one that numpy computes")
    node.barrier()
    if node.rank == 0:
        node.destroy("turns")
    return seconds
