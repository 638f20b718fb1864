"""The memory of one region's pages on this node.

The frame of each page is at the page's offset in a memory file, which the workers also map.  The manager
finishes writing a frame before it lets any worker access the page.

With ``--spill``, slabs can move to a second file on a disk.  While any is there, every access by the manager
goes through the `SpillFile` first.
"""

import contextlib
import mmap
import os
import re
from collections.abc import Callable, Iterable, Iterator

import numpy as np
import numpy.typing as npt

from dsm import _native
from dsm._native import SLAB_BYTES, ffi
from dsm.base.types import RegionInfo
from dsm.errors import LimitError
from dsm.manager.storage.huge_pages import gets_huge_pages_unasked
from dsm.manager.storage.source_file import SourceReader
from dsm.manager.storage.spill_file import SpillFile
from dsm.manager.storage.spill_maps import SpillDisk, covering
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.runs import runs_of
from dsm.system.files.spill import create_file, is_hole, punch, write_all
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


def _address_of(buffer: memoryview) -> int:
    return int(ffi.cast("uintptr_t", ffi.from_buffer(buffer)))


def _map_frames(fd: int, size: int) -> tuple[mmap.mmap, int]:
    """Give a file this size and map it; return the map and the offset of the file's start in it.

    The kernel maps a huge page with one fault and one TLB entry only if it is aligned.
    """
    slack = SLAB_BYTES if size > SLAB_BYTES else 0
    os.ftruncate(fd, size + slack)
    whole = mmap.mmap(fd, size + slack)
    if not slack:
        return whole, 0
    os.ftruncate(fd, size)
    with memoryview(whole) as view:
        address = _address_of(view)
    start, access = -address % SLAB_BYTES, mmap.PROT_READ | mmap.PROT_WRITE
    if libc.mmap(address + start, size, access, mmap.MAP_SHARED | MAP_FIXED, fd, 0) == -1:
        raise last_error()
    return whole, start


