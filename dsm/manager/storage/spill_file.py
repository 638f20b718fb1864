"""Moves the slabs of a region between its memory file and its spill file.

A region begins in memory, and only reserves space on the disk.  Its spill file becomes *active* when the node
first has to page something out.  The manager's map then shows the spill file, except for the slabs that are
in memory.  Each run of these costs two memory maps, so their number is limited.
"""

import errno
import mmap
import os
from collections.abc import Iterable, Iterator

from dsm._native import SLAB_BYTES
from dsm.errors import InternalError
from dsm.manager.storage.spill_maps import DiskMap, SpillDisk, covering
from dsm.system.files import spill

#: The most runs of slabs that stay in memory, which take a quarter of Linux's default number of maps.
_MOST_RUNS = 8192


class SpillFile(DiskMap):
    """The spill file of a region, whose memory file `memory_fd` the caller has mapped at `address`."""

    def __init__(self, disk: SpillDisk, fd: int, memory_fd: int, address: int, size: int) -> None:
        super().__init__(disk, fd, 0, address, size)
        self._memory_fd = memory_fd
        self.is_active = False
        #: While the file is active: the slabs that are in the memory file, by their first byte.
        self._in_memory: set[int] = set()

    def has(self, at: int) -> bool:
        """Return whether a byte of the region is in this file, or overflows it."""
        return self.is_active and at - at % SLAB_BYTES not in self._in_memory

    @property
    def resident_bytes(self) -> int:
        """The size of the open and overflowing slabs, except those in the memory file."""
        slabs = len(self._open - self._in_memory) if self.is_active else 0
        return min(slabs * SLAB_BYTES + self.overflow_bytes, self._size)

    def note_reserved(self, start: int) -> None:
        """Record that C has reserved the space of a slab."""
        self.reserved.add(start)

    # -- the manager's accesses --------------------------------------------------------------------------

    def prepare(self, low: int, high: int) -> None:
        """Make a range safe for the manager to read and write through the map."""
        for start in filter(self.has, covering(low, high)):
            super().prepare(max(low, start), min(high, start + SLAB_BYTES))

    def write(self, low: int, data: memoryview) -> None:
        """Overwrite a range."""
        for start in covering(low, low + len(data)):
            at = max(low, start)
            part = data[at - low : start + SLAB_BYTES - low]
            if self.has(start):
                super().write(at, part)
            else:
                spill.write_all(self._memory_fd, part, at)

    def page_out(self, low: int, high: int) -> None:
        """Record that workers can no longer access a slab, and unmap it if it is in this file."""
        if self.has(low):
            super().page_out(low, high)
        else:
            self._open.difference_update(self._within(low, high))

    # -- moving slabs ------------------------------------------------------------------------------------

    def activate(self, busy: Iterable[int]) -> None:
        """Put all slabs into this file, except the `busy` ones and those used so far.

        If these are too scattered, the closed ones move too.  After an `OSError`, all are still in memory.
        """
        needed = self._open.union(busy)
        kept = needed.union(
            self.reserved, *(covering(*it) for it in _extents(self._memory_fd, 0, self._size))
        )
        moved = kept - needed if len(self._gaps(kept)) > _MOST_RUNS else set()
        gaps = self._gaps(kept - moved)
        if len(gaps) > _MOST_RUNS:
            raise OSError(errno.ENOMEM, "too many slabs are open")
        for start in moved:
            self._copy_to_disk(start)
        for done, (low, high) in enumerate(gaps):
            try:
                self._remap(low, high, 0, self._fd, low)
            except OSError:
                self._map_memory(gaps[:done])
                raise
        self.is_active, self._in_memory = True, kept - moved
        for start in moved:
            spill.punch(self._memory_fd, start, self._end(start))

    def take(self, start: int) -> None:
        """Move a closed slab from the memory file to this one.  After an `OSError`, it is still in memory."""
        self._copy_to_disk(start)
        self._remap(start, self._end(start), 0, self._fd, start)
        self._in_memory.remove(start)
        spill.punch(self._memory_fd, start, self._end(start))

    def may_give_back(self, start: int) -> bool:
        """Return whether a slab is in this file and could leave it, with enough memory maps."""
        is_isolated = self._in_memory.isdisjoint((start - SLAB_BYTES, start + SLAB_BYTES))
        lacks_maps = is_isolated and len(self._in_memory) >= _MOST_RUNS
        return self.has(start) and start not in self._overflowing and not lacks_maps

    def give_back(self, start: int) -> None:
        """Move a slab to the memory file if possible, unless a worker may have it mapped."""
        if not self.may_give_back(start) or start in self._open:
            return
        end = self._end(start)
        try:
            for low, high in _extents(self._fd, start, end):
                spill.write_all(self._memory_fd, memoryview(os.pread(self._fd, high - low, low)), low)
            self._remap(start, end, 0, self._memory_fd, start)
        except OSError:
            spill.punch(self._memory_fd, start, end)
            return
        self._in_memory.add(start)
        if self.reserved <= self._in_memory and not self._overflowing:
            self._advice = mmap.MADV_NORMAL
            self.advise(self._advice)
            self._map_memory(self._gaps(self._in_memory))
            self.is_active, self._in_memory = False, set()

    def _copy_to_disk(self, start: int) -> None:
        end = self._end(start)
        # A hole in memory may stand for zeros that have replaced the slab's earlier contents in this file.
        is_new = spill.is_hole(self._fd, start, end - start)
        for low, high in _extents(self._memory_fd, start, end) if is_new else [(start, end)]:
            self._reserve(start)
            spill.write_all(self._fd, self.view(low, high), low)

    def _gaps(self, slabs: set[int]) -> list[tuple[int, int]]:
        """Return the ranges around some slabs."""
        starts = sorted(slabs)
        gaps = zip((0, *(it + SLAB_BYTES for it in starts)), (*starts, self._size), strict=True)
        return [(low, high) for low, high in gaps if low < high]

    def _map_memory(self, ranges: list[tuple[int, int]]) -> None:
        """Undo `activate` for some gaps.  A failure is fatal, because workers would use another file."""
        try:
            for low, high in ranges:
                self._remap(low, high, 0, self._memory_fd, low)
        except OSError as error:
            raise InternalError(f"cannot map a region's frames again: {error.strerror}") from None


def _extents(fd: int, low: int, high: int) -> Iterator[tuple[int, int]]:
    """Yield the parts of a range that are not holes.  This moves the file's position."""
    while low < high:
        try:
            low = os.lseek(fd, low, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        if low < high:
            end = min(high, os.lseek(fd, low, os.SEEK_HOLE))
            yield low, end
            low = end
