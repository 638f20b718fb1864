"""Benchmarks of nodes with a memory limit.

The cost of a memory limit: the same work on a node with a limit and on a node without one.

Benchmarks of an array of four times the memory limit, against `numpy.memmap` on the same disk.  The files
are in DSM_SPILL, or else in /var/tmp.  Both arrays are used in a cgroup that is a little larger than the
limit, because `numpy.memmap` would otherwise keep everything in memory.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import numpy as np
from msgspec.structs import replace

from dsm.base.settings import settings
from dsm.cli.bench.basic import destroy, fill, scan_ms
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.errors import LimitError
from dsm.system.files.spill import check_directory
from dsm.testing import Cluster
from dsm.testing.cgroups import create_cgroup

_BYTES = 256 << 20
_LOW_LIMIT, _HIGH_LIMIT = _BYTES // 4, _BYTES * 2

_SPILL_LIMIT_BYTES = 128 << 20
_CGROUP_BYTES = 192 << 20
_UPDATES = 2000
#: The passes in the order in which they run, and their targets.
_PASSES = {"first write": 1.2, "read": 1.2, "update": 1.2, "random updates": None}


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


def _spill(progress: Progress) -> Iterator[BenchRow]:
    directory = settings.spill_directory or "/var/tmp"
    check_directory(directory)
    words = 4 * _SPILL_LIMIT_BYTES // 8
    values, baselines = [], []
    with contextlib.ExitStack() as stack:
        try:
            cgroup, note = create_cgroup(_CGROUP_BYTES), ""
            stack.callback(cgroup.rmdir)
        except LimitError as error:
            cgroup, note = None, f"the baseline has no memory limit: {error}"
        for _ in rounds("spill", progress):
            with Cluster(nodes=1, memory=_SPILL_LIMIT_BYTES, spill=directory) as cluster:
                [worker], [manager] = cluster.workers, cluster.managers
                if cgroup:
                    for pid in (worker.pid, manager.pid):
                        (cgroup / "cgroup.procs").write_text(str(pid))
                baselines.append(worker.call(_memmap_ms, words, directory, timeout=600))
                values.append(worker.call(_shared_ms, words, timeout=600))
    for index, (name, target) in enumerate(_PASSES.items()):
        ours, theirs = ([each[index] for each in times] for times in (values, baselines))
        row = combine(f"spill: {name}", "ms", ours, theirs, target=target if cgroup else None, fabric="none")
        yield replace(row, note=note)


def _shared_ms(node: Any, words: int) -> list[float]:
    return _passes_ms(node.array("spilled", words, "i8"))


def _memmap_ms(_node: Any, words: int, directory: str) -> list[float]:
    with tempfile.TemporaryFile(dir=directory) as file:
        return _passes_ms(np.memmap(file, "i8", "w+", shape=words))


def _passes_ms(array: Any) -> list[float]:
    places = np.random.default_rng(0).integers(len(array), size=_UPDATES)
    times = [time.perf_counter()]
    array[:] = 1
    times.append(time.perf_counter())
    array.sum()
    times.append(time.perf_counter())
    array += 1
    times.append(time.perf_counter())
    for place in places:
        array[place] += 1
    times.append(time.perf_counter())
    return [1000 * float(seconds) for seconds in np.diff(times)]


ROWS = {"limit": _limited, "spill": _spill}
