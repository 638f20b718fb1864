"""Support for the threads that dsm itself runs in a worker.

Python can interrupt a thread at almost any point to run code that belongs to the program.  It runs signal
handlers in the main thread, between any two bytecodes.  It runs finalizers (``__del__`` methods and weak
reference callbacks) in any thread that allocates memory, including dsm's own threads.  Both handlers and
finalizers may call dsm.  The whole package therefore follows one rule:

    Never hold a lock that a *service thread* needs.  A service thread does work that other threads wait for,
    such as receiving the manager's answers.

Otherwise, dsm could deadlock: the interrupted thread holds the lock, its signal handler waits for an answer,
and the thread that should receive the answer waits for the lock.  A reentrant lock would not help.  The rule
has these consequences:

* Service threads and the program's threads change shared data only with single dict or deque operations
  (`popitem`, `setdefault`, `popleft`).  The thread that removes an entry does the work for that entry.
* A lock that is held during a request to the manager must be a `RequestLock`, which is reentrant and never
  taken by a service thread.
* In a service thread, calls that would have to wait raise `UsageError` (`check_may_wait`).  Calls that only
  free something (free, release, destroy) continue in a new thread (`finishes_elsewhere`).

After the `atexit` functions, Python stops all other threads wherever they are, and then runs the remaining
finalizers.  While `sys.is_finalizing` is true, dsm must therefore neither start a thread nor wait for one.
"""

import _thread
import functools
import os
import select
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any

from dsm.errors import UsageError
from dsm.system.log import logger
from dsm.system.processes.signal_mask import block_signals


class _ThisThread(threading.local):
    is_service = False


this_thread = _ThisThread()


def become_service_thread() -> None:
    """Mark the calling thread as a service thread, which must not wait because others depend on it."""
    this_thread.is_service = True


def check_may_wait() -> None:
    """Raise `UsageError` if the calling thread is a service thread, which must not wait."""
    if this_thread.is_service:
        raise UsageError(
            "a finalizer (__del__ or a weak reference's callback) made a dsm call that has to wait, and "
            f"Python ran it in dsm's own thread {threading.current_thread().name!r}, which must not wait. "
            "In a finalizer, only free, release or destroy; do everything else in a thread of your program"
        )


def finishes_elsewhere[**P](function: Callable[P, None]) -> Callable[P, None]:
    """Decorate a function that frees something, so that it runs in a new thread if a service thread calls it.

    The service thread does not wait for the function, and any exception that it raises is logged.
    """

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> None:
        if this_thread.is_service:
            _thread.start_new_thread(_run_logged, (function, args, kwargs))
        else:
            function(*args, **kwargs)

    return wrapper


def _run_logged(function: Callable[..., None], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    try:
        function(*args, **kwargs)
    except Exception:
        logger.exception("%s failed in a call from a finalizer", function.__qualname__)


class RequestLock:
    """A reentrant lock that is held during a request to the manager.  Service threads cannot take it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        check_may_wait()
        if not self._lock.acquire(not sys.is_finalizing()):
            raise UsageError(
                "cannot make this call in a finalizer: Python is shutting down and has stopped a daemon "
                "thread in the middle of a similar call. Make the call in an atexit function"
            )

    def __exit__(self, *_: object) -> None:
        self._lock.release()


class Watcher:
    """A daemon thread that watches descriptors and calls their handlers.

    Parameters
    ----------
    handlers
        The handler for each descriptor.  It is called whenever the descriptor is readable, until it returns
        False.  The caller must keep the descriptors open until `stop` has returned.
    upkeep
        Called before each wait.  It returns the most seconds until its next call, or None.
    """

    def __init__(
        self, handlers: dict[int, Callable[[], bool]], upkeep: Callable[[], float | None] = lambda: None
    ) -> None:
        self._upkeep = upkeep
        self._handlers = handlers
        self._stop_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._thread = threading.Thread(target=self._run, name="dsm-watcher", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        block_signals()
        become_service_thread()
        poll = select.poll()
        for descriptor in (self._stop_fd, *self._handlers):
            poll.register(descriptor, select.POLLIN)
        while True:
            timeout_s = self._upkeep()
            for descriptor, _ in poll.poll(timeout_s and 1000 * timeout_s):
                if descriptor == self._stop_fd:
                    return
                try:
                    go_on = self._handlers[descriptor]()
                except Exception:
                    traceback.print_exc()
                    continue
                if not go_on:
                    poll.unregister(descriptor)

    def stop(self) -> None:
        """Stop the thread and wait until it has finished."""
        os.eventfd_write(self._stop_fd, 1)
        if self._thread is not threading.current_thread() and not sys.is_finalizing():
            self._thread.join()
        os.close(self._stop_fd)

    def forget(self) -> None:
        """Close the inherited descriptor in a forked child, where the thread does not exist."""
        os.close(self._stop_fd)
