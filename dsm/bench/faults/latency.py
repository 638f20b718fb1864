"""Benchmarks of cold page faults: on a quiet machine, and while all processors compute."""

import contextlib
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from dsm.bench.basic import destroy, fill
from dsm.bench.harness import baselines
from dsm.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.errors import DSMError
from dsm.system.processes import proc
from dsm.testing import Cluster

MAPPED = "mapped by its owner's worker"
_FAULTS = 1000
#: Distance between the pages that are touched.  Read-ahead would fetch a MiB that has many more of them.
_STRIDE_BYTES = 128 << 10
#: Computes until its parent has ended.
_COMPUTE = (
    "import os\nparent = os.getppid()\nprint(flush=True)\nwhile os.getppid() == parent: sum(range(99999))"
)


@contextlib.contextmanager
def remote_pages(cluster: Cluster, mapped: bool) -> Iterator[Callable[[bool], list[tuple[int, int]]]]:
    """Create pages on node 1, and yield a function with which node 0 reads (False) or writes (True) them.

    The function returns the start and the end of each access, as `time.monotonic_ns`.
    """
    reader, owner = cluster.workers
    nbytes = _FAULTS * _STRIDE_BYTES
    owner.call(fill, "pages", nbytes, not mapped)
    yield partial(reader.call, _touch, "pages", nbytes)
    reader.call(destroy, "pages")


def _microseconds(accesses: list[tuple[int, int]]) -> list[float]:
    return [(end - start) / 1000 for start, end in accesses]


def _fault(write: bool, progress: Progress) -> Iterator[BenchRow]:
    """Compare faults on random remote pages with a TCP round trip plus a bare fault."""
    kind = "fault --write" if write else "fault"
    for placement, cpus in placements():
        with baselines.round_trips(4096, cpus) as round_trip_us, Cluster(nodes=2, cpus=cpus) as cluster:
            # Mapped pages come first, because the owner's worker detaches to unmap its pages.
            for name, target in ((f"{kind}, {MAPPED}", 3.0), (kind, 2.2 if write else 2.0)):
                values, bases = [], []
                for _ in rounds(f"{name}, {placement}", progress):
                    with remote_pages(cluster, mapped=name != kind) as touch:
                        values.append(statistics.median(_microseconds(touch(write))))
                        bases.append(round_trip_us() + baselines.bare_fault_us())
                yield combine(name, "us", values, bases, target=target, placement=placement)


def _busy(progress: Progress) -> Iterator[BenchRow]:
    """Compare read faults next to one computing process per processor with faults on the quiet machine.

    The median hides the few faults that wait for a whole time slice, so the mean has its own row.
    """
    name = "fault, all processors busy"
    for placement, cpus in placements():
        quiet, busy = [], []
        with Cluster(nodes=2, cpus=cpus) as cluster:
            # The quiet rounds come first, because dsm needs a second to notice that the load has ended.
            for _ in rounds(f"fault, quiet, {placement}", progress):
                with remote_pages(cluster, mapped=False) as touch:
                    quiet.append(_microseconds(touch(False)))
            pids = {
                "worker": cluster.workers[0].pid,
                **{f"manager {m.node}": m.pid for m in cluster.managers},
            }
            queued = dict.fromkeys(pids, 0.0)
            with _computing(cpus or os.sched_getaffinity(0)):
                for _ in rounds(f"{name}, {placement}", progress):
                    with remote_pages(cluster, mapped=False) as touch:
                        before = {role: proc.runnable_ns(pid) for role, pid in pids.items()}
                        busy.append(_microseconds(touch(False)))
                        for role, pid in pids.items():
                            queued[role] += (proc.runnable_ns(pid) - before[role]) / 1000
        row = partial(combine, target=3.0, placement=placement)
        yield row(name, "us", [*map(statistics.median, busy)], [*map(statistics.median, quiet)])
        waits = ", ".join(f"{role}: {us / len(busy) / _FAULTS:.0f}" for role, us in queued.items() if us)
        means = [*map(statistics.fmean, busy)], [*map(statistics.fmean, quiet)]
        yield row(f"{name}: mean", "us", *means, note=waits and f"us in the run queue: {waits}")


@contextlib.contextmanager
def _computing(cpus: set[int]) -> Iterator[None]:
    """Keep each of these processors busy with one process."""
    with contextlib.ExitStack() as stack:
        for cpu in cpus:
            command = [sys.executable, "-ISc", _COMPUTE]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            os.sched_setaffinity(process.pid, {cpu})
            assert process.stdout is not None
            process.stdout.readline()
        yield


ROWS = {
    "fault": partial(_fault, False),
    "fault --write": partial(_fault, True),
    "busy": _busy,
}


# -- in the workers --------------------------------------------------------------------------------------


def _touch(node: Any, name: str, nbytes: int, write: bool) -> list[tuple[int, int]]:
    array = node.array(name, nbytes // 8, "f8")
    items = list(range(0, len(array), _STRIDE_BYTES // 8))
    random.Random(0).shuffle(items)
    before = node.statistics().pages_in
    clock = time.monotonic_ns
    accesses = []
    for item in items:
        start = clock()
        if write:
            array[item] = 2.0
        else:
            array[item]
        accesses.append((start, clock()))
    fetched = node.statistics().pages_in - before
    if fetched != len(items):
        raise DSMError(
            f"cannot measure cold faults: {len(items)} accesses fetched {fetched} pages, not one each"
        )
    return accesses
