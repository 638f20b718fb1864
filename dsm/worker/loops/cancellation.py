"""Ends a parallel call on all ranks after an error or an interrupt on one.

That rank stores the call's number in an atomic.  During a long call, a thread of every rank reads it, and
interrupts the main thread with a signal.  This ends any wait, whether in dsm or elsewhere.

A rank that has returned from the function stores the number in a second atomic.  It will not reach the job's
barrier any more, so rank 0 frees any rank that waits there.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

from dsm.errors import DSMError
from dsm.worker.synchronization import Atomic

_SIGNAL = signal.SIGRTMAX - 2
#: A call counts as long after one or two of these intervals.
_INTERVAL_S = 0.1
#: Freeing the ranks recalls the barrier's tree, so rank 0 does that less often.
_TICKS_PER_FREE = 10
#: A function that is still running after so many seconds has probably swallowed its interrupt.
_CLEANUP_S = 3.0
_IDLE, _RUNNING, _RETURNED = range(3)


class Cancelled(KeyboardInterrupt):
    """Another rank has ended the call.  As after Ctrl-C, cleanup code must not wait for the other ranks."""


class Watch:
    """Runs one rank's part of each call.

    Parameters
    ----------
    cancelled, returned
        The atomics.
    tick
        The thread calls this regularly while the function runs.
    free
        On rank 0, the thread calls this regularly once any rank has returned.  The next call waits for it.
    """

    def __init__(
        self, cancelled: Atomic, returned: Atomic, tick: Callable[[], None], free: Callable[[], None] | None
    ) -> None:
        self._cancelled, self._returned, self._tick, self._free = cancelled, returned, tick, free
        #: The latest call in which `free` has run.
        self.freed_number = 0
        #: Held while `free` runs.  Each run has a new lock, so `begin` never has to release one.
        self._freeing: threading.Lock | None = None
        self.number = self._cancelled_number = 0
        self._state = _IDLE
        #: The latest exception for the function, and its time.
        self._pending: tuple[BaseException, float] | None = None
        self._is_asleep = self._is_closed = False
        self._wake = threading.Event()
        self._previous = signal.signal(_SIGNAL, self._on_signal)
        self._thread = threading.Thread(target=self._watch, name="dsm-calls", daemon=True)
        self._thread.start()

    def begin(self, number: int) -> None:
        """Take the number of a call, before this rank runs it."""
        self.number, self._pending = number, None
        if freeing := self._freeing:
            freeing.acquire()

    def run(self, function: Callable[..., Any], node: Any, arguments: Sequence[Any]) -> Any:
        """Call a function that `interrupt` can end."""
        self._state = _RUNNING
        if self._is_asleep:
            self._wake.set()
        if self._pending:
            raise self._pending[0]
        result = function(node, *arguments)
        self._state = _RETURNED
        return result

    def end(self) -> None:
        """Record that all ranks have left the function, or that this one has failed."""
        self._state = _IDLE

    def interrupt(self, error: BaseException, frame: FrameType | None) -> None:
        """From a signal handler: end this rank's function, or keep it from starting."""
        self._pending = error, time.monotonic()
        if any(each.f_code is Watch.run.__code__ for each, _ in traceback.walk_stack(frame)):
            raise error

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
        ticks = 0
        while not self._is_closed:
            number = self.number
            self._wake.wait(_INTERVAL_S)
            if number != self.number or self._is_closed:
                ticks = 0
                continue
            ticks += 1
            self._is_asleep = self._state == _IDLE
            if self._state == _IDLE and self._is_asleep:
                self._wake.wait()
            elif self._state == _RUNNING and self._is_cancelled(number):
                signal.pthread_kill(threading.main_thread().ident or 0, _SIGNAL)
            else:
                self._watch_returns(number, may_free=not ticks % _TICKS_PER_FREE)
            self._is_asleep = False
            self._wake.clear()

    def _is_cancelled(self, number: int) -> bool:
        with contextlib.suppress(DSMError):
            self._tick()
            if self._cancelled.load() != number:
                return False
        self._cancelled_number = number
        return True

    def _watch_returns(self, number: int, may_free: bool) -> None:
        with contextlib.suppress(DSMError):
            if self._state == _RETURNED:
                self._returned.store(number)  # in each tick, because a late store may have an older number
            if self._free and may_free and self._returned.load() == number:
                self._free_in_call(number, self._free)

    def _free_in_call(self, number: int, free: Callable[[], None]) -> None:
        """Either `begin` sees the lock, or this method sees the next call's number."""
        with (lock := threading.Lock()):
            try:
                self._freeing = lock
                if self.number == number:
                    self.freed_number = number
                    free()
            finally:
                self._freeing = None

    def close(self) -> None:
        """Stop the thread."""
        self._is_closed = True
        self._wake.set()
        self._thread.join(_INTERVAL_S)  # it may be waiting for a stopped node
        if threading.current_thread() is threading.main_thread() and not self._thread.is_alive():
            signal.signal(_SIGNAL, self._previous or signal.SIG_DFL)
