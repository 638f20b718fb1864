"""The `watched` benchmark: times the steps of a simulation while another node reads its data.

The baseline is the same simulation without a reader.  The result is the mean step time, because the median
would hide the cost of the few steps that overlap with a read.
"""

import time
from collections.abc import Iterator
from typing import Any

from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.testing import Cluster

_BYTES = 2 << 20
_SECONDS = 0.5
_READS_PER_SECOND = 20
_STALENESS_S = 0.1


def _watched(progress: Progress) -> Iterator[BenchRow]:
    with Cluster(nodes=2) as cluster:
        writer, reader = cluster.workers
        for model, target in (("bounded", 1.1), ("sequential", None)):
            alone, watched = [], []
            writer.call(_simulate, model, 0.1)
            for _ in rounds(f"watched, {model}", progress):
                alone.append(writer.call(_simulate, model, _SECONDS))
                reading = reader.start(_read, model, _SECONDS)
                watched.append(writer.call(_simulate, model, _SECONDS))
                reading.result()
            yield combine(f"watched, {model}", "ms", watched, alone, target=target)


ROWS = {"watched": _watched}


# -- in the workers --------------------------------------------------------------------------------------


def _field(node: Any, model: str) -> Any:
    options = {"max_staleness": _STALENESS_S} if model == "bounded" else {}
    return node.array(f"field {model}", _BYTES // 8, "f8", consistency=model, **options)


def _simulate(node: Any, model: str, seconds: float) -> float:
    """Write the whole field in every step; return the mean step time in milliseconds."""
    field = _field(node, model)
    field[:] = 0
    steps = 0
    began = now = time.perf_counter()
    while now - began < seconds:
        field += 1
        steps += 1
        now = time.perf_counter()
    if not (field == steps).all():
        raise AssertionError(f"after {steps} steps the field has values from {field.min()} to {field.max()}")
    return 1000 * (now - began) / steps


def _read(node: Any, model: str, seconds: float) -> None:
    """Read the whole field several times per second."""
    field = _field(node, model)
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        field.sum()
        time.sleep(1 / _READS_PER_SECOND)
