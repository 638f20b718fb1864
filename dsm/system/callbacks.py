"""Runs a program's callbacks one at a time in a separate thread.

A slow callback delays only other callbacks.  The thread exists only while there are callbacks to run, and it
does not keep the interpreter from exiting.  `Callbacks` takes no lock, because a signal handler may interrupt
`Callbacks.call` and call it again.
"""

import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from dsm.errors import UsageError
from dsm.system.log import logger

Callback = Callable[[Any], object]


def check_callback(callback: object) -> None:
    """Raise `UsageError` if `callback` is not callable."""
    if not callable(callback):
        raise UsageError(f"callback is a {type(callback).__name__}; pass a function of one argument")


class Callbacks:
    """A queue of callbacks and the thread that calls them.

    Parameters
    ----------
    name
        Name of the thread.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        #: Callbacks waiting to run, with their arguments.
        self._queue: deque[tuple[Callback, Any]] = deque()
        #: Has one entry while a thread is running or being started: the object that identifies the thread.
        self._running: dict[str, object] = {}
        self._closed = False

    def call(self, callback: Callback, argument: Any) -> None:
        """Queue ``callback(argument)``.  If the callback raises an exception, the exception is logged.

        If no thread can be started, the callback stays in the queue until `call` is called again.
        """
        self._queue.append((callback, argument))
        if self._closed:
            self._queue.clear()
        elif not self._running and not sys.is_finalizing():  # no thread could start
            try:
                self._start()
            except RuntimeError as error:
                logger.error("the callback for %r is delayed: %s", argument, error)

    def _start(self) -> None:
        me = object()
        thread = threading.Thread(target=self._run, args=(me,), name=self._name, daemon=True)
        try:
            if self._running.setdefault("thread", me) is me:
                thread.start()
        except BaseException:
            if thread.ident is None and self._running.get("thread") is me:
                self._running.clear()
            raise

    def close(self) -> None:
        """Drop all queued callbacks.  A callback that is already running continues."""
        self._closed = True
        self._queue.clear()

    def _run(self, me: object) -> None:
        while self._running.setdefault("thread", me) is me:
            self._call_all()
            self._running.clear()
            if not self._queue:  # a callback queued after this check starts a new thread
                return

    def _call_all(self) -> None:
        while True:
            try:
                callback, argument = self._queue.popleft()
            except IndexError:
                return
            try:
                callback(argument)
            except BaseException:  # even SystemExit: the other callbacks must still run
                logger.exception("the callback for %r raised an exception", argument)
            del callback, argument
