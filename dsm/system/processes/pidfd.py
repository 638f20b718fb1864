"""Descriptors that become readable when a process exits.

Linux has pidfds since 5.3, and the seccomp filters of older containers refuse them.  The substitute is a
socket (``dsm/_native/common/process.c``), so callers may only poll, pass on and close the descriptor.
"""

import contextlib
import errno
import os
import socket

_UNAVAILABLE = (errno.ENOSYS, errno.EPERM, errno.EACCES, errno.ENODEV)


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits, or raise `ProcessLookupError`.

    A process that passes its own id must not fork afterwards.
    """
    try:
        return os.pidfd_open(pid)
    except OSError as error:
        # The id can outlive its process: during reaping, or as the id of a group, session or new thread.
        if pid <= 0 or error.errno in (errno.EINVAL, errno.ENOENT):
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from None
        if error.errno not in _UNAVAILABLE:
            raise
    if pid != os.getpid():
        return _watch_in_thread(pid)
    ours, theirs = socket.socketpair()
    ours.detach()  # stays open until this process exits
    return theirs.detach()


def _watch_in_thread(pid: int) -> int:
    from dsm._native import check, lib  # launchers do not otherwise need the shim

    with contextlib.ExitStack() as undo:
        stat = -1
        with contextlib.suppress(FileNotFoundError, PermissionError):  # /proc may hide other users
            if os.readlink("/proc/self") == str(os.getpid()):  # otherwise it shows another PID namespace
                undo.callback(os.close, stat := os.open(f"/proc/{pid}/stat", os.O_RDONLY))
        with contextlib.suppress(PermissionError):
            os.kill(pid, 0)
        fd = check(lib.dsm_watch_exit(pid, stat), f"watch process {pid}")
        undo.pop_all()
    return fd
