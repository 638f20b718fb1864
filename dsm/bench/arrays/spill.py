"""Benchmarks of an array of four times the memory limit, against `numpy.memmap` on the same disk.

The files are in DSM_SPILL, or else in /var/tmp.  Both arrays are used in a cgroup that is a little larger
than the limit, because `numpy.memmap` would otherwise keep everything in memory.
"""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.base.settings import settings
from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.errors import LimitError
from dsm.system.files.spill import check_directory
from dsm.testing import Cluster
from dsm.testing.cgroups import create_cgroup

_LIMIT_BYTES = 128 << 20
_CGROUP_BYTES = 192 << 20
_UPDATES = 2000
#: The passes in the order in which they run, and their targets.
_PASSES = {"first write": 1.2, "read": 1.2, "update": 1.2, "random updates": None}


def _spill(progress: Progress) -> Iterator[BenchRow]:
    directory = settings.spill_directory or "/var/tmp"
    check_directory(directory)
    words = 4 * _LIMIT_BYTES // 8
    values, baselines = [], []
    with contextlib.ExitStack() as stack:
        try:
            cgroup, note = create_cgroup(_CGROUP_BYTES), ""
            stack.callback(cgroup.rmdir)
        except LimitError as error:
            cgroup, note = None, f"the baseline has no memory limit: {error}"
        for _ in rounds("spill", progress):
            with Cluster(nodes=1, memory=_LIMIT_BYTES, spill=directory) as cluster:
                [worker], [manager] = cluster.workers, cluster.managers
                if cgroup:
                    for pid in (worker.pid, manager.pid):
                        (cgroup / "cgroup.procs").write_text(str(pid))
                baselines.append(worker.call(_memmap_ms, words, directory, timeout=600))
                values.append(worker.call(_shared_ms, words, timeout=600))
    for index, (name, target) in enumerate(_PASSES.items()):
        ours, theirs = ([each[index] for each in times] for times in (values, baselines))
        goal = target if cgroup else None
        yield combine(f"spill: {name}", "ms", ours, theirs, target=goal, fabric="none", note=note)


ROWS = {"spill": _spill}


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
