"""Tells a manager whether one of its workers has a forked child that has yet to attach.

Before it forks, a worker takes a shared `flock` on the node's control block, through a new open file.  The
child inherits the lock, and the kernel releases it even if the child dies or runs another program.
"""

import contextlib
import fcntl
import os
import threading

#: The locked file of each thread that is forking.
_locks: dict[int, int] = {}


def _reopen(fd: int) -> int:
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY)


def acquire(node_fd: int) -> None:
    """Take the lock before a fork."""
    leave_to_child()  # in case Ctrl-C interrupted it after the previous fork
    with contextlib.suppress(OSError):  # without a free descriptor, the child cannot attach either
        lock = _locks[threading.get_ident()] = _reopen(node_fd)
        fcntl.flock(lock, fcntl.LOCK_SH)


def leave_to_child() -> None:
    """Close the parent's descriptor after a fork."""
    if (lock := _locks.pop(threading.get_ident(), None)) is not None:
        os.close(lock)


def release() -> None:
    """Release the lock in the child, even if another thread's child has inherited it too."""
    while _locks:
        thread, lock = _locks.popitem()
        if thread == threading.get_ident():
            fcntl.flock(lock, fcntl.LOCK_UN)
        os.close(lock)


def may_be_held(node_fd: int) -> bool:
    """Return False if no process holds the lock."""
    try:
        with open(_reopen(node_fd), "rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return True
    return False
