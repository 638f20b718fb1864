"""Run functions in threads, and interrupt the test's own thread at a chosen moment."""

from __future__ import annotations

import gc
import signal
import sys
import threading

from dsm.worker.runtime import calls
from helpers.waiting import wait_until

DEADLINE_S = 20


def run_in_threads(*functions):
    """Run each function in its own thread; return what each returned, or the exception it raised."""
    outcomes = [None] * len(functions)

    def run(index, function):
        try:
            outcomes[index] = function()
        except BaseException as error:
            outcomes[index] = error

    threads = [threading.Thread(target=run, args=each) for each in enumerate(functions)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
        assert not thread.is_alive()
    return outcomes


def is_taken(lock):
    """Return whether another thread cannot acquire a lock that this test may hold."""
    return run_in_threads(lambda: lock.acquire(timeout=0)) == [False]


def interrupt_next_call(monkeypatch):
    """Let the next call that may wait raise KeyboardInterrupt after the manager has granted it."""

    class Interrupting(set):
        def discard(self, call):
            monkeypatch.undo()
            super().discard(call)
            raise KeyboardInterrupt

    monkeypatch.setattr(calls, "_long", Interrupting())
    monkeypatch.setattr(calls, "may_acquire", lambda: False)  # so that Python makes the call for a lock, too


def interrupt_when(condition):
    """Send Ctrl-C to the calling thread as soon as `condition()` is true; return the thread that does it."""
    main = threading.get_ident()

    def run():
        wait_until(condition)
        signal.pthread_kill(main, signal.SIGINT)

    thread = threading.Thread(target=run)
    thread.start()
    return thread


def interrupt_next_wait():
    """Send Ctrl-C to the calling thread once it waits for the manager; return the thread that does it."""
    earlier = calls._long.copy()
    return interrupt_when(lambda: any(call.slots for call in calls._long - earlier))


class InterruptAtStep:
    """Run `action` once, in place of a signal handler, at a chosen step of the ``with`` block.

    CPython runs signal handlers where a function begins, where a call returns, and where a loop jumps back.
    A profile function stands for the first two in all of dsm, and a trace function for every line of chosen
    modules.

    Parameters
    ----------
    at
        The step, counted from 1.  `left` is above 0 afterwards if the block had fewer steps.
    action
        What the handler does.
    lines
        Names of modules in which every line is a step.
    """

    def __init__(self, at, action, lines):
        self.left, self.action, self.lines = at, action, lines

    def _count_step(self):
        self.left -= 1
        if self.left == 0:
            self.action()  # Python calls neither function during this call

    def _profile(self, frame, event, argument):
        if event in ("call", "c_return") and frame.f_globals["__name__"].startswith("dsm."):
            self._count_step()

    def _trace(self, frame, event, argument):
        return self._trace_line if frame.f_globals["__name__"] in self.lines else None

    def _trace_line(self, frame, event, argument):
        if event == "line":
            self._count_step()
        return self._trace_line

    def __enter__(self):
        gc.disable()  # finalizers of unrelated garbage would count as steps
        sys.settrace(self._trace)
        sys.setprofile(self._profile)

    def __exit__(self, *_):
        sys.setprofile(None)
        sys.settrace(None)
        gc.enable()
