"""Hands out the indices of a loop to the ranks (`Group.tasks`).

The ranks draw chunks of indices from an atomic counter.  The counter is never reset: a loop starts from the
highest value that any rank has read.  A rank that leaves the loop early stores that value in a second atomic,
which the others read from time to time.
"""

import contextlib
import functools
import itertools
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple, Self, SupportsIndex

from dsm._native import lib
from dsm.base import arguments
from dsm.base.settings import settings
from dsm.base.types import GROUP_PREFIX, JOB_BARRIER
from dsm.base.units import Duration
from dsm.errors import BrokenBarrierError, DSMError, UsageError
from dsm.worker.collectives.operations import Collectives
from dsm.worker.compat import unwinding
from dsm.worker.runtime.progress import ProgressBar
from dsm.worker.synchronization import Atomic
from dsm.worker.synchronization.contributions import show_ranks

#: A chunk should take this long, which is a thousand times as long as drawing it.
_CHUNK_S = 0.05
#: It has at most this many times the tasks of the last one, and this fraction of a rank's remaining share.
_GROWTH, _CHUNKS_PER_SHARE = 4, 4
#: Seconds between a rank's checks whether another has left the loop; more if their home would be too busy.
_CHECK_S, _CHECK_S_PER_RANK = 0.005, 50e-6
#: A rank asks for dead ranks after this many of these intervals.
_INTERVALS_PER_ROLL_CALL = 200
_REPORT_INTERVAL_S = 0.25
#: With these limits, the counter cannot overflow.
_MAX_TASKS, _MAX_CHUNK = 2**62, 2**32
_REASON_CHARACTERS = 1000
_HIDDEN_REASON = "an exception, or that rank has left the loop early without the iterator's close()"
#: These packages take items long before they run them.
_POOLS = {
    "concurrent",
    "multiprocessing",
    "multiprocess",
    "pathos",
    "joblib",
    "loky",
    "dask",
    "distributed",
    "mpi4py",
}
#: These collect items without asking for `__length_hint__`.
_COLLECTORS = {"tuple", "set", "frozenset", "deque", "batched"}
_TAKEN_AHEAD = (
    "cannot pass tasks() to {}: a task counts as done when the next one is taken, so other ranks would "
    "continue without its result. Run each task inside `for i in node.tasks(n):`, or divide with node.part(n)"
)


