"""The memory of one region's pages on this node.

The frame of each page is at the page's offset in a memory file, which the workers also map.  The manager
finishes writing a frame before it lets any worker access the page.

With ``--spill``, the file is on a disk, and every access by the manager goes through a `DiskMap` first.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import re
from collections.abc import Callable, Iterator

import numpy as np
import numpy.typing as npt

from dsm import _native
from dsm._native import SLAB_BYTES, diffs
from dsm._native.diffs import Buffer
from dsm.base.types import RegionInfo
from dsm.errors import LimitError
from dsm.manager.storage.huge_pages import gets_huge_pages_unasked
from dsm.manager.storage.source_file import SourceReader
from dsm.manager.storage.spill_maps import DiskMap, SpillDisk
from dsm.protocol.coherence.messages import Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.release.runs import runs_of
from dsm.system.files.spill import create_file, punch, write_all
from dsm.system.libc import MAP_FIXED, last_error, libc

#: Memory of discarded frames is returned to the system in portions of this size.
RECLAIM_BYTES = 64 * 1024 * 1024
#: While there is enough memory, short runs are kept, because freeing one takes about as long as moving it.
#: Medium runs are freed only if there are many: random accesses leave a few, which are mostly holes.
_MEDIUM_RUN_BYTES = 32 * 1024
_LONG_RUN_BYTES = 256 * 1024
#: Memory of a destroyed region is freed in portions of this size, so that page faults are not delayed.
FREE_BYTES = 16 * 1024 * 1024
#: The holes of a destroyed region are skipped if it is this many times larger than its memory, even if they
#: may contain memory that was allocated ahead.
_SPARSE_RATIO = 16


def _map_frames(fd: int, size: int, is_aligned: bool) -> tuple[mmap.mmap, int]:
    """Give a file this size and map it; return the map and the offset of the file's start in it.

    The kernel maps a huge page with one fault and one TLB entry only if it is aligned.
    """
    slack = SLAB_BYTES if is_aligned and size > SLAB_BYTES else 0
    os.ftruncate(fd, size + slack)
    whole = mmap.mmap(fd, size + slack)
    if not slack:
        return whole, 0
    os.ftruncate(fd, size)
    with memoryview(whole) as view:
        address = diffs.address_of(view)
    start, access = -address % SLAB_BYTES, mmap.PROT_READ | mmap.PROT_WRITE
    if libc.mmap(address + start, size, access, mmap.MAP_SHARED | MAP_FIXED, fd, 0) == -1:
        raise last_error()
    return whole, start


class Frames:
    """The frames of one region, and the file that holds its wanted table."""

    def __init__(self, region: RegionInfo, disk: SpillDisk | None = None) -> None:
        self.region = region
        self.page_size = region.options.page_size
        #: True if workers may access pages while the manager writes or sends them, so that it must copy whole
        #: words.
        self.live = region.options.consistency == "bounded"
        self._directory = disk.directory if disk else None
        self.on_disk = disk is not None
        with contextlib.ExitStack() as undo:
            self.frames_fd = create_file(f"dsm-frames-{region.region}", self._directory)
            undo.callback(os.close, self.frames_fd)
            self.wanted_fd = os.memfd_create(f"dsm-wanted-{region.region}", os.MFD_CLOEXEC)
            undo.callback(os.close, self.wanted_fd)
            os.ftruncate(self.wanted_fd, _native.wanted_bytes(region.pages, self.live))
            #: The frames are in `_map` from `_start` on.
            self._map, self._start = _map_frames(self.frames_fd, region.size, is_aligned=disk is None)
            self._map.madvise(mmap.MADV_DONTDUMP)  # a core dump would allocate every page
            undo.pop_all()
        self._view = memoryview(self._map)[self._start : self._start + region.size]
        #: Address of the frames in this process; valid until `close`.
        self.address = diffs.address_of(self._view)
        self._disk_map = DiskMap(disk, self.frames_fd, 0, self.address, region.size) if disk else None
        #: The descriptor with which C code may bypass the map; -1 on a disk, where slabs can overflow.
        self.direct_fd = -1 if disk else self.frames_fd
        #: The descriptor for `sendfile`; -1 if freeing could zero frames in a socket (ordering rule 11).
        self.send_fd = -1 if gets_huge_pages_unasked() else self.direct_fd
        #: True if scans may ask for huge pages (`RegionSections.allow_huge_pages`).
        self.allows_huge = False
        #: Lets C refer to this object.
        self.handle: object = None
        #: Number of calls of `split`.
        self.splits = 0
        self._target: diffs.PatchTarget | None = None
        #: True if memory may have been allocated before its first use.  The system still reports such memory
        #: as a hole.
        self.allocates_ahead = False
        fill = region.options.fill
        #: Long enough that the pattern can start at any of its bytes and still fill a page.
        self._pattern = fill * (self.page_size // len(fill) + 2) if fill else b""
        self._discarded = 0
        #: During `close`: the end of the part that has been freed, and whether a large part remains.
        self._freed = 0
        self.freeing = False
        #: During `close`: the lengths to which a spill file has yet to be shortened, in ascending order.
        self._cuts: list[int] = []
        file = region.options.source
        self.source = SourceReader(file, region.options.nbytes) if file else None
        #: True for the frames that `shed` has freed, and how often it has freed any.
        self.is_shed = sparse.zeros(region.pages if file else 0, np.bool_)
        self.sheddings = 0

    def allow_huge_pages(self) -> None:
        """Let scans ask for huge pages."""
        self.allows_huge = True

    def allow_allocating_ahead(self) -> None:
        """Stop assuming that holes occupy no memory."""
        self.allocates_ahead = True

    @property
    def failed(self) -> bool:
        """True if frames could not be filled from the source.  Workers and other nodes must not get them."""
        return self.source is not None and self.source.failed

    @property
    def resident_bytes(self) -> int:
        """The memory in use, without the kernel's cache of frames that were paged out."""
        return self._disk_map.resident_bytes if self._disk_map else os.fstat(self.frames_fd).st_blocks * 512

    @property
    def overflow_bytes(self) -> int:
        """The size of the frames that are in memory because the disk is full."""
        return self._disk_map.overflow_bytes if self._disk_map else 0

    def resident(self, page: int, count: int) -> int:
        """Like `resident_bytes`, for some frames.  Omits memory that was allocated ahead and never used."""
        low, high = self._bytes(page, count)
        if self._disk_map:
            return self._disk_map.resident(low, high)
        flags = np.empty(-((low - high) // mmap.PAGESIZE), np.uint8)
        if libc.mincore(self.address + low, high - low, flags.ctypes.data):
            return high - low
        return int(np.count_nonzero(flags & 1)) * mmap.PAGESIZE

    def may_be_huge(self, page: int) -> bool:
        """Return whether a scan has requested a huge page for this page's slab since its last split."""
        return self.allows_huge and os.pread(self.wanted_fd, 1, self._flag_offset(page)) == b"\1"

    def _flag_offset(self, page: int) -> int:
        pages = self.region.pages
        return _native.wanted_bytes(pages, self.live) - pages + page * self.page_size // SLAB_BYTES

    def reserve(self, page: int, count: int) -> None:
        """Reserve disk space for frames, before workers may map them.

        Raises
        ------
        LimitError
            The disk is full.
        """
        try:
            if self._disk_map:
                self._disk_map.open(*self._bytes(page, count))
        except OSError as error:
            raise LimitError(
                f"cannot spill to {self._directory!r}: {error.strerror}. Free some space there, destroy "
                "arrays, or use --spill with a larger disk."
            ) from None

    def page_out(self, page: int, count: int) -> None:
        """Page frames out to disk after workers have unmapped them.  This does not wait for the disk."""
        if self._disk_map:
            self._disk_map.page_out(*self._bytes(page, count))

    def free(self, page: int, count: int) -> None:
        """Free obsolete frames, except parts of slabs that may have a huge page.

        On a disk, this frees only whole slabs that were paged out.
        """
        (self._disk_map.free if self._disk_map else self._punch)(*self._bytes(page, count))

    def split(self, page: int, is_kept: npt.NDArray[np.bool_]) -> None:
        """Free the slab that starts at `page`, and write the kept frames back, into small pages.

        No worker or other node may access the slab meanwhile.  A thread that reads it must check `splits`.
        """
        contents = np.frombuffer(self.view(page, len(is_kept)), np.uint64).reshape(len(is_kept), -1)
        kept = np.flatnonzero(is_kept)
        runs = runs_of(page + kept[contents[kept].any(axis=1)]).tolist()  # holes read as zeros
        copies = [(first, bytes(self.view(first, count))) for first, count in runs]
        self.splits += 1
        self.free(page, len(is_kept))
        os.pwrite(self.wanted_fd, b"\0", self._flag_offset(page))
        for first, data in copies:
            self.write(first, memoryview(data))

    def shed(self, page: int, count: int) -> None:
        """Free those frames of a closed section that equal the source.  They must be valid and not in use."""
        assert self.source is not None
        low, high = self._bytes(page, count)
        initial = np.frombuffer(self.source.read(low, high - low), np.uint64)
        same = (initial == np.frombuffer(self.view(page, count), np.uint64)).reshape(count, -1).all(axis=1)
        if not self.source.problem:
            for first, pages in runs_of(page + np.flatnonzero(same)).tolist():
                self.free(first, pages)
                self.is_shed[first : first + pages] = True
                self.sheddings += 1

    def restore(self, page: int, count: int) -> None:
        """Read the shed frames of a range from the source again.  This must precede every use of a frame."""
        if self.sheddings and (marks := self.is_shed[page : page + count]).any():
            runs = runs_of(page + np.flatnonzero(marks))
            marks[:] = False
            for run in runs.tolist():
                self.fill(*run)

    def _bytes(self, page: int, count: int) -> tuple[int, int]:
        return page * self.page_size, min((page + count) * self.page_size, self.region.size)

    def view(self, page: int, count: int) -> memoryview:
        """Return a writable view of the frames of these pages."""
        self.restore(page, count)
        size = self.page_size
        if self._disk_map and count:
            self._disk_map.prepare(*self._bytes(page, count))
        return self._view[page * size : (page + count) * size]

    def write(self, page: int, data: memoryview) -> None:
        """Write frames.  For unallocated frames, `pwrite` is 1 µs per page faster than a faulting store."""
        self.restore(page, len(data) // self.page_size)
        if self._disk_map:
            self._disk_map.write(page * self.page_size, data)
        else:
            write_all(self.frames_fd, data, page * self.page_size)

    def read_file(self, page: int, count: int, fd: int, offset: int) -> bool:
        """Fill frames from another memory file, starting at `offset`; return False if it is too short."""
        self.restore(page, count)
        at, length = page * self.page_size, count * self.page_size
        # The kernel's copy avoids a page fault for each new frame, but is slower for allocated ones.
        if self.is_unallocated(page) and hasattr(os, "copy_file_range"):
            with contextlib.suppress(OSError):
                if os.copy_file_range(fd, self.frames_fd, length, offset, at) == length:
                    return True
        return os.preadv(fd, [self.view(page, count)], offset) == length

    def is_unallocated(self, page: int) -> bool:
        """Return whether a page's frame is a hole in a memory file."""
        return not self.on_disk and self._is_hole(page * self.page_size)

    def _is_hole(self, at: int) -> bool:
        try:
            return os.lseek(self.frames_fd, at, os.SEEK_DATA) != at
        except OSError:  # no data follows
            return True

    def copy(self, page: int, count: int) -> memoryview:
        """Return a copy of frames that workers may be writing."""
        return memoryview(_native.load_words(self.view(page, count)))

    def store(self, page: int, data: memoryview) -> None:
        """Write frames that workers may be reading."""
        self.restore(page, len(data) // self.page_size)
        at = page * self.page_size
        if self._disk_map:
            self._disk_map.prepare(at, at + len(data))
        _native.store_words(self._view[at : at + len(data)], data)

    def fill(self, page: int, count: int) -> None:
        """Write the initial contents into untouched frames, unless they are zeros."""
        if self.source:
            self.source.fill(page, count, self.page_size, self.write)
            return
        pattern = self._pattern
        if not pattern:
            return
        size = self.page_size
        if self._disk_map:
            self._disk_map.prepare(*self._bytes(page, count))
        item = len(self.region.options.fill)
        for p in range(page, page + count):
            phase = p * size % item
            self._view[p * size : (p + 1) * size] = pattern[phase : phase + size]

    def named(self, payload: Buffer) -> Runs:
        """Return the pages that the payload of a `DIFF` would change.

        Raises
        ------
        WireError
            The payload is malformed, or contains pages outside the region.
        """
        return diffs.pages_of(self.region.pages, self.page_size, payload)

    def apply(self, payload: Buffer, runs: Runs | None = None) -> None:
        """Apply a `DIFF` to the pages in `runs` (default: all).  Raises the same errors as `named`."""
        if self._disk_map or self.sheddings:
            for run in (self.named(payload) if runs is None else runs).tolist():
                self.view(*run)  # prepares or restores the frames
        target = self._target
        if target is None:
            target = diffs.PatchTarget(self.address, self.direct_fd, self.region.pages, self.page_size)
            self._target = target
        target.patch(payload, runs)

    def forwarded(self, payload: Buffer, runs: Runs) -> bytearray:
        """Return the part of a `DIFF` for these pages, possibly empty.  Raises the same errors as `named`."""
        return diffs.select(self.region.pages, self.page_size, payload, runs)

    def discard(self, count: int) -> bool:
        """Record that the contents of `count` frames are obsolete; return True if it is time to `reclaim`."""
        self._discarded += count * self.page_size
        return self._discarded >= RECLAIM_BYTES

    def reclaim(self, states: npt.NDArray[np.uint8], frees_all: bool = True, page: int = 0) -> None:
        """Free the runs of frames whose state is INVALID (0): all, or only those that are worth the time.

        `states` begins at `page`.
        """
        self._discarded = 0
        # Finding the next hole takes time in proportion to its distance, so later runs reuse the result.
        hole = self.region.size if self.allocates_ahead else 0
        shortest = 1 if frees_all else self._shortest_worth_freeing(states)
        for low, high in self._obsolete(states, shortest, page):
            if self._disk_map:
                self._disk_map.free(low, high)
                continue
            while low < high:
                if low >= hole:
                    # Skip holes: finding the next data is cheaper than punching an empty range.
                    try:
                        low = os.lseek(self.frames_fd, low, os.SEEK_DATA)
                    except OSError:
                        return
                    if low >= high:
                        break
                    hole = os.lseek(self.frames_fd, low, os.SEEK_HOLE)
                stop = min(high, hole)
                self._punch(low, stop)
                low = stop

    def _obsolete(
        self, states: npt.NDArray[np.uint8], shortest: int, page: int = 0
    ) -> Iterator[tuple[int, int]]:
        """Yield the byte ranges of the runs of INVALID pages that have at least `shortest` bytes."""
        size = self.page_size
        # `re` finds a literal prefix faster than a counted repetition.
        for run in re.finditer(bytes(max(1, shortest // size)) + b"\0*", states.data):
            yield (page + run.start()) * size, (page + run.end()) * size

    def _shortest_worth_freeing(self, states: npt.NDArray[np.uint8]) -> int:
        lengths = (high - low for low, high in self._obsolete(states, _MEDIUM_RUN_BYTES))
        medium = sum(length for length in lengths if length < _LONG_RUN_BYTES)
        return _MEDIUM_RUN_BYTES if medium >= RECLAIM_BYTES // 2 else _LONG_RUN_BYTES

    def close(self) -> bool:
        """Free the memory, after the workers have lost access to it.

        Returns False if the caller must call it again, because there is more to free (`freeing`) or a socket
        is still sending from the frames.
        """
        if self.source:
            self.source.close()
        if not self._map.closed:
            if not self.on_disk and self._free_part(self._forget):
                return False
            try:
                self._view.release()
                self._map.close()
            except BufferError:
                return False
            if self._disk_map:
                self._disk_map.close()
                self._cuts = sorted(self._disk_map.reserved)[:: FREE_BYTES // SLAB_BYTES]
            # Truncating tells workers that the region is gone.  Cut a whole page, because the kernel zeroes
            # the tail of a partial one, which a socket may still refer to.
            os.ftruncate(self.frames_fd, self.region.size - mmap.PAGESIZE)
            self._freed = 0
        if self._shorten() if self.on_disk else self._free_part(self._punch):
            return False
        os.ftruncate(self.frames_fd, 0)
        os.close(self.frames_fd)
        os.close(self.wanted_fd)
        return True

    def _shorten(self) -> bool:
        """Like `_free_part`, for a spill file.  Punching a hole could write the dirty pages first."""
        self.freeing = len(self._cuts) > 1
        if self.freeing:
            os.ftruncate(self.frames_fd, self._cuts.pop())
        return self.freeing

    def _free_part(self, free: Callable[[int, int], None]) -> bool:
        """Call ``free(low, high)`` for the next part; return False if the rest fits in one step."""
        low, end = self._freed, self.region.size
        skips_holes = not self.allocates_ahead or end - low > _SPARSE_RATIO * self.resident_bytes
        if end - low > FREE_BYTES and skips_holes:
            try:
                low = os.lseek(self.frames_fd, low, os.SEEK_DATA)
            except OSError:  # no data follows
                low = end
        if self.allows_huge:
            low -= low % SLAB_BYTES
        self.freeing = end - low > FREE_BYTES
        self._freed = low + FREE_BYTES if self.freeing else end
        if self.freeing:
            free(low, self._freed)
        return self.freeing

    def _forget(self, low: int, high: int) -> None:
        """Unmap frames from this process.

        Closing the mapping would unmap them all at once, which is slow.
        """
        libc.munlock(self.address + low, high - low)
        self._map.madvise(mmap.MADV_DONTNEED, self._start + low, high - low)

    def _punch(self, low: int, high: int) -> None:
        # The kernel would zero a part of a huge page, which a socket may still refer to (ordering rule 11).
        if low % SLAB_BYTES and self.may_be_huge(low // self.page_size):
            low += -low % SLAB_BYTES
        if high % SLAB_BYTES and self.may_be_huge(high // self.page_size):
            high -= high % SLAB_BYTES
        if low >= high:
            return
        punch(self.frames_fd, low, high)
        self.is_shed[low // self.page_size : high // self.page_size] = False
        if self._target is not None:
            self._target.punched(low, high)
