"""Benchmarks of `node.save` and `node.load` against numpy, with two nodes and one disk.

Both kinds of saving end with fsync.  Both kinds of loading read a cached file, and include summing all items.
"""

import os
import tempfile
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.bench.basic import destroy
from dsm.bench.harness.rows import BenchRow, Progress, combine, mean_us, rounds
from dsm.testing import Cluster

_ITEMS = 1 << 25


def _save(progress: Progress) -> Iterator[BenchRow]:
    values, baselines = [], []
    with tempfile.TemporaryDirectory(prefix="dsm-bench-") as directory, Cluster(nodes=2) as cluster:
        path, private = os.path.join(directory, "array.npy"), np.ones(_ITEMS)
        for worker in cluster.workers:
            worker.call(_fill_part)
        for _ in rounds("npy-save", progress):
            values.append(mean_us(lambda: cluster.workers[0].call(_save_shared, path), 1) / 1000)
            os.unlink(path)
            baselines.append(mean_us(lambda: _save_private(path, private), 1) / 1000)
            os.unlink(path)
    yield combine("npy-save", "ms", values, baselines, target=1.2)


def _load(progress: Progress) -> Iterator[BenchRow]:
    values, baselines = [], []
    with tempfile.TemporaryDirectory(prefix="dsm-bench-") as directory, Cluster(nodes=2) as cluster:
        path = os.path.join(directory, "array.npy")
        _save_private(path, np.ones(_ITEMS))
        for _ in rounds("npy-load", progress):
            baselines.append(mean_us(lambda: np.load(path).sum(), 1) / 1000)
            values.append(mean_us(lambda: cluster.all(_sum_part, path), 1) / 1000)
            cluster.workers[0].call(destroy, "array")
    yield combine("npy-load", "ms", values, baselines, target=1.2)


ROWS = {"npy-save": _save, "npy-load": _load}


def _fill_part(node: Any) -> None:
    np.split(node.array("array", _ITEMS), node.size)[node.rank][:] = 1


def _sum_part(node: Any, path: str) -> None:
    np.split(node.load(path, "array"), node.size)[node.rank].sum()


def _save_shared(node: Any, path: str) -> None:
    node.save(path, node.open("array"))


def _save_private(path: str, array: np.ndarray[Any, Any]) -> None:
    with open(path, "wb") as file:
        np.save(file, array)
        file.flush()
        os.fsync(file.fileno())