class Frames:
    """The frames of one region, and the file that holds its wanted table.  With a `disk`, they can spill."""

    def __init__(self, region: RegionInfo, disk: SpillDisk | None = None) -> None:
        self.region = region
        self.page_size = region.options.page_size
        #: True if workers may access pages while the manager writes or sends them, so that it must copy whole
        #: words.
        self.live = region.options.consistency == "bounded"
        self._directory = disk.directory if disk else None
        self.can_spill = disk is not None
        self.spill_fd = -1
        with contextlib.ExitStack() as undo:
            self.memory_fd = create_file(f"dsm-frames-{region.region}", None)
            undo.callback(os.close, self.memory_fd)
            self.wanted_fd = os.memfd_create(f"dsm-wanted-{region.region}", os.MFD_CLOEXEC)
            undo.callback(os.close, self.wanted_fd)
            os.ftruncate(self.wanted_fd, _native.wanted_bytes(region.pages, self.live))
            if disk:
                self.spill_fd = create_file("", disk.directory)
                undo.callback(os.close, self.spill_fd)
                os.ftruncate(self.spill_fd, region.size)
            #: The frames are in `_map` from `_start` on.
            self._map, self._start = _map_frames(self.memory_fd, region.size)
            self._map.madvise(mmap.MADV_DONTDUMP)  # a core dump would allocate every page
            self._view = memoryview(self._map)[self._start : self._start + region.size]
            #: Address of the frames in this process; valid until `close`.
            self.address = _address_of(self._view)
            self._spill = (
                SpillFile(disk, self.spill_fd, self.memory_fd, self.address, region.size) if disk else None
            )
            undo.pop_all()
        #: True if scans may ask for huge pages (`RegionSections.allow_huge_pages`).
        self.allows_huge = False
        #: The number of workers that have registered the frames with a device.  No frame is freed meanwhile.
        self.registering_workers = 0
        #: Lets C refer to this object.
        self.handle: object = None
        #: How often the frames of a slab were copied to other memory or to the disk.
        self.relocations = 0
        #: How often `free` or `reclaim` has freed obsolete frames.
        self.frees = 0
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

    @property
    def _disk_map(self) -> SpillFile | None:
        return self._spill if self._spill and self._spill.is_active else None

    @property
    def on_disk(self) -> bool:
        """True if any frames may be in the spill file."""
        return self._disk_map is not None

    def is_on_disk(self, page: int) -> bool:
        """Return whether a page's frame is in the spill file."""
        return self._spill is not None and self._spill.has(page * self.page_size)

    @property
    def frames_fd(self) -> int:
        """The file that has the frames of new slabs."""
        return self.spill_fd if self.on_disk else self.memory_fd

    @property
    def direct_fd(self) -> int:
        """The descriptor with which C code may bypass the map; -1 if no one file has all frames."""
        return -1 if self.on_disk else self.memory_fd

    @property
    def send_fd(self) -> int:
        """The descriptor for `sendfile`; -1 if freeing could zero frames in a socket (ordering rule 6)."""
        return -1 if gets_huge_pages_unasked() else self.direct_fd

    def files(self, low: int, high: int) -> list[tuple[int, int, int]]:
        """Return where a range of bytes is, as (descriptor, low, high).  This ignores overflowing slabs."""
        if not (disk := self._disk_map):
            return [(self.memory_fd, low, high)]
        return [
            (self.frames_fd if disk.has(at) else self.memory_fd, max(low, at), min(high, at + SLAB_BYTES))
            for at in covering(low, high)
        ]

    def file_of(self, page: int, count: int) -> int:
        """Return the descriptor of the file that has all these frames; -1 if there may be none."""
        found = {fd for fd, _, _ in self.files(*self._bytes(page, count))}
        return found.pop() if len(found) == 1 and not self.overflow_bytes else -1

    def is_hole(self, low: int, high: int) -> bool:
        """Return True if a range of bytes is known to have no data."""
        return all(is_hole(fd, start, end - start) for fd, start, end in self.files(low, high))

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
        return os.fstat(self.memory_fd).st_blocks * 512 + (self._spill.resident_bytes if self._spill else 0)

    @property
    def overflow_bytes(self) -> int:
        """The size of the frames that are in memory because the disk is full."""
        return self._disk_map.overflow_bytes if self._disk_map else 0

    def resident(self, page: int, count: int) -> int:
        """Like `resident_bytes`, for some frames.  Omits memory that was allocated ahead and never used."""
        low, high = self._bytes(page, count)
        if self._spill and self._spill.has(low):
            return self._spill.resident(low, high)
        flags = np.empty(-((low - high) // mmap.PAGESIZE), np.uint8)
        if libc.mincore(self.address + low, high - low, flags.ctypes.data):
            return high - low
        return int(np.count_nonzero(flags & 1)) * mmap.PAGESIZE

    def may_be_huge(self, page: int) -> bool:
        """Return whether a scan has requested a huge page for this page's slab since its last split."""
        return self.allows_huge and os.pread(self.wanted_fd, 1, self._flag_offset(page)) == b"\1"

    def _flag_offset(self, page: int) -> int:
        return _native.slab_flags_at(self.region.pages, self.live) + page * self.page_size // SLAB_BYTES

    def reserve(self, page: int, count: int) -> None:
        """Reserve disk space for frames, before workers may map them.

        Raises
        ------
        LimitError
            The disk is full.
        """
        try:
            if self._spill:
                self._spill.open(*self._bytes(page, count))
        except OSError as error:
            raise LimitError(
                f"cannot spill to {self._directory!r}: {error.strerror}. Free some space there, destroy "
                "arrays, or use --spill with a larger disk."
            ) from None

    def note_reserved(self, page: int) -> None:
        """Record that C has reserved disk space for the slab that starts at `page`."""
        if self._spill:
            self._spill.note_reserved(page * self.page_size)

    def page_out(self, page: int, count: int) -> None:
        """Record that workers have unmapped frames.  Those on a disk then stop counting as memory."""
        if self._spill:
            self._spill.page_out(*self._bytes(page, count))

    def start_spilling(self, busy: Iterable[int]) -> None:
        """Use the spill file for all new slabs, except those of the `busy` pages.  May raise `OSError`."""
        assert self._spill
        self.relocations += 1
        self._spill.activate({page * self.page_size // SLAB_BYTES * SLAB_BYTES for page in busy})

    def move_to_disk(self, page: int) -> None:
        """Move a closed slab that no other node is reading or sending.  May raise `OSError`."""
        assert self._spill
        self.relocations += 1
        self._spill.take(page * self.page_size)
        os.pwrite(self.wanted_fd, b"\0", self._flag_offset(page))

    def may_leave_disk(self, page: int) -> bool:
        """Return whether a page's frame is on the disk, but need not stay there."""
        spill = self._spill if self.is_on_disk(page) else None
        return spill is not None and spill.may_give_back(page * self.page_size)

    def move_to_memory(self, page: int) -> None:
        """Move the slab that starts at `page` back from the disk, if that is possible."""
        if self._spill and self.may_leave_disk(page):
            self.relocations += 1
            self._spill.give_back(page * self.page_size)

    def free(self, page: int, count: int) -> None:
        """Free obsolete frames, except parts of slabs that may have a huge page.

        On a disk, this frees only whole slabs that were paged out.
        """
        self.frees += 1
        self._punch(*self._bytes(page, count))
        if self._spill:
            self._spill.free(*self._bytes(page, count))

    def split(self, page: int, is_kept: npt.NDArray[np.bool_]) -> None:
        """Free the slab that starts at `page`, and write the kept frames back, into small pages.

        No worker or other node may access the slab meanwhile.  A thread that reads it must check
        `relocations`.
        """
        contents = np.frombuffer(self.view(page, len(is_kept)), np.uint64).reshape(len(is_kept), -1)
        kept = np.flatnonzero(is_kept)
        runs = runs_of(page + kept[contents[kept].any(axis=1)]).tolist()  # holes read as zeros
        copies = [(first, bytes(self.view(first, count))) for first, count in runs]
        self.relocations += 1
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

    def mapped(self, page: int, count: int) -> memoryview:
        """Like `view`, but only for comparing addresses."""
        return self._view[slice(*self._bytes(page, count))]

    def write(self, page: int, data: memoryview) -> None:
        """Write frames.  For unallocated frames, `pwrite` is 1 µs per page faster than a faulting store."""
        self.restore(page, len(data) // self.page_size)
        if self._disk_map:
            self._disk_map.write(page * self.page_size, data)
        else:
            write_all(self.memory_fd, data, page * self.page_size)

    def is_unallocated(self, page: int) -> bool:
        """Return whether a page's frame is a hole in a memory file."""
        return not self.on_disk and is_hole(self.memory_fd, page * self.page_size, 1)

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
            self.frees += 1
            if self._spill:
                self._spill.free(low, high)
            while low < high:
                if low >= hole:
                    # Skip holes: finding the next data is cheaper than punching an empty range.
                    try:
                        low = os.lseek(self.memory_fd, low, os.SEEK_DATA)
                    except OSError:
                        break
                    if low >= high:
                        break
                    hole = os.lseek(self.memory_fd, low, os.SEEK_HOLE)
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

        Returns False if the caller must call it again, because there is more to free (`freeing`), or a socket
        or device is still using the frames.
        """
        if self.registering_workers:
            return False
        if self.source:
            self.source.close()
        if not self._map.closed:
            if self._free_part(self._forget):
                return False
            try:
                self._view.release()
                self._map.close()
            except BufferError:
                return False
            if self._spill:
                self._spill.close()
                self._cuts = sorted(self._spill.reserved)[:: FREE_BYTES // SLAB_BYTES]
            # Truncating tells workers that the region is gone.  Cut a whole page, because the kernel zeroes
            # the tail of a partial one, which a socket may still refer to.
            os.ftruncate(self.memory_fd, self.region.size - mmap.PAGESIZE)
            self._freed = 0
        if self._free_part(self._punch) or self._shorten():
            return False
        for fd in (self.memory_fd, self.spill_fd)[: 1 + self.can_spill]:
            os.ftruncate(fd, 0)
            os.close(fd)
        os.close(self.wanted_fd)
        return True

    def _shorten(self) -> bool:
        """Like `_free_part`, for a spill file.  Punching a hole could write the dirty pages first."""
        self.freeing = len(self._cuts) > 1
        if self.freeing:
            os.ftruncate(self.spill_fd, self._cuts.pop())
        return self.freeing

    def _free_part(self, free: Callable[[int, int], None]) -> bool:
        """Call ``free(low, high)`` for the next part; return False if the rest fits in one step."""
        low, end = self._freed, self.region.size
        skips_holes = not self.allocates_ahead or end - low > _SPARSE_RATIO * self.resident_bytes
        if end - low > FREE_BYTES and skips_holes:
            try:
                low = os.lseek(self.memory_fd, low, os.SEEK_DATA)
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
        # The kernel would zero a part of a huge page, which a socket may still refer to (ordering rule 6).
        if low % SLAB_BYTES and self.may_be_huge(low // self.page_size):
            low += -low % SLAB_BYTES
        if high % SLAB_BYTES and self.may_be_huge(high // self.page_size):
            high -= high % SLAB_BYTES
        if low >= high or self.registering_workers:
            return
        punch(self.memory_fd, low, high)
        self.is_shed[low // self.page_size : high // self.page_size] = False
