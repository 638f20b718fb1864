"""Compares direct copies between the nodes of one host with the same work over TCP."""

from __future__ import annotations

from collections.abc import Iterator

from dsm.cli.bench.basic import destroy, fill, scan_seconds
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.testing import Cluster

_BYTES = 128 << 20


def scan_ms(cluster: Cluster) -> float:
    """Return how long node 0 takes to read an array that node 1 has written."""
    reader, owner = cluster.workers
    owner.call(fill, "scan", _BYTES)
    seconds: float = reader.call(scan_seconds, "scan", _BYTES)
    reader.call(destroy, "scan")
    return seconds * 1000


def _direct(progress: Progress) -> Iterator[BenchRow]:
    name = "scan with direct copies, against TCP"
    for placement, cpus in placements():
        values, bases = [], []
        with (
            Cluster(nodes=2, cpus=cpus, direct_copy=True) as direct,
            Cluster(nodes=2, cpus=cpus, direct_copy=False) as tcp,
        ):
            for _ in rounds(f"direct, {placement}", progress):
                values.append(scan_ms(direct))
                bases.append(scan_ms(tcp))
        yield combine(name, "ms", values, bases, target=1.0, placement=placement, fabric="direct copy")


ROWS = {"direct": _direct}
