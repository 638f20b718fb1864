"""Compares a barrier of two workers on one node with `multiprocessing.Barrier`."""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.synchronize import Barrier
from typing import Any

from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.testing import Cluster

_BARRIERS = 2000
#: In the processes of the pool: the barrier that they share.
_shared: list[Barrier] = []


def _local(progress: Progress) -> Iterator[BenchRow]:
    name, context = "local-barrier", multiprocessing.get_context("spawn")
    for placement, cpus in placements():
        values, bases = [], []
        with (
            ProcessPoolExecutor(2, context, _join_pool, (context.Barrier(2), cpus)) as pool,
            Cluster(nodes=1, workers=2, cpus=cpus) as cluster,
        ):
            for _ in rounds(f"{name}, {placement}", progress):
                values.append(max(cluster.all(_in_worker, _BARRIERS)))
                bases.append(max(pool.map(_in_pool, [_BARRIERS] * 2)))
        yield combine(name, "us", values, bases, target=1.0, placement=placement, fabric="one node")


def _join_pool(barrier: Barrier, cpus: set[int] | None) -> None:
    _shared.append(barrier)
    if cpus is not None:
        os.sched_setaffinity(0, cpus)


def _in_pool(count: int) -> float:
    return _mean_us(_shared[0].wait, count)


def _in_worker(node: Any, count: int) -> float:
    return _mean_us(node.barrier, count)


def _mean_us(wait: Callable[[], int], count: int) -> float:
    wait()
    start = time.perf_counter()
    for _ in range(count):
        wait()
    return (time.perf_counter() - start) / count * 1e6


ROWS = {"local-barrier": _local}
