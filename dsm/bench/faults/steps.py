"""Divides a cold read fault into steps, each with its time, its system calls and the bytes that it copies.

Two nodes run on one processor, with the library of steps.c preloaded.  It records when each thread enters and
leaves a system call.  The time from one record to the next counts for the activity that began with the first
one, so the steps add up to the whole fault.
"""

import enum
import mmap
import os
import struct
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from dsm.bench.faults.latency import remote_pages
from dsm.bench.harness.processes import compiled
from dsm.bench.harness.rows import BenchRow, Progress, rounds
from dsm.errors import DSMError
from dsm.testing import Cluster

_HEAD, _RECORD = struct.Struct("2q"), struct.Struct("4q")
_ROOM = 1 << 19
#: The cases, as (the owner's worker maps the pages, DSM_FAST_PATH).
_CASES = {
    "fast path": (False, "1"),
    "Python": (False, "0"),
    "mapped, fast path": (True, "1"),
    "mapped, Python": (True, "0"),
}


class Activity(enum.IntEnum):
    """What a thread does.  All but CODE are system calls."""

    CODE, SWITCH, POLL, RECEIVE, SEND, STORE, PROTECT, OTHER = range(8)


class Moment(NamedTuple):
    """A ``struct record`` of steps.c."""

    time: int
    thread: int
    activity: int
    bytes: int


_FIRST, _LAST = "worker 0: trap, signal, post the request", "worker 0: return, repeat the instruction"
_SWITCH, _REST = "all: yield, sleep, wake, switch", "all: the rest"
#: The steps between the first and the last one, roughly in the order in which they happen.
_STEPS: dict[tuple[str, int], str] = {
    (role, activity): f"{role}: {text}"
    for role, activity, text in (
        ("manager 0", Activity.CODE, "own code"),
        ("manager 0", Activity.SEND, "send GET"),
        ("manager 1", Activity.POLL, "poll the sockets"),
        ("manager 1", Activity.RECEIVE, "receive"),
        ("manager 1", Activity.CODE, "own code"),
        ("worker 1", Activity.PROTECT, "write-protect the page"),
        ("manager 1", Activity.STORE, "read the frame"),
        ("manager 1", Activity.SEND, "send DATA"),
        ("manager 0", Activity.POLL, "poll the sockets"),
        ("manager 0", Activity.RECEIVE, "receive"),
        ("manager 0", Activity.STORE, "allocate and fill the frame"),
        ("worker 0", Activity.PROTECT, "map the page"),
    )
}


def divide(
    timeline: Sequence[Moment], accesses: Sequence[tuple[int, int]], roles: Mapping[int, str]
) -> dict[str, list[float]]:
    """Return the mean microseconds, system calls and bytes of each step, and their totals.

    `accesses` has the start and the end of each fault, and `roles` names the process of each thread.
    """
    sums = {step: [0.0, 0.0, 0.0] for step in (_FIRST, *_STEPS.values(), _LAST, _SWITCH, _REST)}
    doing: dict[int, str] = defaultdict(lambda: _REST)
    for start, end in accesses:
        moments = timeline[bisect_left(timeline, (start,)) : bisect_left(timeline, (end,))]
        if not moments:
            raise DSMError("cannot time the steps: no system call was recorded. Python must honor LD_PRELOAD")
        sums[_FIRST][0] += (moments[0].time - start) / 1000
        sums[_LAST][0] += (end - moments[-1].time) / 1000
        for (time, thread, activity, copied), following in pairwise([*moments, moments[-1]]):
            sums[doing[thread]][2] += copied
            other = _SWITCH if activity == Activity.SWITCH else _REST
            step = doing[thread] = _STEPS.get((roles.get(thread, ""), activity), other)
            sums[step][0] += (following.time - time) / 1000
            sums[step][1] += activity != Activity.CODE
    sums["total"] = [sum(column) for column in zip(*sums.values(), strict=True)]
    return {step: [each / len(accesses) for each in costs] for step, costs in sums.items() if any(costs)}


def _steps(progress: Progress) -> Iterator[BenchRow]:
    with (
        compiled("steps.c", "-shared", "-fPIC", "-ldl") as library,
        Path(f"{library}.log").open("w+b") as file,
    ):
        file.truncate(_HEAD.size + _ROOM * _RECORD.size)
        for case, (mapped, fast) in _CASES.items():
            with (
                mmap.mmap(file.fileno(), 0) as log,
                mock.patch.dict(os.environ, LD_PRELOAD=str(library), DSM_FAST_PATH=fast),
                Cluster(nodes=2, cpus={min(os.sched_getaffinity(0))}) as cluster,
            ):
                results = [_record(cluster, mapped, log) for _ in rounds(f"steps, {case}", progress)]
            median = sorted(results, key=lambda steps: steps["total"])[len(results) // 2]
            for step, (us, calls, copied) in median.items():
                note = f"{calls:4.1f} system calls, {copied:5.0f} bytes copied"
                yield BenchRow(f"{case}: {step}", round(us, 2), "us", placement="one core", note=note)


def _record(cluster: Cluster, mapped: bool, log: mmap.mmap) -> dict[str, list[float]]:
    with remote_pages(cluster, mapped) as touch:
        _HEAD.pack_into(log, 0, 0, _ROOM)
        accesses = touch(False)
        count, _ = _HEAD.unpack_from(log)
        _HEAD.pack_into(log, 0, count, 0)
    if count > _ROOM:
        raise DSMError(
            f"cannot time the steps: the faults made over {_ROOM // 2} system calls. Stop other programs"
        )
    records = _RECORD.iter_unpack(log[_HEAD.size : _HEAD.size + count * _RECORD.size])
    processes = {each.pid: f"manager {each.node}" for each in cluster.managers}
    processes |= {each.pid: f"worker {each.rank}" for each in cluster.workers}
    roles = {
        int(task.name): role
        for pid, role in processes.items()
        for task in Path(f"/proc/{pid}/task").iterdir()
    }
    return divide(sorted(map(Moment._make, records)), accesses, roles)


ROWS = {"steps": _steps}
