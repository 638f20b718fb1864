"""Identifies file systems, and reads a file's status past their caches."""

import ctypes
import os

from dsm.system.libc import last_error, libc

#: Types of file systems; see statfs(2).
BCACHEFS, BTRFS, EXT, F2FS, XFS, ZFS = 0xCA451A4E, 0x9123683E, 0xEF53, 0xF2F52010, 0x58465342, 0x2FC12FC1
HUGETLBFS, OVERLAY, RAMFS, TMPFS = 0x958458F6, 0x794C7630, 0x858458F6, 0x01021994
#: The kernel forbids changing the layers of a mounted overlay.
_LOCAL = frozenset({BCACHEFS, BTRFS, EXT, F2FS, XFS, ZFS, OVERLAY, RAMFS, TMPFS})

_AT_EMPTY_PATH, _AT_STATX_FORCE_SYNC = 0x1000, 0x2000
_STATX_BASIC_STATS, _STATX_BYTES = 0x7FF, 256


def type_of(file: str | int) -> int:
    """Return the type of the file system that has a path or a descriptor."""
    fields = (ctypes.c_ulong * 32)()  # more than a struct statfs, whose first field is the type
    if libc.fstatfs(file, fields) if isinstance(file, int) else libc.statfs(os.fsencode(file), fields):
        raise last_error()
    return int(fields[0]) & 0xFFFFFFFF


def is_local(fd: int) -> bool:
    """Return whether every writer of a file is known to open it through this kernel and this file system."""
    return type_of(fd) in _LOCAL


def current_status(fd: int) -> os.stat_result:
    """Like `os.fstat`, but ask the server.  NFS and FUSE may cache a file's size and times for seconds."""
    # This refreshes the cache.  If it fails, `os.fstat` reports the error, or a sandbox lacks the call.
    flags, status = _AT_EMPTY_PATH | _AT_STATX_FORCE_SYNC, ctypes.create_string_buffer(_STATX_BYTES)
    libc.statx(fd, b"", flags, _STATX_BASIC_STATS, status)
    return os.fstat(fd)
