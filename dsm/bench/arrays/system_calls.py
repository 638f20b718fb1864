"""Benchmarks of system calls: saving a remote array, and the cost of intercepting a call."""

from __future__ import annotations

import os
import tempfile
import time
import timeit
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from dsm.bench.basic import destroy, fill, scan_seconds
from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine, rounds
from dsm.testing import Cluster

_SAVE_BYTES = 1 << 30
_CALLS = 20_000


def _save(progress: Progress) -> Iterator[BenchRow]:
    """Compare saving a remote array with the time to read it plus the time to save an ordinary array."""
    values, baselines = [], []
    with Cluster(nodes=2) as cluster:
        reader, owner = cluster.workers

        def on_remote_array(measure: Callable[[Any, str, int], float]) -> float:
            owner.call(fill, "remote", _SAVE_BYTES)
            seconds: float = reader.call(measure, "remote", _SAVE_BYTES)
            owner.call(destroy, "remote")
            return seconds

        for _ in rounds("save", progress):
            values.append(1000 * on_remote_array(_save_seconds))
            baselines.append(1000 * (on_remote_array(scan_seconds) + _save_seconds(None, None, _SAVE_BYTES)))
    yield combine("save", "ms", values, baselines, target=1.3)


def _syscalls(progress: Progress) -> Iterator[BenchRow]:
    """Compare a 4 KiB write to /dev/null in a worker with the same call in an unattached process."""
    with Cluster(nodes=1) as cluster:
        for call in ("write", "writev"):
            for memory in ("ordinary", "shared"):
                name = f"syscalls: {call}, {memory} memory"
                ours = partial(cluster.workers[0].call, _call_us, call, memory, _CALLS)
                times = alternate(name, progress, ours, partial(_call_us, None, call, "ordinary", _CALLS))
                yield combine(name, "us", *times, fabric="none")


ROWS = {"save": _save, "syscalls": _syscalls}


def _save_seconds(node: Any, name: str | None, nbytes: int) -> float:
    array = node.open(name) if name else np.ones(nbytes // 8)
    with tempfile.TemporaryDirectory(prefix="dsm-bench-") as directory:
        start = time.perf_counter()
        np.save(os.path.join(directory, "array.npy"), array)
        return time.perf_counter() - start


def _call_us(node: Any, call: str, memory: str, count: int) -> float:
    shared = node.region("page", 4096).buffer if node else None  # opening a region installs the filter
    buffer = shared if memory == "shared" else memoryview(bytearray(4096))
    function, data = getattr(os, call), [buffer] if call == "writev" else buffer
    with open(os.devnull, "wb") as null:
        descriptor = null.fileno()
        return timeit.timeit(lambda: function(descriptor, data), number=count) / count * 1e6
