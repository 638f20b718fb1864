"""Keeps the manager's maps of spill files small, and safe to write even on a full disk.

A store into a hole of a mapped file raises SIGBUS if the disk is full.  So space is reserved first, a *slab*
at a time.  A worker's access can fail at that point, but a diff or a backup from another node cannot.  Its
slab then *overflows*: the manager maps memory in place of the file until the disk has room again.  Workers
cannot see that memory, so they cannot access the slab until then.

A slab that is neither reserved nor overflowing has never been written, or was freed.
"""

import contextlib
import ctypes
import mmap

from dsm._native import SLAB_BYTES
from dsm.system.files import spill
from dsm.system.libc import MAP_FIXED, last_error, libc
from dsm.system.log import logger

#: The manager unmaps the pages of spill files whenever it has accessed this many bytes.
_MAPPED_BYTES = 4 * 1024 * 1024
#: The kernel maps this much around a fault.  It may read ahead only for accesses that are longer.
_SHORT_BYTES = 64 * 1024


class SpillDisk:
    """The state that all spill files of a node share."""

    def __init__(self, directory: str) -> None:
        spill.check_directory(directory)
        self.directory = directory
        #: The size of all overflowing slabs.
        self.overflow_bytes = 0
        #: The maps that the manager has accessed since it last unmapped their pages, and how many bytes.
        self.accessed: set[DiskMap] = set()
        self._accessed_bytes = 0

    def count_overflow(self, nbytes: int) -> None:
        """Add to `overflow_bytes`; `nbytes` may be negative."""
        self.overflow_bytes += nbytes

    def record_access(self, accessed: DiskMap, nbytes: int) -> None:
        """Record an access that is about to happen, and unmap the pages of earlier ones if there are many."""
        if self._accessed_bytes >= _MAPPED_BYTES:
            self._accessed_bytes = 0
            while self.accessed:
                self.accessed.pop().advise(mmap.MADV_DONTNEED)
        self.accessed.add(accessed)
        self._accessed_bytes += max(nbytes, _SHORT_BYTES)