def next_chunk(last: int, seconds: float, remaining: int, ranks: int) -> int:
    """Return the size of a rank's next chunk, after one of `last` tasks that took `seconds`."""
    by_time = last * _CHUNK_S / max(seconds, _CHUNK_S / _GROWTH)
    return max(1, min(int(by_time), remaining // (_CHUNKS_PER_SHARE * ranks), _MAX_CHUNK))


class _LeftError(Exception):
    """The program has left the loop, because of `cause` or else by ``break`` or ``return``."""

    def __init__(self, cause: BaseException | None) -> None:
        self.cause = cause


class _Ending(NamedTuple):
    """How a rank's loop has ended."""

    finished: int
    has_left: bool = False
    #: The exception of its task, if any.
    reason: str = ""


class Tasks(itertools.chain[int]):
    """The iterator that `Group.tasks` returns.  Python frees it when the program leaves its loop."""

    _watch: object
    #: Ends the loop like ``break``, for a program that keeps the iterator in a variable.
    close: Callable[[], None]

    def __iter__(self) -> Self:
        caller = sys._getframe(1)
        if (name := unwinding.called_name(caller.f_code, caller.f_lasti)) in _COLLECTORS:
            raise UsageError(_TAKEN_AHEAD.format(f"{name}()"))
        return self

    def __length_hint__(self) -> int:
        """Python calls this before it collects all items, as in `list` and `sorted`."""
        if sys._getframe(1).f_globals.get("__name__") == "rich.progress":  # it only asks
            return 0
        raise UsageError(_TAKEN_AHEAD.format("list() or a similar function"))


def tasks(
    group: Collectives, atomic: Callable[..., Atomic], n: SupportsIndex, chunk: SupportsIndex | None,
    timeout: Duration | None,
) -> Tasks:  # fmt: skip
    """Return this rank's tasks.  `atomic` is `Node.atomic`."""
    consumer = unwinding.Consumer()
    generator = _generate(group, atomic, n, chunk, timeout, consumer)
    iterator = Tasks(generator)
    iterator.close = functools.partial(_close, generator, consumer)
    iterator._watch = unwinding.watch(functools.partial(_leave, generator), consumer)
    return iterator


def _close(generator: Any, consumer: unwinding.Consumer) -> None:
    if not consumer.is_closed_by_python():  # which frees the iterator next
        _leave(generator, consumer.cause_of_close(sys._getframe().f_back))


def _leave(generator: Any, cause: BaseException | None) -> None:
    if generator.gi_suspended:
        with contextlib.suppress(StopIteration):
            generator.throw(_LeftError(cause))
    generator.close()


def _generate(
    group: Collectives, atomic: Callable[..., Atomic], n: SupportsIndex, chunk: SupportsIndex | None,
    timeout: Duration | None, consumer: unwinding.Consumer,
) -> Generator[int]:  # fmt: skip
    consumer.begins(sys._getframe(1))
    packages = {
        it.f_globals.get("__name__", "").partition(".")[0] for it in unwinding.frames_of(sys._getframe(1))
    }
    try:
        for pool in packages & _POOLS:
            raise UsageError(_TAKEN_AHEAD.format(f"a pool of {pool}"))
        count = arguments.check_count(n, "the number of tasks", 0, _MAX_TASKS)
        size = (
            None if chunk is None else min(arguments.check_count(chunk, "chunk", 1, _MAX_TASKS), _MAX_CHUNK)
        )
    except UsageError as error:
        group.refuse("tasks()", error, timeout)
    if group.size > 1:
        yield from _Loop(group, atomic, count, size, timeout).run()
        return
    group.share(call := f"tasks({count})", None, timeout)
    with contextlib.suppress(_LeftError):
        with contextlib.closing(ProgressBar("running", "tasks", count, str)) as bar:
            for index in range(count):
                yield index
                bar.advance(1)
        group.share(call, None, timeout)


class _Loop:
    """One rank's part in a loop of several ranks.  `chunk` is None to size the chunks by their time."""

    def __init__(
        self, group: Collectives, atomic: Callable[..., Atomic], count: int, chunk: int | None,
        timeout: Duration | None,
    ) -> None:  # fmt: skip
        self._group, self._count, self._chunk, self._timeout = group, count, chunk, timeout
        self._call = f"tasks({count})"
        if not group.atomics:
            name = group.barriers.open(None, None).name  # the prefix gives them the barrier's home
            prefix = name if name.startswith(GROUP_PREFIX) else JOB_BARRIER
            group.atomics += [
                atomic(f"{prefix}.tasks {it}", relaxed=True) for it in ("drawn", "done", "left")
            ]
        self._drawn, self._done, self._left = group.atomics
        own = self._drawn.load(), self._done.load(), settings.shows_progress
        starts = group.share(self._call, own, timeout)
        self._drawn_before, self._done_before, _ = map(max, zip(*starts.values(), strict=True))
        self._bar_rank = min((rank for rank, (*_, shows) in starts.items() if shows), default=None)
        self._finished = self._reported = 0
        self._serial, self._calls = group.barriers.serial, group.calls
        self._thread = os.getpid(), threading.get_ident()

    def run(self) -> Generator[int]:
        """Yield the tasks, and then wait for the other ranks."""
        with contextlib.ExitStack() as stack:
            if self._bar_rank == self._group.rank:
                stack.enter_context(_progress_bar(self._count, lambda: self._done.load() - self._done_before))
            try:
                yield from self._draw()
            except _LeftError as left:
                cause = left.cause
            else:
                self._report()
                self._end(_Ending(self._finished))
                return
            if self._is_current():
                self._end_early(cause)

    def _draw(self) -> Iterator[int]:
        clock, ranks, size = time.monotonic, self._group.size, self._chunk or 1
        interval = max(_CHECK_S, ranks * _CHECK_S_PER_RANK)
        due, roll_call = clock() + interval, clock() + interval * _INTERVALS_PER_ROLL_CALL
        while (start := self._drawn.fetch_add(size) - self._drawn_before) < self._count:
            stop, began = min(start + size, self._count), clock()
            for index in range(start, stop):
                if clock() >= due:
                    self._check_serial()
                    if self._left.load() == self._drawn_before + 1:
                        return
                    if clock() >= roll_call:
                        if self._is_broken():
                            return
                        roll_call = clock() + interval * _INTERVALS_PER_ROLL_CALL
                    self._report()
                    due = clock() + interval
                yield index
                self._finished += 1
            self._check_serial()
            size = self._chunk or next_chunk(size, clock() - began, self._count - stop, ranks)

    def _is_broken(self) -> bool:
        """Return whether a rank has died.  With replicas, the others continue."""
        dead = () if lib.dsm_worker_replicated() else self._group.process.attachment.dead_ranks()
        return not set(dead).isdisjoint(self._group.job_ranks)

    def _report(self) -> None:
        if self._bar_rank is not None and self._finished > self._reported:
            self._done.fetch_add(self._finished - self._reported)
            self._reported = self._finished

    def _check_serial(self) -> None:
        if self._group.barriers.serial != self._serial:
            raise UsageError(
                "cannot continue tasks(): the loop has called another collective operation, but ranks "
                "run different numbers of tasks. Move that call out of the loop"
            )

    def _is_current(self) -> bool:
        """False if the iterator has outlived its loop, and the other ranks no longer wait for this one."""
        is_same_thread = self._thread == (os.getpid(), threading.get_ident())
        is_open = not self._group.process.attachment.closed
        is_latest = (self._group.barriers.serial, self._group.calls) == (self._serial, self._calls)
        return is_same_thread and is_open and is_latest

    def _end_early(self, cause: BaseException | None) -> None:
        if cause is None:
            self._left.store(self._drawn_before + 1)
            self._end(_Ending(self._finished, True))
            return
        with contextlib.suppress(DSMError):  # the program gets its own exception instead
            self._left.store(self._drawn_before + 1)
            if isinstance(cause, KeyboardInterrupt):
                self._timeout = 0
            reason = traceback.format_exception_only(cause)[0].strip()[:_REASON_CHARACTERS]
            is_hidden = isinstance(cause, unwinding.HiddenError)
            self._end(_Ending(self._finished, True, _HIDDEN_REASON if is_hidden else reason))

    def _end(self, own: _Ending) -> None:
        shared = self._group.share(f"{self._call} and reached the end of its loop", tuple(own), self._timeout)
        endings = {rank: _Ending(*fields) for rank, fields in shared.items()}
        for rank, ending in endings.items():
            if ending.reason:
                raise BrokenBarrierError(
                    f"the loop has ended early: a task of rank {rank} raised {ending.reason}"
                )
        lost = self._count - sum(ending.finished for ending in endings.values())
        if lost and not any(ending.has_left for ending in endings.values()):
            raise BrokenBarrierError(
                f"{lost} of {self._count} tasks may be unfinished, because the job has lost "
                f"{show_ranks(sorted(set(range(self._group.size)) - endings.keys()))}. Run the loop again"
            )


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
