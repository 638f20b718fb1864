"""Looks at a manager's frames from outside."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import re
from pathlib import Path

from dsm._native import SLAB_BYTES
from dsm.system.libc import libc

MADV_COLLAPSE = 25
_MAP_FIXED = 0x10


def frame_files(pid):
    """Return a path for each file of frames that a manager owns.  Borrowed frames are read-only."""
    files = {}
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            if path.lstat().st_mode & 0o200 and "dsm-frames" in (name := os.readlink(path)):
                files[name] = path
    return list(files.values())


def frame_bytes(pid):
    """Return the memory of a manager's frames according to the kernel."""
    total = 0
    for path in frame_files(pid):
        with contextlib.suppress(OSError):
            total += path.stat().st_blocks * 512
    return total


@contextlib.contextmanager
def aligned_map(fd):
    """Map a whole file at a multiple of the size of a huge page, and yield the address."""
    size = os.fstat(fd).st_size
    room = libc.mmap(None, size + SLAB_BYTES, 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0)
    try:
        yield libc.mmap(room + -room % SLAB_BYTES, size, mmap.PROT_READ, mmap.MAP_SHARED | _MAP_FIXED, fd, 0)
    finally:
        libc.munmap(room, size + SLAB_BYTES)


def huge_bytes(path):
    """Return the size of the huge pages in a memory file."""
    with open(path, "rb") as file, aligned_map(file.fileno()) as start:
        is_resident = ctypes.c_ubyte()
        for slab in range(start, start + path.stat().st_size, SLAB_BYTES):
            if libc.mincore(slab, 1, ctypes.byref(is_resident)) == 0 and is_resident.value & 1:
                ctypes.string_at(slab, 1)
        maps = Path("/proc/self/smaps").read_text()
    return int(re.search(rf"(?ms)^{start:x}-.*?ShmemPmdMapped: *(\d+)", maps)[1]) << 10
