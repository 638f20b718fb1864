"""Hands out the indices of a loop to the ranks (`Node.tasks`).

All ranks compute the same series of shrinking chunks (guided self-scheduling), and draw chunk numbers from an
atomic counter.  The counter is never reset: a loop starts from the highest value that any rank has read.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import SupportsIndex

from dsm.base import arguments
from dsm.base.settings import settings
from dsm.base.types import JOB_BARRIER
from dsm.base.units import Duration
from dsm.errors import BrokenBarrierError, DSMError, UsageError
from dsm.worker.collectives.operations import Collectives
from dsm.worker.files.progress import ProgressBar
from dsm.worker.synchronization import Atomic
from dsm.worker.synchronization.contributions import show_ranks

#: A chunk has this fraction of a rank's share of the remaining tasks.
_CHUNKS_PER_SHARE = 4
_REPORT_INTERVAL_S = 0.25
_MAX_TASKS = 2**62


def chunks(count: int, ranks: int) -> list[range]:
    """Divide ``range(count)`` into shrinking chunks."""
    found, start = [], 0
    while start < count:
        stop = start + -(-(count - start) // (_CHUNKS_PER_SHARE * ranks))
        found.append(range(start, stop))
        start = stop
    return found


def tasks(
    job: Collectives, atomic: Callable[..., Atomic], n: SupportsIndex, timeout: Duration | None
) -> Iterator[int]:
    """Yield this rank's tasks.  `atomic` is `Node.atomic`."""
    try:
        count = arguments.check_count(n, "the number of tasks", 0, _MAX_TASKS)
    except UsageError as error:
        job.refuse("tasks()", error, timeout)
    call = f"tasks({count})"
    if job.size == 1:
        job.gather(call, None, timeout)
        with contextlib.closing(ProgressBar("running", "tasks", count, str)) as bar:
            for index in range(count):
                yield index
                bar.advance(1)
        job.gather(call, None, timeout)
        return
    # With this prefix, they have the same home as the job's barrier.
    drawn, done = (atomic(f"{JOB_BARRIER}.tasks {name}", relaxed=True) for name in ("drawn", "done"))
    starts = job.gather(call, (drawn.load(), done.load(), settings.shows_progress), timeout)
    drawn_before, done_before, _ = map(max, zip(*starts.values(), strict=True))
    bar_rank = min((rank for rank, (_, _, shows_progress) in starts.items() if shows_progress), default=None)
    with contextlib.ExitStack() as stack:
        if bar_rank == job.rank:
            stack.enter_context(_progress_bar(count, lambda: done.load() - done_before))
        series, serial, finished = chunks(count, job.size), job.serial, 0
        while (number := drawn.fetch_add() - drawn_before) < len(series):
            yield from series[number] if bar_rank is None else _reporting(series[number], done)
            finished += len(series[number])
            if job.serial != serial:
                raise UsageError(
                    "cannot continue tasks(): the loop has called another collective operation, but ranks "
                    "run different numbers of tasks. Move that call out of the loop"
                )
        ends = job.gather(f"{call} and reached the end of its loop", finished, timeout)
    if lost := count - sum(ends.values()):
        raise BrokenBarrierError(
            f"{lost} of {count} tasks may be unfinished, because the job has lost "
            f"{show_ranks(sorted(set(range(job.size)) - ends.keys()))}. Run the loop again"
        )


def _reporting(chunk: range, done: Atomic) -> Iterator[int]:
    """Yield the tasks of a chunk, and add the finished ones to `done` from time to time."""
    unreported, due = chunk.start, time.monotonic() + _REPORT_INTERVAL_S
    for index in chunk:
        yield index
        if index + 1 == chunk.stop or time.monotonic() >= due:
            done.fetch_add(index + 1 - unreported)
            unreported, due = index + 1, time.monotonic() + _REPORT_INTERVAL_S


@contextlib.contextmanager
def _progress_bar(count: int, read_done: Callable[[], int]) -> Iterator[None]:
    """Draw the bar in a thread, because this rank may be running a long task or waiting for the others."""
    bar, has_ended = ProgressBar("running", "tasks", count, str), threading.Event()

    def draw() -> None:
        shown = 0
        with contextlib.closing(bar), contextlib.suppress(DSMError):  # the loop gets the error too
            while not has_ended.wait(_REPORT_INTERVAL_S):
                bar.advance((latest := read_done()) - shown)
                shown = latest

    thread = threading.Thread(target=draw, name="dsm-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join(_REPORT_INTERVAL_S)  # it may be waiting for a stopped node
