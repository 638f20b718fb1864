"""Two workers update all pages of `sequential` arrays at the same time: two nodes against one.

Each worker has its own columns, so the result is exact.  The two nodes must take turns, or relay the array.
"""

import time
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.errors import DSMError
from dsm.testing import Cluster

_SHAPE, _STEPS, _BATCH = (50_000, 32), 2000, 512
_STENCIL_WIDTH = 3000


def _turns(progress: Progress) -> Iterator[BenchRow]:
    """Time updates of random rows, of whole columns, of all columns between barriers, and of a stencil."""
    with Cluster(nodes=2) as two, Cluster(nodes=1, workers=2) as one:
        for pattern in ("random rows", "whole columns", "between barriers", "stencil"):
            runs = [(_run(two, pattern), _run(one, pattern)) for _ in rounds(f"turns: {pattern}", progress)]
            values, baselines = zip(*runs, strict=True)
            target = None if pattern in ("between barriers", "stencil") else 6.0
            yield combine(f"turns, {pattern}: two nodes against one", "ms", values, baselines, target=target)


def _run(cluster: Cluster, pattern: str) -> float:
    if pattern == "stencil":
        seconds = cluster.all(_smooth, (_SHAPE[0] // 50, _STENCIL_WIDTH), _STEPS // 20, timeout=120)
    else:
        seconds = cluster.all(_update, pattern, _SHAPE, _STEPS, timeout=120)
    return float(max(seconds)) * 1000


ROWS = {"turns": _turns}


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


def _smooth(node: Any, shape: tuple[int, int], steps: int) -> float:
    """Like `_update`, for a stencil that is divided by columns.  All rows have the same values."""
    old, new = node.array("old", shape), node.array("new", shape)
    low, high = (1 + (shape[1] - 2) * rank // node.size for rank in (node.rank, node.rank + 1))
    source, expected = np.arange(shape[1]) % 7, np.zeros(shape[1])
    node.barrier()
    start = time.perf_counter()
    for _ in range(steps):
        new[:, low:high] = (old[:, low - 1 : high - 1] + old[:, low + 1 : high + 1] + source[low:high]) / 2
        node.barrier()
        old, new = new, old
    seconds = time.perf_counter() - start
    for _ in range(steps):
        expected[1:-1] = (expected[:-2] + expected[2:] + source[1:-1]) / 2
    if (old[:, low:high] != expected[low:high]).any():
        raise DSMError("the array differs from the one that numpy computes")
    node.barrier()
    if node.rank == 0:
        node.destroy("old")
        node.destroy("new")
    return seconds
