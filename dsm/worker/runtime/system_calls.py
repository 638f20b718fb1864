"""Turns on the shim's support for system calls on shared memory, and explains calls that fail anyway.

The shim intercepts the calls (``bounce.c``).  If it cannot fetch a page, the program
sees only "Bad address".  The exception hooks in this module add a note with the likely reason.
"""

import errno
import functools
import os
import re
import sys
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any

from dsm import _native
from dsm.base.settings import settings
from dsm.worker.runtime import discarded_errors

#: The error message of `ndarray.tofile` and `numpy.save` after a short write.  The exception has no errno.
_SHORT_WRITE = re.compile(r"^\d+ requested and \d+ written$")


def install() -> None:
    """Apply DSM_SYSCALLS and install the exception hooks.  Call this once per process."""
    _native.lib.dsm_syscalls_enable(settings.syscalls)
    sys.excepthook = _explaining(sys.excepthook)
    threading.excepthook = _explaining_thread(threading.excepthook)


def obstacle() -> str | None:
    """Return the reason why system calls in this process cannot fetch absent pages; None if they can."""
    state = _native.lib.dsm_syscalls_state()
    if state < 0:
        return f"the kernel refused dsm's seccomp filter ({os.strerror(-state)})"
    return None if state else "DSM_SYSCALLS is off"


def _note() -> str:
    if (reason := obstacle()) is not None:
        return (
            f"dsm: system calls cannot fetch absent pages, because {reason}. If the buffer is a shared "
            "array, pin it during the call:  with node.pin(array): ..."
        )
    return (
        "dsm: if the buffer is a shared array, it may be closed, or one of its pages may be lost or "
        "unreachable. array.copy() raises an error with the reason"
    )


def explain(error: BaseException | None) -> None:
    """Add a note to an error that a system call on an absent page may have caused."""
    if not isinstance(error, OSError) or _note() in getattr(error, "__notes__", ()):
        return
    if error.errno == errno.EFAULT or (error.errno is None and _SHORT_WRITE.match(str(error))):
        error.add_note(_note())


def _explaining(previous: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(previous)
    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> Any:
        explain(error)
        return previous(kind, error, trace)

    return hook


def _explaining_thread(previous: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(previous)
    def hook(args: threading.ExceptHookArgs) -> None:
        explain(args.exc_value)
        previous(args)
        if previous is threading.__excepthook__:  # otherwise the program has handled the exception
            discarded_errors.on_thread_end(args.exc_value)

    return hook
