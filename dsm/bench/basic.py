"""Benchmarks of single operations: scans, local access, metadata.

Each benchmark starts a cluster of two nodes.  The functions that run in the workers are at the end.
"""

import mmap
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

import dsm
from dsm.bench.harness import baselines
from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine
from dsm.testing import Cluster

_SCAN_BYTES = 256 << 20
_METADATA_PAGES = 1 << 20


def _scan(progress: Progress) -> Iterator[BenchRow]:
    """Compare reading a remote array with receiving the same number of bytes over TCP."""
    with baselines.stream(_SCAN_BYTES, None) as stream_ms, Cluster(nodes=2) as cluster:
        values, bases = alternate("scan", progress, lambda: scan_ms(cluster, _SCAN_BYTES), stream_ms)
    yield combine("scan", "ms", values, bases, target=2.5)


def scan_ms(cluster: Cluster, nbytes: int) -> float:
    """Return how long node 0 takes to read an array that node 1 has written."""
    reader, owner = cluster.workers
    owner.call(fill, "scan", nbytes)
    seconds: float = reader.call(scan_seconds, "scan", nbytes)
    reader.call(destroy, "scan")
    return seconds * 1000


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


ROWS = {"hit": _hit, "scan": _scan, "metadata": _metadata}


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
