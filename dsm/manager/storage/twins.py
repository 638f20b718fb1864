"""Manages twins: copies of pages made before workers write to them.

Under release consistency, the manager compares pages with their twins to compute diffs.

The twins of a region are in one private map of the region's size, each at the same offset as its page.  The
map is created when the first twin is made.  A limited amount of memory from dropped twins is kept, so that
later twins of the same pages can reuse it.  After the first `trim`, the region saves memory instead of time.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from collections import deque

import numpy as np
import numpy.typing as npt

from dsm._native import diffs
from dsm._native.table_memory import MAP_NORESERVE
from dsm.base.limits import MAX_DIFF_BYTES, MIN_PAGE_BYTES
from dsm.errors import InternalError, LimitError
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.messages import Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.release.runs import count_of
from dsm.system.capacity import overcommit_is_strict

#: Limit for the memory of dropped twins.
KEPT_BYTES = 64 * 1024 * 1024
#: The same limit after `Twins.trim`.
_FRUGAL_KEPT_BYTES = 512 * 1024
#: Payloads up to this size are copied out of a large buffer, so that the buffer can be used again.
SMALL_BYTES = 256 * 1024
#: Number of large buffers to keep.  New memory costs about as much as the diff that fills it.
_SPARE_BUFFERS = 4


class NodeTwins:
    """The twins of all regions.  Counting and trimming visit only the regions that have changed."""

    def __init__(self) -> None:
        self._regions: dict[int, Twins] = {}
        self._sizes: dict[Twins, int] = {}
        self._total = 0
        self._unmeasured: set[Twins] = set()
        self._untrimmed: set[Twins] = set()

    def get(self, region: int) -> Twins | None:
        """Return the twins of a region; None if it has never had one."""
        return self._regions.get(region)

    def of(self, frames: Frames) -> Twins:
        """Return the twins that belong to the frames of a region."""
        if frames.region.region not in self._regions:
            self._regions[frames.region.region] = Twins(frames, self)
        return self._regions[frames.region.region]

    def drop_region(self, region: int) -> None:
        """Free the twins of a destroyed region."""
        if twins := self._regions.pop(region, None):
            twins.close()

    def changed(self, twins: Twins) -> None:
        """Record that the memory of a region's twins has changed."""
        self._unmeasured.add(twins)
        self._untrimmed.add(twins)

    def forget(self, twins: Twins) -> None:
        """Stop counting the twins of a destroyed region."""
        self._total -= self._sizes.pop(twins, 0)
        self._unmeasured.discard(twins)
        self._untrimmed.discard(twins)

    @property
    def resident_bytes(self) -> int:
        """The sum of `Twins.resident_bytes`."""
        while self._unmeasured:
            twins = self._unmeasured.pop()
            before, self._sizes[twins] = self._sizes.get(twins, 0), twins.resident_bytes
            self._total += self._sizes[twins] - before
        return self._total

    def trim(self) -> None:
        """Free the memory that is only kept for reuse."""
        while self._untrimmed:
            twins = self._untrimmed.pop()
            twins.trim()
            self._unmeasured.add(twins)


