"""Benchmarks of access patterns: column walks, random access, and stores after a prefetch.

A worker accesses one item in each of many rows of an array that another node has written.  The baseline of a
pattern is a sequential scan of as many pages as it touches.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np

from dsm.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.testing import Cluster

_ROW_COUNT = 1024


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
                times, *counts = zip(*runs, strict=True)
                faults, messages, nbytes = map(statistics.median_low, counts)
                row = combine(name, "us/page", times, baselines, placement=placement)
                note = f"{faults} faults in {_ROW_COUNT} pages"
                yield msgspec.structs.replace(row, messages=messages, bytes=nbytes, note=note)


def _run(cluster: Cluster, pattern: _Pattern) -> Any:
    user, owner = cluster.workers
    shape = _ROW_COUNT, pattern.row_bytes // 8
    owner.call(_fill, shape)
    return user.call(_access, shape, pattern)


ROWS = {name: partial(_measure, patterns) for name, patterns in _PATTERNS.items()}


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
