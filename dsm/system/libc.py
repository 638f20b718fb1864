"""Declares the C library's memory and file functions that Python does not expose."""

import os
from ctypes import CDLL, c_int, c_int64, c_size_t, c_ssize_t, c_uint, c_void_p, get_errno

MAP_FIXED = 0x10

libc = CDLL(None, use_errno=True)
libc.mmap.restype = c_ssize_t
libc.mmap.argtypes = [c_void_p, c_size_t, c_int, c_int, c_int, c_int64]
libc.madvise.argtypes = [c_void_p, c_size_t, c_int]
libc.mincore.argtypes = [c_void_p, c_size_t, c_void_p]
libc.munmap.argtypes = libc.mlock.argtypes = libc.munlock.argtypes = [c_void_p, c_size_t]
libc.fallocate.argtypes = [c_int, c_int, c_int64, c_int64]
libc.sync_file_range.argtypes = [c_int, c_int64, c_int64, c_uint]


def last_error() -> OSError:
    """Return the error of the last call through `libc`."""
    number = get_errno()
    return OSError(number, os.strerror(number))
