"""Tells `dsm run` when no thread of this process can continue by itself (`dsm.launch.stuck`).

A manager cannot see that: timeouts, and the threads that are outside dsm, are known only in the worker.  The
waiting threads do the work, so a process that is not waiting pays nothing.  A thread counts as busy unless it
is known to be blocked.
"""

import os
import signal
import sys
import threading
import time
from types import FrameType

from dsm.system.processes import launcher_socket
from dsm.system.processes.launcher_socket import BLOCKED_REPORT_S

#: A waiting thread calls `still_waiting` several times within this many seconds.
_FRESH_S = 1.0
#: (Module, function) in which a thread waits for other threads of its process, unless it has a `timeout`.
_THREAD_WAITS = {
    ("threading", "wait"),
    ("threading", "join"),
    ("threading", "_shutdown"),
    ("concurrent.futures.thread", "_worker"),
}
#: The threads of dsm that work for a thread of the program.  Its other threads never end a wait.
_HELPERS = ("dsm-await", "dsm-save", "dsm-transfers", "dsm-withdraw")

#: Thread -> the start of its latest wait without a timeout, and the last time that it was in that wait.
_waits: dict[int, tuple[float, float]] = {}
_next_report = 0.0


def still_waiting(since: float) -> None:
    """Note that this thread is waiting for other workers without a timeout, `since` a monotonic time."""
    global _next_report
    now = time.monotonic()
    _waits[threading.get_ident()] = since, now
    if now < _next_report or now - since < BLOCKED_REPORT_S:
        return
    _next_report = now + BLOCKED_REPORT_S
    if (stamp := _blocked_stamp(now)) is not None and (connection := launcher_socket.connect(blocking=False)):
        with connection:  # the launcher starts each rank in a new session
            launcher_socket.send(connection, "blocked", int(os.getsid(0) == os.getpid()), stamp)


def _blocked_stamp(now: float) -> int | None:
    """Return a number that identifies the current waits; None if a thread may continue by itself."""
    waiting = {}
    for ident, (since, seen) in _waits.copy().items():
        if now - seen < _FRESH_S:
            waiting[ident] = since
        else:
            _waits.pop(ident, None)
    if signal.getitimer(signal.ITIMER_REAL)[0]:  # an alarm is a timeout too
        return None
    background = {thread.ident for thread in threading.enumerate() if _is_background(thread)}
    # A variable that held the frames would form a cycle with this one, and keep the program's objects alive.
    for ident in sys._current_frames().keys() - waiting.keys() - background:
        if not _waits_for_threads(sys._current_frames().get(ident)):
            return None
    return hash(frozenset(waiting.items()))


def _is_background(thread: threading.Thread) -> bool:
    is_service = thread.name.startswith("dsm-") and thread.name not in _HELPERS
    return is_service or type(thread).__module__ == "tqdm._monitor"  # it only redraws bars, forever


def _waits_for_threads(frame: FrameType | None) -> bool:
    if frame is None:
        return False
    place = frame.f_globals.get("__name__"), frame.f_code.co_name
    if place == ("selectors", "select") and frame.f_back and frame.f_back.f_code.co_name == "_run_once":
        # An idle asyncio loop has only its wake-up socket.
        if len(frame.f_locals["self"].get_map() or ()) > 1:
            return False
    elif place not in _THREAD_WAITS:
        return False
    return frame.f_locals.get("timeout") in (None, -1)
