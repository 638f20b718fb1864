"""The cost of TLS: the same faults and the same scan on a cluster with TLS and on a cluster without."""

from __future__ import annotations

import statistics
from collections.abc import Iterator

from dsm.cli.bench.faults.direct_copy import scan_ms
from dsm.cli.bench.faults.latency import remote_pages
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.testing import Cluster


def _fault_us(cluster: Cluster) -> float:
    with remote_pages(cluster, mapped=True) as touch:
        return statistics.median(end - start for start, end in touch(False)) / 1000


def _tls(progress: Progress) -> Iterator[BenchRow]:
    with (
        Cluster(nodes=2, direct_copy=False, tls=True) as encrypted,
        Cluster(nodes=2, direct_copy=False, tls=False) as plain,
    ):
        for name, unit, measure in (("fault", "us", _fault_us), ("scan of 128 MiB", "ms", scan_ms)):
            values, bases = [], []
            for _ in rounds(f"tls: {name}", progress):
                values.append(measure(encrypted))
                bases.append(measure(plain))
            yield combine(f"{name} with TLS, against TCP", unit, values, bases, fabric="tls loopback")


ROWS = {"tls": _tls}
