"""Runs a process's one-sided operations in background threads.

Each object has its own queue, which one thread at a time works on.  This keeps its operations in order, and
an unreachable object occupies only one thread.  Threads exist only while there is work.
"""

import itertools
import sys
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from dsm.base.limits import OBJECT_TRANSFER_THREADS
from dsm.errors import DSMError
from dsm.system.log import logger
from dsm.system.processes import fork_hooks


def settle(future: Future[Any], work: Callable[[], Any]) -> None:
    """Run `work` and store its result or exception in `future`, unless the future was cancelled."""
    if future.set_running_or_notify_cancel():
        try:
            result = work()
        except DSMError as error:  # drop the traceback, whose frames would keep the object alive
            future.set_exception(error.with_traceback(None))
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(result)


class TransferScheduler:
    """The queues of all objects."""

    def __init__(self) -> None:
        self._reset()
        fork_hooks.in_child.append(self._reset)

    def _reset(self) -> None:
        self._mutex = threading.RLock()  # a finalizer or signal handler may start an operation
        #: By the number of the object: the operations that no thread has taken, and the thread at work.
        self._waiting: dict[int, deque[tuple[Future[Any], Callable[[], Any]]]] = {}
        self._active: dict[int, int] = {}

    def submit(self, number: int, future: Future[Any], work: Callable[[], Any]) -> None:
        """Settle `future` after the object's earlier operations; in this thread if no other can start."""
        if sys.is_finalizing():  # the other threads have stopped, possibly with the mutex held
            settle(future, work)
            return
        with self._mutex:
            self._waiting.setdefault(number, deque()).append((future, work))
            if number in self._active or len(self._active) >= OBJECT_TRANSFER_THREADS:
                return
        try:
            threading.Thread(target=self._work, name="dsm-transfers", daemon=True).start()
        except RuntimeError:
            self._work()

    def drained(self, number: int) -> Future[None]:
        """Return a future that is done once the operations started so far on an object have ended."""
        future: Future[None] = Future()
        busy = number in self._waiting or number in self._active
        if busy and self._active.get(number) != threading.get_ident():
            self.submit(number, future, lambda: None)
        else:
            future.set_result(None)
        return future

    def _work(self) -> None:
        while True:
            with self._mutex:
                oldest = list(itertools.islice(self._waiting, OBJECT_TRANSFER_THREADS))
                number = next((each for each in oldest if each not in self._active), None)
                if number is None or len(self._active) >= OBJECT_TRANSFER_THREADS:
                    return
                self._active[number] = threading.get_ident()
                batch = self._waiting.pop(number)
            while batch:
                try:
                    settle(*batch.popleft())
                except BaseException:  # even SystemExit: the other operations must still run
                    logger.exception("the done callback of a one-sided operation raised an exception")
            self._active.pop(number, None)


scheduler = TransferScheduler()
