"""Benchmarks of access that is not sequential.

Benchmarks of access patterns: column walks, random access, and stores after a prefetch.  A worker
accesses one item in each of many rows of an array that another node has written.  The baseline of a
pattern is a sequential scan of as many pages as it touches.

Scattered rows: fetching them with a fancy index, and storing to pages between absent ones.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np

from dsm.cli.bench.harness.rows import BenchRow, Progress, alternate, combine, placements, rounds
from dsm.errors import DSMError
from dsm.testing import Cluster

_ROW_COUNT = 1024

#: Each row is one page.  With more rows in a batch, read-ahead would fetch whole blocks.
_SHAPE, _BATCH = (50_000, 512), 1000
#: If every other page is present, this many would need over twice the usual limit of memory maps.
_ALTERNATING_PAGES = 160_000


class _Pattern(NamedTuple):
    row_bytes: int
    #: "ascending", "descending" or "random".
    order: str = "ascending"
    write: bool = False
    #: True to prefetch the array first, as a part of the measured time.
    prefetch: bool = False


_PATTERNS = {
    "strides": {
        "column, descending": _Pattern(4096, "descending"),
        "column, rows of 12,800 B": _Pattern(12_800),
        "column, rows of 12,800 B, stores": _Pattern(12_800, write=True),
        "column, rows of 64 KiB": _Pattern(65_536),
    },
    "random": {
        "random, every page": _Pattern(4096, "random"),
        "random, 1 page in 16": _Pattern(65_536, "random"),
        "random stores, with prefetch(write=True)": _Pattern(4096, "random", write=True, prefetch=True),
    },
}


def _measure(patterns: dict[str, _Pattern], progress: Progress) -> Iterator[BenchRow]:
    for placement, cpus in placements():
        with Cluster(nodes=2, cpus=cpus) as cluster:
            for name, pattern in patterns.items():
                runs, baselines = [], []
                for _ in rounds(f"{name}, {placement}", progress):
                    runs.append(_run(cluster, pattern))
                    baselines.append(_run(cluster, _Pattern(4096, write=pattern.write))[0])
                times, faults, messages, sizes = zip(*runs, strict=True)
                yield msgspec.structs.replace(
                    combine(name, "us/page", times, baselines, placement=placement),
                    messages=statistics.median_low(messages),
                    bytes=statistics.median_low(sizes),
                    note=f"{statistics.median_low(faults)} faults in {_ROW_COUNT} pages",
                )


def _run(cluster: Cluster, pattern: _Pattern) -> Any:
    user, owner = cluster.workers
    shape = _ROW_COUNT, pattern.row_bytes // 8
    owner.call(_fill, shape)
    return user.call(_access, shape, pattern)


def _indices(progress: Progress) -> Iterator[BenchRow]:
    """Time reads of random rows."""
    with Cluster(nodes=2) as cluster:
        times = alternate(
            "indices",
            progress,
            partial(_fancy_index_us, cluster, True),
            partial(_fancy_index_us, cluster, False),
        )
    yield combine("fancy index, per remote row, against numpy.take", "us", *times)


def _fancy_index_us(cluster: Cluster, is_subscript: bool) -> float:
    return float(cluster.all(_read, is_subscript, _SHAPE, _BATCH)[0]) * 1e6 / _BATCH


def _maps(progress: Progress) -> Iterator[BenchRow]:
    """Time random stores to present pages that alternate with absent ones."""
    with Cluster(nodes=2) as two, Cluster(nodes=1, workers=2) as one:
        times = alternate("maps", progress, partial(_store_us, two), partial(_store_us, one))
    yield combine("store to alternating pages: two nodes against one", "us", *times)


def _store_us(cluster: Cluster) -> float:
    return float(max(cluster.all(_store, _ALTERNATING_PAGES, timeout=120)))


ROWS = {name: partial(_measure, patterns) for name, patterns in _PATTERNS.items()} | {
    "indices": _indices,
    "maps": _maps,
}


# -- in the workers --------------------------------------------------------------------------------------


def _fill(node: Any, shape: tuple[int, int]) -> None:
    node.array("access", shape)[:] = 1.0


def _access(node: Any, shape: tuple[int, int], pattern: _Pattern) -> tuple[float, int, int, int]:
    """Access a column; return the microseconds per row, and the faults, messages and bytes."""
    array = node.array("access", shape)
    rows = {
        "ascending": slice(None),
        "descending": slice(None, None, -1),
        "random": np.random.default_rng(0).permutation(len(array)),
    }[pattern.order]
    before = node.statistics()
    start = time.perf_counter()
    if pattern.prefetch:
        node.prefetch(array, write=pattern.write)
    if pattern.write:
        array[rows, 3] = 2.0
    elif (total := array[rows, 3].sum()) != len(array):
        raise AssertionError(f"the sum is {total}, not {len(array)}")
    elapsed = time.perf_counter() - start
    after = node.statistics()
    node.destroy("access")

    def grown(*names: str) -> int:
        return sum(getattr(after, name) - getattr(before, name) for name in names)

    traffic = grown("messages_in", "messages_out"), grown("message_bytes_in", "message_bytes_out")
    return elapsed / shape[0] * 1e6, grown("faults"), *traffic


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
