"""The cost of a memory limit: the same work on a node with a limit and on a node without one."""

import time
from collections.abc import Iterator

from dsm.bench.basic import destroy, fill, scan_ms
from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.testing import Cluster

_BYTES = 256 << 20
_LOW_LIMIT, _HIGH_LIMIT = _BYTES // 4, _BYTES * 2


def _fill_ms(cluster: Cluster, nbytes: int) -> float:
    started = time.perf_counter()
    cluster.workers[0].call(fill, "data", nbytes)
    seconds = time.perf_counter() - started
    cluster.workers[0].call(destroy, "data")
    return seconds * 1000


def _limited(progress: Progress) -> Iterator[BenchRow]:
    for name, measure, memory, target in (
        ("remote scan of four times the limit", scan_ms, [_LOW_LIMIT, 0], 1.3),
        ("remote scan below the limit", scan_ms, [_HIGH_LIMIT] * 2, 1.0),
        ("local fill below the limit", _fill_ms, [_HIGH_LIMIT], 1.0),
    ):
        nodes = len(memory)
        with Cluster(nodes, memory=memory, spill="") as limited, Cluster(nodes, memory=0, spill="") as free:
            times: dict[Cluster, list[float]] = {limited: [], free: []}
            for number in rounds(name, progress):
                for cluster in (limited, free) if number % 2 else (free, limited):
                    times[cluster].append(measure(cluster, _BYTES))
        fabric = "tcp loopback" if nodes > 1 else "none"
        yield combine(name, "ms", times[limited], times[free], target=target, fabric=fabric)


ROWS = {"limit": _limited}
