"""Asks the kernel to signal a process when its parent dies, with PR_SET_PDEATHSIG of prctl(2).

The kernel sends the signal no matter how the parent dies.  The signal works even if the child is hanging or
stopped: SIGKILL ends a stopped process, and SIGCONT resumes it.  No other mechanism is as reliable.  For
example, the kernel sends SIGHUP and SIGCONT to an orphaned process group only if one of its processes is
stopped at that moment and its new parent is in another session.

The kernel sends the signal when the thread that started the child ends, even if the rest of the parent
process keeps running.  A forked child does not inherit the setting; `exec` preserves it unless the new
program changes its user.
"""

import ctypes
import os
import signal

_PR_SET_PDEATHSIG = 1
_PR_GET_PDEATHSIG = 2

#: Looked up in advance, because a process should do as little as possible between fork and exec.
_prctl = ctypes.CDLL(None).prctl


def kill_on_parent_death(parent: int) -> None:
    """Have the kernel kill this process when its parent dies; exit at once if `parent` is already dead."""
    _prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != parent:  # the parent died before the call to prctl
        os._exit(128 + signal.SIGKILL)


def continue_on_parent_death() -> None:
    """Have the kernel send SIGCONT instead of SIGKILL when the parent dies.

    This gives the process time to clean up.  It has no effect unless `kill_on_parent_death` was called first.
    """
    current = ctypes.c_int()
    _prctl(_PR_GET_PDEATHSIG, ctypes.byref(current), 0, 0, 0)
    if current.value:
        _prctl(_PR_SET_PDEATHSIG, int(signal.SIGCONT), 0, 0, 0)