class DiskMap:
    """A part of a spill file that the caller has mapped.  Ranges are in bytes from the start of the map.

    Parameters
    ----------
    disk, fd, offset
        The disk, the file, and where the part starts: at a multiple of `SLAB_BYTES`.
    address, size
        The shared map.  Call `close` before removing it.
    """

    def __init__(self, disk: SpillDisk, fd: int, offset: int, address: int, size: int) -> None:
        self._disk = disk
        self._fd = fd
        self._offset = offset
        self._address = address
        self._size = size
        self._view = memoryview((ctypes.c_char * size).from_address(address)).cast("B")
        #: The slabs with space on the disk, by their first byte.
        self.reserved: set[int] = set()
        #: The slabs to which workers may write.  They must keep their space.
        self._open: set[int] = set()
        self._overflowing: set[int] = set()
        self.has_overflowed = False
        self._advice = mmap.MADV_NORMAL

    @property
    def overflow_bytes(self) -> int:
        """The size of the overflowing slabs."""
        return len(self._overflowing) * SLAB_BYTES

    @property
    def resident_bytes(self) -> int:
        """The size of the open and overflowing slabs."""
        return min(len(self._open) * SLAB_BYTES + self.overflow_bytes, self._size)

    def resident(self, low: int, high: int) -> int:
        """Like `resident_bytes`, for a range."""
        held = sum(start in self._open or start in self._overflowing for start in covering(low, high))
        return min(held * SLAB_BYTES, high - low)

    def open(self, low: int, high: int) -> None:
        """Prepare a range for workers; raise `OSError` if the disk has no room for it."""
        for start in covering(low, high):
            self._reserve(start)
        self._open.update(covering(low, high))

    def page_out(self, low: int, high: int) -> None:
        """Unmap a range that workers can no longer access.  The kernel writes it back and drops it."""
        self._open.difference_update(self._within(low, high))
        libc.madvise(self._address + low, high - low, mmap.MADV_DONTNEED)

    def prepare(self, low: int, high: int) -> None:
        """Make a range safe for the manager to read and write through the map."""
        for start in covering(low, high):
            try:
                self._reserve(start)
            except OSError as error:
                self._overflow(start, error)
        self._disk.record_access(self, high - low)
        advice = mmap.MADV_SEQUENTIAL if high - low > _SHORT_BYTES else mmap.MADV_RANDOM
        if advice != self._advice:
            self._advice = advice
            self.advise(advice)

    def view(self, low: int, high: int) -> memoryview:
        """Return a view of a prepared range, which is valid until `close`."""
        return self._view[low:high]

    def write(self, low: int, data: memoryview) -> None:
        """Overwrite a range.  Unlike a store, this does not read the old contents from the disk."""
        self.prepare(low, low + len(data))
        if not self._overflowing:
            with contextlib.suppress(OSError):  # a full file system may refuse even a reserved range
                spill.write_all(self._fd, data, self._offset + low)
                return
        self.view(low, low + len(data))[:] = data

    def free(self, low: int, high: int) -> None:
        """Free the closed slabs that lie entirely within a range."""
        for start in self._within(low, high):
            if start in self._overflowing:
                self._end_overflow(start)
            elif start in self.reserved and start not in self._open:
                with contextlib.suppress(OSError):  # splitting an extent can itself need space
                    spill.punch(self._fd, self._offset + start, self._offset + self._end(start))
                    self.reserved.remove(start)

    def clear(self, low: int, high: int) -> None:
        """Make a range read as zeros, and free as much of it as possible."""
        self.free(low, high)
        for start in covering(low, high):
            if start in self.reserved or start in self._overflowing:
                first = max(low, start)
                self.write(first, memoryview(bytes(min(high, self._end(start)) - first)))

    def advise(self, advice: int) -> None:
        """Call madvise for the whole map.  A failure, as for locked pages, does no harm."""
        libc.madvise(self._address, self._size, advice)

    def close(self) -> None:
        """Stop using the map."""
        self._disk.accessed.discard(self)
        self._disk.count_overflow(-self.overflow_bytes)
        self._overflowing.clear()

    def _reserve(self, start: int) -> None:
        if start in self.reserved:
            return
        spill.allocate(self._fd, self._offset + start, self._offset + self._end(start))
        if start in self._overflowing:
            spill.write_all(self._fd, self.view(start, self._end(start)), self._offset + start)
            self._end_overflow(start)
        self.reserved.add(start)

    def _overflow(self, start: int, error: OSError) -> None:
        if start in self._overflowing:
            return
        if not self._disk.overflow_bytes:
            logger.warning(
                "cannot spill to %r: %s. Pages from other nodes stay in memory until you free some space.",
                self._disk.directory,
                error.strerror,
            )
        self._remap(start, self._end(start), mmap.MAP_ANONYMOUS, -1, 0)
        self._overflowing.add(start)
        self.has_overflowed = True
        self._disk.count_overflow(SLAB_BYTES)

    def _end_overflow(self, start: int) -> None:
        self._remap(start, self._end(start), 0, self._fd, self._offset + start)
        self._overflowing.remove(start)
        self._disk.count_overflow(-SLAB_BYTES)

    def _remap(self, low: int, high: int, flags: int, fd: int, offset: int) -> None:
        address, length = self._address + low, high - low
        flags |= mmap.MAP_SHARED | MAP_FIXED  # MADV_DONTNEED would erase private memory
        if libc.mmap(address, length, mmap.PROT_READ | mmap.PROT_WRITE, flags, fd, offset) == -1:
            raise last_error()
        libc.madvise(address, length, mmap.MADV_DONTDUMP)
        libc.madvise(address, length, self._advice)

    def _end(self, start: int) -> int:
        return min(start + SLAB_BYTES, self._size)

    def _within(self, low: int, high: int) -> range:
        end = high if high >= self._size else high - high % SLAB_BYTES
        return range(low + -low % SLAB_BYTES, end, SLAB_BYTES)


def covering(low: int, high: int) -> range:
    """Return the first bytes of the slabs that a range overlaps."""
    return range(low - low % SLAB_BYTES, high, SLAB_BYTES)
