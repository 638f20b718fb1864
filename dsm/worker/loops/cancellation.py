"""Ends a parallel call on all ranks after an error or an interrupt on one.

That rank stores the call's number in an atomic.  During a long call, a thread of every rank reads it, and
interrupts the main thread with a signal.  This ends any wait, whether in dsm or elsewhere.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Sequence
from typing import Any

from dsm.errors import DSMError
from dsm.worker.synchronization import Atomic

_SIGNAL = signal.SIGRTMAX - 2
#: A call counts as long after one or two of these intervals.
_INTERVAL_S = 0.1


class Cancelled(KeyboardInterrupt):
    """Another rank has ended the call.  As after Ctrl-C, cleanup code must not wait for the other ranks."""


class Watch:
    """Runs one rank's part of each call.  The thread calls `tick` regularly during a long one."""

    def __init__(self, cancelled: Atomic, tick: Callable[[], None]) -> None:
        self._cancelled, self._tick = cancelled, tick
        self._number = self._signalled = 0
        #: An exception for the next function, which has arrived before it began.
        self.pending: BaseException | None = None
        self._is_running = self._is_asleep = self._is_closed = False
        self._wake = threading.Event()
        self._previous = signal.signal(_SIGNAL, self._on_signal)
        self._thread = threading.Thread(target=self._watch, name="dsm-calls", daemon=True)
        self._thread.start()

    def begin(self) -> None:
        """Count a call, before any rank can run it."""
        self._number += 1
        self.pending = None

    def run(self, function: Callable[..., Any], node: Any, arguments: Sequence[Any]) -> Any:
        """Call a function that `interrupt` can end.  That raises at most one exception, and only here."""
        try:
            self._is_running = True
            if self._is_asleep:
                self._wake.set()
            if self.pending:
                raise self.pending
            return function(node, *arguments)
        finally:
            self._is_running = False

    def interrupt(self, error: BaseException) -> None:
        """From a signal handler: end this rank's function, or keep it from starting."""
        self.pending = error
        if self._is_running:
            self._is_running = False
            raise error

    def cancel(self) -> None:
        """End the current call on the other ranks."""
        with contextlib.suppress(DSMError):  # their own reads then fail too
            self._cancelled.store(self._number)

    def _on_signal(self, *_: object) -> None:
        if self._signalled == self._number and not self.pending:
            self.interrupt(Cancelled())

    def _watch(self) -> None:
        while not self._is_closed:
            number = self._number
            self._wake.wait(_INTERVAL_S)
            if number != self._number or self._is_closed:
                continue
            self._is_asleep = True
            if not self._is_running:
                self._wake.wait()
            elif self._signalled != number and self._is_cancelled(number):
                self._signalled = number
                signal.pthread_kill(threading.main_thread().ident or 0, _SIGNAL)
            self._is_asleep = False
            self._wake.clear()

    def _is_cancelled(self, number: int) -> bool:
        try:
            self._tick()
            return self._cancelled.load() == number
        except DSMError:
            return True

    def close(self) -> None:
        """Stop the thread."""
        self._is_closed = True
        self._wake.set()
        self._thread.join(_INTERVAL_S)  # it may be waiting for a stopped node
        if threading.current_thread() is threading.main_thread() and not self._thread.is_alive():
            signal.signal(_SIGNAL, self._previous or signal.SIG_DFL)
