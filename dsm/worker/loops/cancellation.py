"""Ends a parallel call on all ranks after an error or an interrupt on one.

That rank stores the call's number in an atomic.  During a long call, a thread of every rank reads it, and
interrupts the main thread with a signal.  This ends any wait, whether in dsm or elsewhere.

A rank that has returned from the function of a long call stores the number in two more atomics: a common one
and its own.  A rank that waits at a barrier reads them, to learn whether its wait can still end.
"""

import contextlib
import itertools
import queue
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FrameType
from typing import Any

from dsm._native import lib
from dsm.errors import DSMError
from dsm.worker.group import Group
from dsm.worker.synchronization import Atomic, objects

_SIGNAL = signal.SIGRTMAX - 2
#: A call counts as long after one or two of these intervals.
_INTERVAL_S = 0.1
#: A function that is still running after so many seconds has probably swallowed its interrupt.
_CLEANUP_S = 3.0
#: An interrupt waits so many seconds for an import, because a library that is half imported stays unusable.
_IMPORT_S = 60.0
_IDLE, _RUNNING, _RETURNED = range(3)


class Cancelled(KeyboardInterrupt):
    """Another rank has ended the call.  As after Ctrl-C, cleanup code must not wait for the other ranks."""


class Watch:
    """Runs one rank's part of each call.

    Parameters
    ----------
    atomic
        Returns the job's atomic of a name.
    rank
        This rank.
    tick
        The thread calls this regularly during a long call.
    """

    def __init__(self, atomic: Callable[[str], Atomic], rank: int, tick: Callable[[], None]) -> None:
        self._atomic, self._rank, self._tick = atomic, rank, tick
        self._cancelled, self._returned = atomic("cancelled"), atomic("returned")
        self.number = self._cancelled_number = 0
        self._state, self._import_deadline = _IDLE, 0.0
        #: The latest exception for the function, and its time.
        self._pending: tuple[BaseException, float] | None = None
        self._is_asleep = self._is_closed = False
        #: Not a `threading.Event`, whose `set` keeps a lock if it is interrupted.
        self._wake = queue.SimpleQueue[None]()
        self._previous = signal.signal(_SIGNAL, self._on_signal)
        self._thread = threading.Thread(target=self._watch, name="dsm-calls", daemon=True)
        self._thread.start()

    def begin(self, number: int) -> None:
        """Take the number of a call, before this rank runs it."""
        self.number, self._pending, self._import_deadline = number, None, 0.0

    def run(self, function: Callable[..., Any], job: Group, arguments: Sequence[Any]) -> Any:
        """Call a function that `interrupt` can end."""
        self._state = _RUNNING
        if self._is_asleep:
            self._wake.put(None)
        if self._pending:
            raise self._pending[0]
        result = function(job, *arguments)
        self._state = _RETURNED
        return result

    def end(self) -> None:
        """Record that all ranks have left the function, or that this one has failed."""
        self._state = _IDLE

    @property
    def is_cancelled(self) -> bool:
        """Whether another rank's failure has interrupted this one."""
        return self._pending is not None and type(self._pending[0]) is Cancelled

    def interrupt(self, error: BaseException, frame: FrameType | None) -> None:
        """From a signal handler: end this rank's function, or keep it from starting."""
        stack = [each for each, _ in traceback.walk_stack(frame)]
        inner = list(itertools.takewhile(lambda each: each.f_code is not Watch.run.__code__, stack))
        is_running, now = len(inner) < len(stack), time.monotonic()
        if is_running and any(each.f_code.co_filename == "<frozen importlib._bootstrap>" for each in inner):
            self._import_deadline = self._import_deadline or now + _IMPORT_S
            if now < self._import_deadline:  # the thread sends the signal again
                return
        self._pending = error, now
        if is_running and not objects.postpone(error, inner):
            raise error

    def returned_ranks(self, ranks: Iterable[int]) -> Iterator[int]:
        """Yield those of `ranks` that are known to have returned from the function that this rank runs."""
        number = self.number
        if self._state == _RUNNING and self._returned.load() == number:
            yield from (rank for rank in ranks if self._atomic(f"rank {rank} returned").load() == number)

    def cancel(self) -> None:
        """End the current call on the other ranks."""
        with contextlib.suppress(DSMError):  # their own reads then fail too
            self._cancelled.store(self.number)

    def _on_signal(self, _: int, frame: FrameType | None) -> None:
        if (
            self._state != _RETURNED
            and self._cancelled_number == self.number
            and (not self._pending or time.monotonic() > self._pending[1] + _CLEANUP_S)
        ):
            self.interrupt(Cancelled(), frame)

    def _watch(self) -> None:
        while not self._is_closed:
            number = self.number
            with contextlib.suppress(queue.Empty):
                self._wake.get(timeout=_INTERVAL_S)
            if number != self.number or self._is_closed:
                continue
            self._is_asleep = self._state == _IDLE
            if self._state == _IDLE and self._is_asleep:
                self._wake.get()
            elif self._state == _RUNNING and (self._read_cancellation(number) or lib.dsm_take_interrupt()):
                # Python overlooks a SIGINT that arrives just before a blocking system call, until that ends.
                signal.pthread_kill(threading.main_thread().ident or 0, _SIGNAL)
            elif self._state == _RETURNED:
                self._publish_return(number)
            self._is_asleep = False
            while not self._wake.empty():
                self._wake.get()

    def _read_cancellation(self, number: int) -> bool:
        with contextlib.suppress(DSMError):
            self._tick()
            if self._cancelled.load() != number:
                return False
        self._cancelled_number = number
        return True

    def _publish_return(self, number: int) -> None:
        with contextlib.suppress(DSMError):
            self._tick()
            self._atomic(f"rank {self._rank} returned").store(number)
            self._returned.store(number)  # in each tick, because a late store may have an older number

    def close(self) -> None:
        """Stop the thread."""
        self._is_closed = True
        self._wake.put(None)
        self._thread.join(_INTERVAL_S)  # it may be waiting for a stopped node
        if threading.current_thread() is threading.main_thread() and not self._thread.is_alive():
            signal.signal(_SIGNAL, self._previous or signal.SIG_DFL)
