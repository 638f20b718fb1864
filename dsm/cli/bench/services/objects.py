"""The `get` benchmark: compares a one-sided get of a remote data object with a single TCP stream.

In both cases, the data is received into newly mapped, untouched memory.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from dsm.cli.bench.harness import baselines
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.testing import Cluster

_GET_BYTES = 256 << 20


def _get(progress: Progress) -> Iterator[BenchRow]:
    placement, cpus = placements()[0]
    values, bases = [], []
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cpus or allowed)  # this process receives the stream; all others inherit this
    try:
        with baselines.Stream(_GET_BYTES, cpus) as stream:
            for _ in rounds("get", progress):
                with Cluster(nodes=2, cpus=cpus) as cluster:  # a new one, so that no pages are reused
                    reader, owner = cluster.workers
                    values.append(reader.call(_get_seconds, owner.call(_publish, _GET_BYTES)) * 1000)
                    bases.append(stream.seconds() * 1000)
    finally:
        os.sched_setaffinity(0, allowed)
    yield combine("get", "ms", values, bases, target=1.3, placement=placement)


ROWS: dict[str, Callable[[Progress], Iterator[BenchRow]]] = {"get": _get}


def _publish(node: Any, nbytes: int) -> Any:
    obj = node.new_object(nbytes, "u1")
    obj.array[:] = 7
    node.publish("bench", obj)
    return obj.handle()


def _get_seconds(node: Any, handle: Any) -> float:
    buffer = np.frombuffer(mmap.mmap(-1, len(handle)), "u1")
    node.names()  # connect, as the stream has
    start = time.perf_counter()
    node.get(handle, into=buffer).result()
    elapsed = time.perf_counter() - start
    if not buffer.min() == buffer.max() == 7:
        raise AssertionError("the get returned wrong bytes")
    return elapsed
