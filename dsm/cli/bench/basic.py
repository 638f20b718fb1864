"""Benchmarks of single operations: scans, locks, barriers, atomics, local access, metadata.

Each benchmark starts a cluster of two nodes.  The functions that run in the workers are at the end.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import dsm
from dsm.cli.bench.harness import baselines
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.testing import Cluster

_SCAN_BYTES = 256 << 20
_METADATA_PAGES = 1 << 20
_OPERATIONS = 1000


def _scan(progress: Progress) -> Iterator[BenchRow]:
    """Compare reading a remote array with receiving the same number of bytes over TCP."""
    values, bases = [], []
    with baselines.Stream(_SCAN_BYTES, None) as stream, Cluster(nodes=2) as cluster:
        reader, owner = cluster.workers
        for number in rounds("scan", progress):
            name = f"scan {number}"
            owner.call(fill, name, _SCAN_BYTES)
            values.append(reader.call(scan_seconds, name, _SCAN_BYTES) * 1000)
            bases.append(stream.seconds() * 1000)
            reader.call(destroy, name)
    yield combine("scan", "ms", values, bases, target=2.5)


def _synchronization(
    name: str, operation_us: Callable[[Cluster], float], target: float | None, progress: Progress
) -> Iterator[BenchRow]:
    """Compare an operation that involves both nodes with a TCP round trip."""
    for placement, cpus in placements():
        values, bases = [], []
        with baselines.Pair(64, 64, cpus) as pair, Cluster(nodes=2, cpus=cpus) as cluster:
            for _ in rounds(f"{name}, {placement}", progress):
                values.append(operation_us(cluster))
                bases.append(pair.p50_us())
        yield combine(name, "us", values, bases, target=target, placement=placement)


def _lock_us(cluster: Cluster) -> float:
    seconds = max(cluster.all(_compete_for_lock, "lock", _OPERATIONS))
    return float(seconds) / (2 * _OPERATIONS) * 1e6


def _barrier_us(cluster: Cluster) -> float:
    return float(max(cluster.all(_barriers, _OPERATIONS))) / _OPERATIONS * 1e6


def _atomic_us(cluster: Cluster) -> float:
    # One of the two nodes is the home of the atomic: only the other one sends messages.
    seconds = [worker.call(_atomics, "cell", _OPERATIONS) for worker in cluster.workers]
    return float(max(seconds)) / _OPERATIONS * 1e6


def _hit(progress: Progress) -> Iterator[BenchRow]:
    """Compare access to pages that are present on this node with access to ordinary memory."""
    progress("hit")
    with Cluster(nodes=2, workers=1) as cluster:
        seconds = cluster.workers[0].call(_hits, 32 << 20, 200_000)
    for kind, label in (("sum", "hit: a.sum() of 32 MiB"), ("loop", "hit: loop over a[i]")):
        names = ("shared", "plain", "ones")
        values, plain, ones = ([t * 1000 for t in seconds[kind, name]] for name in names)
        yield combine(label, "ms", values, plain, target=1.0, fabric="none")
        yield combine(f"{label}, against np.ones", "ms", values, ones, fabric="none")


def _metadata(progress: Progress) -> Iterator[BenchRow]:
    """Measure how much bookkeeping memory a manager needs per page."""
    progress("metadata")
    with Cluster(nodes=2) as cluster:
        cluster.workers[0].call(_own_pages, "small", 1)
        before = [_anonymous_bytes(manager.pid) for manager in cluster.managers]
        cluster.workers[0].call(_own_pages, "large", _METADATA_PAGES, timeout=120)
        after = [_anonymous_bytes(manager.pid) for manager in cluster.managers]
    # The wanted table and a worker's applied table are memory files, with one byte for each page.
    grown = max(b - a for a, b in zip(before, after, strict=True)) + 2 * _METADATA_PAGES
    yield BenchRow("metadata", grown / _METADATA_PAGES, "B/page", target=16.0, fabric="none")


def _anonymous_bytes(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) * 1024
    raise OSError(f"/proc/{pid}/status has no RssAnon")


ROWS: dict[str, Callable[[Progress], Iterator[BenchRow]]] = {
    "hit": _hit,
    "scan": _scan,
    "contended": partial(_synchronization, "lock, two nodes compete", _lock_us, 3.0),
    "barrier": partial(_synchronization, "barrier", _barrier_us, 2.5),
    "atomic": partial(_synchronization, "atomic", _atomic_us, None),
    "metadata": _metadata,
}


# -- in the workers --------------------------------------------------------------------------------------


def fill(node: Any, name: str, nbytes: int, leave: bool = False) -> None:
    """Write every page of an array.  If `leave` is set, detach afterwards to unmap the pages."""
    if node.closed:
        node = dsm.attach()
    array = node.array(name, nbytes // 8, "f8")
    array[:] = 1.0
    if leave:
        node.close()


def destroy(node: Any, name: str) -> None:
    node.destroy(name)


def scan_seconds(node: Any, name: str, nbytes: int) -> float:
    array = node.array(name, nbytes // 8, "f8")
    start = time.perf_counter()
    total = array.sum()
    elapsed = time.perf_counter() - start
    if total != nbytes // 8:
        raise AssertionError(f"the sum is {total}, not {nbytes // 8}")
    return elapsed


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
    start = time.perf_counter()
    for _ in range(count):
        node.barrier()
    return time.perf_counter() - start


def _atomics(node: Any, name: str, count: int) -> float:
    cell = node.atomic(name)
    start = time.perf_counter()
    for _ in range(count):
        cell.fetch_add(1)
    return time.perf_counter() - start


def _hits(node: Any, nbytes: int, items: int) -> dict[tuple[str, str], list[float]]:
    """Time `sum` and an indexing loop on a dsm array, on plain shared memory and on an ordinary array."""
    shared = node.array("hit", nbytes // 8, "f8")
    shared[:] = 1.0
    fd = os.memfd_create("bench")
    os.ftruncate(fd, nbytes)
    plain = np.frombuffer(mmap.mmap(fd, nbytes), "f8")
    os.close(fd)
    plain[:] = 1.0
    arrays = {"shared": shared, "plain": plain, "ones": np.ones(nbytes // 8)}
    seconds: dict[tuple[str, str], list[float]] = {
        (kind, name): [] for kind in ("sum", "loop") for name in arrays
    }
    for _ in range(9):
        for name, array in arrays.items():
            start = time.perf_counter()
            array.sum()
            seconds["sum", name].append(time.perf_counter() - start)
            start = time.perf_counter()
            for i in range(items):
                array[i]
            seconds["loop", name].append(time.perf_counter() - start)
    return seconds


def _own_pages(node: Any, name: str, pages: int) -> None:
    """Create a region and become the owner of all its pages without touching them."""
    array = node.array(name, pages * 4096, "u1")
    step = 1 << 28
    for low in range(0, len(array), step):
        node.prefetch(array[low : low + step], write=True)
