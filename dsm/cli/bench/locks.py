"""Benchmarks of locks: handed between nodes, and shared by the workers of one node."""

from __future__ import annotations

import itertools
import multiprocessing
import time
from collections.abc import Callable, Iterator
from typing import Any

from dsm.cli.bench.harness import baselines
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.testing import Cluster

_HANDOVERS = 1500
_LOCAL_OPERATIONS = 50_000


def _between_nodes(progress: Progress) -> Iterator[BenchRow]:
    """Compare passing a lock to another node with a TCP round trip."""
    for placement, cpus in placements():
        values, bases = [], []
        with baselines.Pair(64, 64, cpus) as pair, Cluster(nodes=2, cpus=cpus) as cluster:
            for _ in rounds(f"lock, {placement}", progress):
                values.append(max(cluster.all(_hand_over, _HANDOVERS)) / (2 * _HANDOVERS) * 1e6)
                bases.append(pair.p50_us())
        yield combine("lock", "us", values, bases, target=3.0, placement=placement)


def _within_node(progress: Progress) -> Iterator[BenchRow]:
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


ROWS: dict[str, Callable[[Progress], Iterator[BenchRow]]] = {"lock": _between_nodes, "local": _within_node}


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
