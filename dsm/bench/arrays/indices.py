"""Scattered rows: fetching them with a fancy index, and storing to pages between absent ones."""

import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine
from dsm.errors import DSMError
from dsm.testing import Cluster

#: Each row is one page.  With more rows in a batch, read-ahead would fetch whole blocks.
_SHAPE, _BATCH = (50_000, 512), 1000
#: If every other page is present, this many would need over twice the usual limit of memory maps.
_ALTERNATING_PAGES = 160_000


def _indices(progress: Progress) -> Iterator[BenchRow]:
    """Time reads of random rows."""
    with Cluster(nodes=2) as cluster:
        times = alternate("indices", progress, partial(_run, cluster, True), partial(_run, cluster, False))
    yield combine("fancy index, per remote row, against numpy.take", "us", *times)


def _run(cluster: Cluster, is_subscript: bool) -> float:
    return float(cluster.all(_read, is_subscript, _SHAPE, _BATCH)[0]) * 1e6 / _BATCH


def _maps(progress: Progress) -> Iterator[BenchRow]:
    """Time random stores to present pages that alternate with absent ones."""
    with Cluster(nodes=2) as two, Cluster(nodes=1, workers=2) as one:
        times = alternate("maps", progress, partial(_store_us, two), partial(_store_us, one))
    yield combine("store to alternating pages: two nodes against one", "us", *times)


def _store_us(cluster: Cluster) -> float:
    return float(max(cluster.all(_store, _ALTERNATING_PAGES, timeout=120)))


ROWS = {"indices": _indices, "maps": _maps}


# -- in the workers --------------------------------------------------------------------------------------


def _read(node: Any, is_subscript: bool, shape: tuple[int, int], batch: int) -> float:
    """Return the seconds that rank 0 needs to read rows that rank 1 has written."""
    table, seconds = node.array("indices", shape), 0.0
    if node.rank == 1:
        table[:, 0] = np.arange(shape[0])
    node.barrier()
    if node.rank == 0:
        rows = np.random.default_rng(0).choice(shape[0], batch, replace=False)
        start = time.perf_counter()
        values = table[rows] if is_subscript else table.take(rows, axis=0)
        seconds = time.perf_counter() - start
        if not np.array_equal(values[:, 0], rows):
            raise DSMError("the rows differ from those that were written")
    node.barrier()
    if node.rank == 0:
        node.destroy("indices")
    return seconds


def _store(node: Any, pages: int) -> float:
    """Return the microseconds for a store to one of this rank's pages, which it has already fetched."""
    column = node.array("maps", (pages, 512))[:, 0]
    rows = np.random.default_rng(0).permutation(np.arange(node.rank, pages, 2))
    for value in range(3):
        start = time.perf_counter()
        column[rows] = value
        seconds = time.perf_counter() - start
        node.barrier()
    return seconds * 1e6 / len(rows)
