"""The cost of one backup: the same programs on a cluster with replicas and on a cluster without."""

import statistics
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine, rounds
from dsm.bench.kernels.running import run_shared
from dsm.testing import Cluster

_RELEASES = 40
#: The size and the steps of the kernel `stencil`.
_GRID = (2048, 100)
_TIMEOUT_S = 120.0
#: Label -> number of pages, and bytes changed in each.
_CHANGES = {"one word": (1, 8), "one word in each of 256 pages": (256, 8), "1 MiB": (256, 4096)}


def _replicas(progress: Progress) -> Iterator[BenchRow]:
    """Time releases to another node, and Jacobi's method."""
    with Cluster(nodes=2, replicas=1) as backed, Cluster(nodes=2, replicas=0) as plain:
        for label, change in _CHANGES.items():
            ours, theirs = partial(_release_us, backed, *change), partial(_release_us, plain, *change)
            values, bases = alternate(f"replicas: {label}", progress, ours, theirs)
            yield combine(f"one backup: release of {label}", "us", values, bases, target=1.6)
        times: dict[Cluster, list[float]] = {backed: [], plain: []}
        for number in rounds("replicas: jacobi", progress):
            for cluster, values in times.items():
                run = cluster.all(
                    run_shared, "stencil", "release", *_GRID, None, str(number), timeout=_TIMEOUT_S
                )[0]
                run.check()
                values.append(run.seconds * 1000)
    yield combine("one backup: jacobi", "ms", times[backed], times[plain], target=1.25)


def _release_us(cluster: Cluster, pages: int, width: int) -> float:
    return float(cluster.all(_release_seconds, pages, width, _RELEASES)[1]) * 1e6


def _release_seconds(node: Any, pages: int, width: int, releases: int) -> float:
    """Return the median time of this rank's releases.  The ranks take turns, so the home does not move."""
    array = node.array("changed", (pages, 4096), "u1", consistency="release", home=0)
    times = []
    for turn in range(releases * node.size):
        if turn % node.size == node.rank:
            array[:, :width] += 1
            started = time.perf_counter()
            node.release()
            times.append(time.perf_counter() - started)
        node.barrier()
    if node.rank == 0:
        node.destroy("changed")
    return statistics.median(times)


ROWS = {"replicas": _replicas}
