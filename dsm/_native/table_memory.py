"""Allocates large tables lazily, and asks the kernel which parts of them have been accessed.

``calloc`` may write all of a table, and numpy asks for huge pages, so each large table gets a private map.
A page of such a map that is neither present nor swapped out contains zeros.  So the code that writes to a
table, in Python or C, keeps no record of where it has written.
"""

import contextlib
import mmap
import os
from typing import Any

import numpy as np
import numpy.typing as npt

#: Smaller tables come from the heap.
_MAPPED_BYTES = 128 * 1024
#: An entry of /proc/self/pagemap is at least this large if its page is swapped out (bit 62) or present (63).
_IN_USE = np.uint64(1 << 62)
_ENTRY_BYTES = 8
_ENTRIES_PER_READ = 8192


def allocate(length: int, dtype: npt.DTypeLike) -> npt.NDArray[Any]:
    """Return a table of zeros whose unwritten parts need no memory; raise `MemoryError` on failure."""
    nbytes = length * np.dtype(dtype).itemsize
    if nbytes < _MAPPED_BYTES:
        return np.zeros(length, dtype)
    try:
        memory = mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_NORESERVE)
    except OSError as error:
        raise MemoryError(f"cannot map a table of {nbytes} bytes: {error.strerror}") from None
    with contextlib.suppress(OSError):  # a system without huge pages
        memory.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(memory, dtype)


def accessed(table: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
    """Return ascending runs (index, count) that cover all accesses so far to a table in private memory.

    If the kernel does not provide this information, one run covers the whole table.
    """
    first, offset = divmod(table.ctypes.data, mmap.PAGESIZE)
    probe = np.ones(1, np.uint8)
    with contextlib.suppress(OSError, ValueError), open("/proc/self/pagemap", "rb", buffering=0) as file:
        if _in_use(file.fileno(), probe.ctypes.data // mmap.PAGESIZE, 1)[0]:  # an emulator may report zeros
            flags = _in_use(file.fileno(), first, -(-(offset + table.nbytes) // mmap.PAGESIZE))
            edges = np.flatnonzero(np.diff(flags, prepend=False, append=False)) * mmap.PAGESIZE - offset
            runs: npt.NDArray[np.int64] = (edges.clip(0, table.nbytes) // table.itemsize).reshape(-1, 2)
            runs[:, 1] -= runs[:, 0]
            return runs
    return np.array([[0, len(table)]], np.int64)


def _in_use(pagemap: int, first: int, count: int) -> npt.NDArray[np.bool_]:
    """Return whether each OS page of a range has memory; raise `ValueError` after a short read."""
    flags = np.empty(count, np.bool_)
    for at in range(0, count, _ENTRIES_PER_READ):
        part = flags[at : at + _ENTRIES_PER_READ]
        entries = os.pread(pagemap, len(part) * _ENTRY_BYTES, (first + at) * _ENTRY_BYTES)
        part[:] = np.frombuffer(entries, np.uint64, len(part)) >= _IN_USE
    return flags
