"""Lets other threads run functions in the thread of the server's loop, and defines the clock for leases."""

import os
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait

from dsm.errors import ClosedError
from dsm.services.store.objects.scheduler import settle
from dsm.system.loop import Loop


def now_ms() -> int:
    """Return the monotonic time in milliseconds."""
    return time.monotonic_ns() // 1_000_000


class LoopCalls:
    """Runs functions in the loop's thread, in order, on behalf of other threads.

    Attributes
    ----------
    ended
        Set when the loop has ended, so that no thread keeps waiting for it.
    """

    def __init__(self, loop: Loop) -> None:
        self._calls: deque[Callable[[], None]] = deque()
        #: Descriptor that wakes the loop; -1 once closed.
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        #: Held while the descriptor is used or closed, because its number may be reused for another file
        #: afterwards.
        self._mutex = threading.Lock()
        self.ended = threading.Event()
        loop.watch(self._wake, self._run)

    def call(self, function: Callable[[], None]) -> None:
        """Schedule a function to run in the loop's thread.  The function must not raise an exception."""
        self._calls.append(function)
        with self._mutex:
            if self._wake >= 0:
                os.eventfd_write(self._wake, 1)

    def ask[T](self, function: Callable[[], T]) -> T:
        """Run a function in the loop's thread; return its result or raise its exception.

        Raises
        ------
        ClosedError
            The loop has ended.
        """
        outcome: Future[T] = Future()
        self.call(lambda: settle(outcome, function))
        while wait([outcome], 0.1).not_done:
            if self.ended.is_set() and not outcome.done():
                raise ClosedError("the lease server was closed")
        return outcome.result()

    def _run(self, _events: int) -> None:
        os.eventfd_read(self._wake)
        while self._calls:
            self._calls.popleft()()

    def close(self, *, forked: bool = False) -> None:
        """Close the descriptor.  Set `forked` in a forked child, where the mutex may still be held."""
        if forked:
            self._mutex = threading.Lock()
        with self._mutex:
            wake, self._wake = self._wake, -1
        if wake >= 0:
            os.close(wake)
