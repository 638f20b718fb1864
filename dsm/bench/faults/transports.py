"""Compares TLS with the same work over plain TCP."""

import statistics
from collections.abc import Iterator
from functools import partial

from dsm.bench.basic import scan_ms
from dsm.bench.faults.latency import remote_pages
from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine
from dsm.testing import Cluster

_BYTES = 128 << 20


def _fault_us(cluster: Cluster) -> float:
    with remote_pages(cluster, mapped=True) as touch:
        return statistics.median(end - start for start, end in touch(False)) / 1000


def _tls(progress: Progress) -> Iterator[BenchRow]:
    scan = partial(scan_ms, nbytes=_BYTES)
    with (
        Cluster(nodes=2, tls=True) as encrypted,
        Cluster(nodes=2, tls=False) as plain,
    ):
        for name, unit, measure in (("fault", "us", _fault_us), ("scan of 128 MiB", "ms", scan)):
            times = alternate(f"tls: {name}", progress, partial(measure, encrypted), partial(measure, plain))
            yield combine(f"{name} with TLS, against TCP", unit, *times, fabric="tls loopback")


ROWS = {"tls": _tls}
