"""Benchmarks of locks, barriers and atomics: between two nodes, and within one."""

import itertools
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing.synchronize import Barrier
from typing import Any

from dsm.bench.harness import baselines
from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine, mean_us, placements, rounds
from dsm.testing import Cluster

_OPERATIONS = 1000
_HANDOVERS = 1500
_LOCAL_OPERATIONS = 50_000

_BARRIERS = 2000
#: In the processes of the pool: the barrier that they share.
_shared: list[Barrier] = []


def _between_nodes(
    name: str, operation_us: Callable[[Cluster], float], target: float | None, progress: Progress
) -> Iterator[BenchRow]:
    """Compare an operation that involves two nodes with a TCP round trip."""
    for placement, cpus in placements():
        with baselines.round_trips(64, cpus) as round_trip_us, Cluster(nodes=2, cpus=cpus) as cluster:
            times = alternate(f"{name}, {placement}", progress, partial(operation_us, cluster), round_trip_us)
        yield combine(name, "us", *times, target=target, placement=placement)


def _handover_us(cluster: Cluster) -> float:
    return float(max(cluster.all(_hand_over, _HANDOVERS))) / (2 * _HANDOVERS) * 1e6


def _contended_us(cluster: Cluster) -> float:
    return float(max(cluster.all(_compete_for_lock, "lock", _OPERATIONS))) / (2 * _OPERATIONS) * 1e6


def _barrier_us(cluster: Cluster) -> float:
    return float(max(cluster.all(_barriers, _OPERATIONS)))


def _atomic_us(cluster: Cluster) -> float:
    # One of the two nodes is the home of the atomic: only the other one sends messages.
    seconds = [worker.call(_atomics, "cell", _OPERATIONS) for worker in cluster.workers]
    return float(max(seconds)) / _OPERATIONS * 1e6


def _local_lock(progress: Progress) -> Iterator[BenchRow]:
    """Compare ``with lock:`` on one node with the same for `multiprocessing.Lock`."""
    count = _LOCAL_OPERATIONS
    for workers, name in ((1, "local lock, one worker"), (2, "local lock, two workers")):
        values, bases = [], []
        with Cluster(nodes=1, workers=workers) as cluster:
            for _ in rounds(name, progress):
                values.append(_span_us(cluster.all(_compete, count)) / (workers * count))
                spans = cluster.workers[0].call(_compete_without_dsm, workers, count)
                bases.append(_span_us(spans) / (workers * count))
        yield combine(name, "us", values, bases, fabric="none")


def _span_us(spans: list[tuple[float, float]]) -> float:
    return (max(end for _, end in spans) - min(start for start, _ in spans)) * 1e6


def _local_barrier(progress: Progress) -> Iterator[BenchRow]:
    """Compare a barrier of two workers on one node with `multiprocessing.Barrier`."""
    name, context = "local-barrier", multiprocessing.get_context("spawn")
    for placement, cpus in placements():
        values, bases = [], []
        with (
            ProcessPoolExecutor(2, context, _join_pool, (context.Barrier(2), cpus)) as pool,
            Cluster(nodes=1, workers=2, cpus=cpus) as cluster,
        ):
            for _ in rounds(f"{name}, {placement}", progress):
                values.append(max(cluster.all(_barriers, _BARRIERS)))
                bases.append(max(pool.map(_in_pool, [_BARRIERS] * 2)))
        yield combine(name, "us", values, bases, target=1.0, placement=placement, fabric="one node")


def _join_pool(barrier: Barrier, cpus: set[int] | None) -> None:
    _shared.append(barrier)
    if cpus is not None:
        os.sched_setaffinity(0, cpus)


def _in_pool(count: int) -> float:
    _shared[0].wait()
    return mean_us(_shared[0].wait, count)


ROWS = {
    "lock": partial(_between_nodes, "lock", _handover_us, 3.0),
    "contended": partial(_between_nodes, "lock, two nodes compete", _contended_us, 3.0),
    "barrier": partial(_between_nodes, "barrier", _barrier_us, 2.5),
    "atomic": partial(_between_nodes, "atomic", _atomic_us, None),
    "local": _local_lock,
    "local-barrier": _local_barrier,
}


# -- in the workers --------------------------------------------------------------------------------------


def _hand_over(node: Any, count: int) -> float:
    """Walk around a ring of three locks, acquiring the next one before releasing the last.

    Two workers cannot pass each other, and only one can move at a time.  So every acquire gets its lock from
    the other node.  A single lock would stay on one node for many acquires.
    """
    ring = itertools.cycle([node.lock(f"ring {(node.rank + step) % 3}") for step in range(3)])
    held = next(ring)
    held.acquire()
    node.barrier()
    start = time.perf_counter()
    for lock in itertools.islice(ring, count):
        lock.acquire()
        held.release()
        held = lock
    elapsed = time.perf_counter() - start
    held.release()
    node.barrier()
    return elapsed


def _repeat(lock: Any, barrier: Callable[[], object], count: int) -> tuple[float, float]:
    barrier()
    start = time.monotonic()
    for _ in range(count):
        with lock:
            pass
    return start, time.monotonic()


def _compete(node: Any, count: int) -> tuple[float, float]:
    return _repeat(node.lock("local"), node.barrier, count)


def _compete_without_dsm(_node: Any, workers: int, count: int) -> list[tuple[float, float]]:
    context = multiprocessing.get_context("fork")
    lock, barrier, spans = context.Lock(), context.Barrier(workers, timeout=60), context.Queue()
    children = [
        context.Process(target=lambda: spans.put(_repeat(lock, barrier.wait, count))) for _ in range(workers)
    ]
    for child in children:
        child.start()
    for child in children:
        child.join()
    return [spans.get(timeout=60) for _ in children]


def _compete_for_lock(node: Any, name: str, count: int) -> float:
    lock = node.lock(name)
    node.barrier()
    start = time.perf_counter()
    for _ in range(count):
        lock.acquire()
        lock.release()
    elapsed = time.perf_counter() - start
    node.barrier()
    return elapsed


def _barriers(node: Any, count: int) -> float:
    node.barrier()
    return mean_us(node.barrier, count)


def _atomics(node: Any, name: str, count: int) -> float:
    cell = node.atomic(name)
    start = time.perf_counter()
    for _ in range(count):
        cell.fetch_add(1)
    return time.perf_counter() - start
