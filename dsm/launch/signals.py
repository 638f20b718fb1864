"""Handles signals in callbacks of the event loop, so that they never interrupt other code."""

import os
import signal
from collections.abc import Callable, Iterable
from types import FrameType

from dsm.system.loop import Loop


class Signals:
    """A context manager that handles signals in an event loop.

    Signals that this process was already ignoring stay ignored.  `nohup` and shell scripts with background
    jobs rely on this.

    Parameters
    ----------
    loop
        The event loop that calls `handle`.
    numbers
        Signals to handle.
    handle
        Called with the number of each signal that arrives.
    """

    def __init__(self, loop: Loop, numbers: Iterable[int], handle: Callable[[int], None]) -> None:
        self._loop = loop
        self._numbers = [n for n in numbers if signal.getsignal(n) is not signal.SIG_IGN]
        self._handle = handle
        self._read, self._write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._previous: dict[int, object] = {}
        self._previous_wakeup = -1

    def __enter__(self) -> Signals:
        """Install the handlers."""
        self._previous_wakeup = signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)
        for number in self._numbers:
            self._previous[number] = signal.signal(number, _ignore)
        self._loop.watch(self._read, self._arrived)
        return self

    def _arrived(self, _: int) -> None:
        for number in os.read(self._read, 4096):
            if number in self._previous:
                self._handle(number)

    def stop_self(self) -> None:
        """Stop this process, as SIGTSTP does by default; return when the process is resumed."""
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, _ignore)

    def __exit__(self, *_: object) -> None:
        """Restore the previous handlers."""
        self._loop.unwatch(self._read)
        for number, handler in self._previous.items():
            signal.signal(number, handler)  # type: ignore[arg-type]
        signal.set_wakeup_fd(self._previous_wakeup)
        os.close(self._read)
        os.close(self._write)


def _ignore(_number: int, _frame: FrameType | None) -> None:
    """Do nothing: the interpreter has already written the signal's number to the wake-up descriptor."""
