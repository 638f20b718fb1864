"""Adds system calls to `os` if this build of Python lacks them.

Python exposes a system call only if it was available at build time.  Portable builds, such as conda-forge's,
target old systems, so they may lack memfds and pidfds even though the running kernel supports both.
"""

import operator
import os
import sys

#: These numbers are the same on x86-64 and AArch64.
_SYS_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1


def install() -> None:
    """Add the missing names, and leave existing ones alone."""
    if sys.platform == "linux":
        vars(os).setdefault("MFD_CLOEXEC", _MFD_CLOEXEC)
        vars(os).setdefault("memfd_create", _memfd_create)
        vars(os).setdefault("pidfd_open", _pidfd_open)


def _memfd_create(name: str, flags: int = _MFD_CLOEXEC) -> int:
    return _call("memfd_create", os.fsencode(name), flags)


def _pidfd_open(pid: int, flags: int = 0) -> int:
    return _call("syscall", _SYS_PIDFD_OPEN, operator.index(pid), flags)


def _call(function: str, *arguments: object) -> int:
    import ctypes  # imported here to keep `import dsm` fast

    result: int = ctypes.CDLL(None, use_errno=True)[function](*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