class Twins:
    """The twins of one region.

    Parameters
    ----------
    frames
        Frames of the region.  Close the twins before the frames.
    memory
        Counts the twins of all regions.
    """

    def __init__(self, frames: Frames, memory: NodeTwins | None = None) -> None:
        self._memory = memory or NodeTwins()
        self._frames = frames
        self._map: mmap.mmap | None = None
        self._free_advice = mmap.MADV_DONTNEED
        self._table: diffs.TwinTable | None = None
        #: Upper bound for the memory of dropped twins; never more than `KEPT_BYTES`.
        self._kept = 0
        #: Large buffers that no payload uses any more.
        self._spares: deque[mmap.mmap] = deque(maxlen=_SPARE_BUFFERS)
        #: Bytes of live twins, and of the buffers that payloads are using, except for very small ones.
        self._live = self._buffered = 0
        #: True once the node has been short of memory.
        self._is_frugal = False

    @property
    def resident_bytes(self) -> int:
        """The memory of twins and diffs, including the memory that is kept for reuse."""
        return self._live + self._kept + self._buffered + len(self._spares) * MAX_DIFF_BYTES

    @property
    def table(self) -> diffs.TwinTable:
        """The twins' memory and states, which the first use creates."""
        return self._table or self._open()

    def trim(self) -> None:
        """Free the memory that is only kept for reuse."""
        table, size = self._table, self._frames.page_size
        was_frugal, self._is_frugal = self._is_frugal, True
        if table is None or self._map is None:
            return
        self._spares.clear()
        if self._kept:
            self._release(table)
        if not was_frugal:  # huge pages also cover the neighbours of twins
            _advise(self._map, mmap.MADV_NOHUGEPAGE)
            for part in sparse.parts(table.state_array):
                for exist, low, high in table.split(part.start, part.stop - part.start):
                    if not exist:
                        self._map.madvise(self._free_advice, low * size, (high - low) * size)

    def make(self, page: int, count: int) -> None:
        """Copy frames to new twins.  Workers must not have write access to the pages yet.

        Raises
        ------
        InternalError
            One of the pages already has a twin.
        LimitError
            The system refuses to provide the memory.
        """
        self._frames.restore(page, count)
        table = self.table
        try:
            reused = table.make(page, count, huge=not self._is_frugal)
        except FileExistsError:
            raise InternalError(
                f"cannot create twins for {self._which(page, count)}: one of them already has a twin"
            ) from None
        self._live += count * self._frames.page_size
        self._kept -= reused * self._frames.page_size
        self._memory.changed(self)

    def diff(self, runs: Runs, keep: bool = False) -> tuple[list[memoryview], Runs]:
        """Compare frames with their twins.

        Parameters
        ----------
        runs
            Rows of (page, count) in ascending order.  Each page must have a twin.
        keep
            True if workers may still be writing to these pages.  The compared contents then become the new
            twins.  Otherwise, the twins are dropped.

        Returns
        -------
        payloads
            The changed bytes, as payloads of at most `MAX_DIFF_BYTES`.  None of them is empty.
        changed
            The pages that have changed, as runs.

        Raises
        ------
        InternalError
            One of the pages has no twin.
        """
        if not len(runs):
            return [], runs
        frames, table = self._frames, self._table_with(runs)
        runs = np.ascontiguousarray(runs)
        pages = count_of(runs)
        most = pages * (frames.page_size // MIN_PAGE_BYTES) * diffs.ENTRY_MAX
        comparison = diffs.DiffStream(
            frames.address, table.twins, frames.region.pages, frames.page_size, runs, keep
        )
        payloads = []
        while not comparison.done:
            buffer = self._buffer(min(most, SMALL_BYTES if self._is_frugal else MAX_DIFF_BYTES))
            used = comparison.fill(buffer)
            if 0 < used <= SMALL_BYTES < len(buffer):
                payloads.append(memoryview(bytes(buffer[:used])))
            elif used:
                payloads.append(buffer[:used])
        if not keep:
            self._drop(table, runs)
        return payloads, comparison.changed

    def _table_with(self, runs: Runs) -> diffs.TwinTable:
        if self._table is None or not self._table.has(runs):
            low, high = runs[0, 0], runs[-1].sum()
            raise InternalError(f"cannot compare {self._which(low, high - low)}: one of them has no twin")
        return self._table

    def patch(self, payload: memoryview, runs: Runs) -> None:
        """Apply another node's diff to existing twins, so that they differ only by this node's writes."""
        if self._table is not None:
            self._table.patch(payload, runs)

    def has_any(self, page: int, count: int) -> bool:
        """Return whether any of these pages has a twin."""
        return self._table is not None and self._table.has_any(page, count)

    def settled(self, page: int, count: int) -> bytearray:
        """Return a copy of pages without their unflushed writes."""
        return bytearray().join(twin or self._frames.view(*run) for run, twin in self._split(page, count))

    def merge(self, page: int, data: bytes) -> None:
        """Replace the contents of pages, except for their unflushed writes.  Workers may have access."""
        frames = self._frames
        size = frames.page_size
        for (low, count), twin in self._split(page, len(data) // size):
            part = memoryview(data)[(low - page) * size : (low - page + count) * size]
            if twin is None:
                frames.write(low, part)
                continue
            frame, old, new = (
                np.frombuffer(each, np.uint8) for each in (frames.view(low, count), twin, part)
            )
            np.copyto(frame, new, where=(new != old) & (frame == old))  # ordering rule 9
            old[:] = new

    def _split(self, page: int, count: int) -> list[tuple[tuple[int, int], memoryview | None]]:
        """Split a range into runs (page, count), each with its twins or None."""
        if self._table is None or self._map is None:
            return [((page, count), None)]
        size, twins = self._frames.page_size, memoryview(self._map)
        return [
            ((low, high - low), twins[low * size : high * size] if exist else None)
            for exist, low, high in self._table.split(page, count)
        ]

    def drop(self, runs: Runs) -> None:
        """Drop the twins of these pages, if they have any."""
        if self._table is not None:
            self._drop(self._table, np.ascontiguousarray(runs))

    def close(self) -> None:
        """Free all memory."""
        self._table = None
        self._memory.forget(self)
        self._spares.clear()
        if self._map is not None:
            self._map.close()
            self._map = None

    def _buffer(self, size: int) -> memoryview:
        """Return a payload buffer, which stays in use until the message has been sent."""
        if size < SMALL_BYTES:
            return np.empty(size, np.uint8).data
        if size == SMALL_BYTES:
            return self._counted(np.empty(size, np.uint8), None)
        if self._spares:
            memory = self._spares.pop()
        else:
            # Huge pages reduce the time to fault in 4 MiB from 1.5 ms to 0.5 ms.
            memory = mmap.mmap(-1, MAX_DIFF_BYTES, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            _advise(memory, mmap.MADV_HUGEPAGE)
        return self._counted(np.frombuffer(memory, np.uint8), memory)

    def _counted(self, owner: npt.NDArray[np.uint8], spare: mmap.mmap | None) -> memoryview:
        """Count a buffer for the lifetime of `owner`, which lives as long as any view of the payload."""
        self._buffered += len(owner)
        self._memory.changed(self)
        weakref.finalize(owner, self._returned, len(owner), spare)
        return owner.data

    def _returned(self, size: int, spare: mmap.mmap | None) -> None:
        if self._table is None:  # a payload can outlive its region
            return
        self._buffered -= size
        self._memory.changed(self)
        if spare is not None and not self._is_frugal:
            self._spares.append(spare)

    def _drop(self, table: diffs.TwinTable, runs: Runs) -> None:
        ended = table.end(runs) * self._frames.page_size
        self._live -= ended
        self._kept += ended
        self._memory.changed(self)
        if self._kept > (_FRUGAL_KEPT_BYTES if self._is_frugal else KEPT_BYTES):
            self._release(table)

    def _release(self, table: diffs.TwinTable) -> None:
        for part in sparse.parts(table.state_array):
            table.release(part.start, part.stop, self._free_advice)
        self._kept = 0

    def _open(self) -> diffs.TwinTable:
        size = self._frames.region.size
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE
        frames_fd = self._frames.direct_fd
        try:
            if overcommit_is_strict():  # the kernel charges a private map in full, but a file page by page
                self._map, self._free_advice, frames_fd = _map_new_file(size), mmap.MADV_REMOVE, -1
            else:
                self._map = mmap.mmap(-1, size, flags)
        except OSError as error:
            raise LimitError(
                f"cannot reserve {size} bytes for the twins of region {self._frames.region.region}: "
                f"{error.strerror}. Check `ulimit -v` and `ulimit -n`."
            ) from None
        _advise(self._map, mmap.MADV_DONTDUMP)
        _advise(self._map, mmap.MADV_NOHUGEPAGE)  # with huge pages, one twin would take 2 MiB
        address = diffs.address_of(memoryview(self._map))
        frames = self._frames
        frames.allow_allocating_ahead()
        self._table = diffs.TwinTable(
            frames.address, frames_fd, address, frames.region.pages, frames.page_size
        )
        return self._table

    def _which(self, page: int, count: int) -> str:
        return f"pages {page} to {page + count - 1} of region {self._frames.region.region}"


def _map_new_file(size: int) -> mmap.mmap:
    with open(os.memfd_create("dsm-twins"), "r+b", buffering=0) as file:
        file.truncate(size)
        return mmap.mmap(file.fileno(), size)


def _advise(memory: mmap.mmap, advice: int) -> None:
    with contextlib.suppress(OSError):  # a system without huge pages
        memory.madvise(advice)
