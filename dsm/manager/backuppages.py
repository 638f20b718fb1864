"""Stores the pages of `release` regions that this node keeps as a backup.

All of them are in one sparse memory file.  Each pair of a company and a region gets a *shelf*: a range of the
file that is as large as the region.  Workers never map the file.  After a takeover, a page stays on its shelf
until it is first used.
"""

from __future__ import annotations

import ctypes
import mmap
import os
from collections import deque

from dsm._native import diffs
from dsm._native.diffs import Buffer
from dsm.errors import LimitError
from dsm.manager.frames import FREE_BYTES, Frames, punch
from dsm.types import RegionInfo

# `mmap.mmap` would use one file descriptor per shelf.
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_ssize_t
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_int64]
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]


class Shelf:
    """One company's pages of one region.  A page that has not been written reads as zeros."""

    def __init__(self, fd: int, start: int, region: RegionInfo) -> None:
        self._fd = fd
        self._region = region
        self._page_size = region.options.page_size
        self.start, self.end = start, start + region.size
        #: The shelf is mapped when it gets its first diff.
        self._address = 0
        self._target: diffs.PatchTarget | None = None

    def read(self, page: int, count: int) -> bytes:
        """Return a copy of pages."""
        return os.pread(self._fd, count * self._page_size, self.start + page * self._page_size)

    def write(self, page: int, data: Buffer) -> None:
        """Store whole pages."""
        at, rest = self.start + page * self._page_size, memoryview(data)
        while rest:
            written = os.pwrite(self._fd, rest, at)
            at, rest = at + written, rest[written:]

    def fill(self, page: int, count: int) -> None:
        """Write the region's initial contents into pages that have not been written."""
        fill, size = self._region.options.fill, self._page_size
        if fill:
            pattern = memoryview(fill * (size // len(fill) + 2))
            for each in range(page, page + count):
                phase = each * size % len(fill)
                self.write(each, pattern[phase : phase + size])

    def patch(self, payload: Buffer) -> None:
        """Apply a diff; raise `WireError` if it is malformed."""
        (self._target or self._map()).patch(payload)

    def free(self, page: int, count: int) -> None:
        """Return the memory of pages to the system."""
        low = self.start + page * self._page_size
        punch(self._fd, low, low + count * self._page_size)

    def unmap(self) -> None:
        """Remove the mapping, if there is one."""
        if self._target is not None:
            self._target = None
            _libc.munmap(self._address, self._region.size)

    def _map(self) -> diffs.PatchTarget:
        region = self._region
        access = mmap.PROT_READ | mmap.PROT_WRITE
        self._address = _libc.mmap(None, region.size, access, mmap.MAP_SHARED, self._fd, self.start)
        if self._address == -1:
            raise LimitError(
                f"cannot map {region.size} bytes for the backup of region {region.region}: "
                f"{os.strerror(ctypes.get_errno())}. Check vm.max_map_count and `ulimit -v`."
            )
        _libc.madvise(self._address, region.size, mmap.MADV_DONTDUMP)
        self._target = diffs.PatchTarget(self._address, -1, region.pages, self._page_size)
        return self._target


class BackupPages:
    """All shelves of this node.

    Parameters
    ----------
    frames
        Frames of all regions by number.
    """

    def __init__(self, frames: dict[int, Frames]) -> None:
        self._frames = frames
        #: The file, which is created with the first shelf, and its length.
        self._fd = -1
        self._end = 0
        #: Region -> company -> shelf.
        self._shelves: dict[int, dict[int, Shelf]] = {}
        #: Deleted shelves that still use memory.
        self.deleted: deque[Shelf] = deque()

    @property
    def resident_bytes(self) -> int:
        """The memory in use."""
        return 0 if self._fd < 0 else os.fstat(self._fd).st_blocks * 512

    def shelf(self, company: int, region: int) -> Shelf:
        """Return a company's shelf for an existing region, creating it if necessary."""
        shelves = self._shelves.setdefault(region, {})
        if company not in shelves:
            if self._fd < 0:
                self._fd = os.memfd_create("dsm-backups", os.MFD_CLOEXEC)
            shelves[company] = Shelf(self._fd, self._end, self._frames[region].region)
            self._end = shelves[company].end
            os.ftruncate(self._fd, self._end)
        return shelves[company]

    def forget(self, company: int, region: int) -> None:
        """Delete a shelf, if it exists."""
        if company in self._shelves.get(region, ()):
            self.deleted.append(self._shelves[region].pop(company))

    def drop_region(self, region: int) -> None:
        """Delete the shelves of a destroyed region."""
        self.deleted += self._shelves.pop(region, {}).values()

    def free_part(self) -> None:
        """Free the next part of the deleted shelves.  Parts are small, so that faults are not delayed."""
        while self.deleted:
            shelf = self.deleted[0]
            try:
                low = os.lseek(self._fd, shelf.start, os.SEEK_DATA)
            except OSError:  # no data follows
                low = shelf.end
            if low < shelf.end:
                punch(self._fd, low, min(low + FREE_BYTES, shelf.end))
                return
            self.deleted.popleft().unmap()
