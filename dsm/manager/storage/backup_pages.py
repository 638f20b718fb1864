"""Keeps the backup stores of a node with ``--spill`` on its disk.

All of them are in one sparse file.  Each pair of a company and a region gets a *shelf*: a range of the file
that is as large as the region.  Workers never map the file.
"""

import ctypes
import mmap
import os
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from functools import partial

import numpy as np

from dsm._native import SLAB_BYTES
from dsm.base.types import RegionInfo
from dsm.errors import LimitError
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.spill_maps import DiskMap, SpillDisk
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.runs import NONE, union
from dsm.system.files.spill import create_file, punch
from dsm.system.libc import libc


class Shelf:
    """One company's pages of one region.  A page that has not been written reads as zeros."""

    def __init__(self, fd: int, start: int, region: RegionInfo, disk: SpillDisk) -> None:
        self._fd = fd
        self._page_size = region.options.page_size
        self.start, self.end = start, start + region.size
        #: False if a part of the deleted shelf could not be freed, and still has its contents.
        self.is_reusable = True
        # `mmap.mmap` would use one file descriptor per shelf.
        access = mmap.PROT_READ | mmap.PROT_WRITE
        self._address = libc.mmap(None, region.size, access, mmap.MAP_SHARED, fd, start)
        if self._address == -1:
            raise LimitError(
                f"cannot map {region.size} bytes for the backup of region {region.region}: "
                f"{os.strerror(ctypes.get_errno())}. Check vm.max_map_count and `ulimit -v`."
            )
        libc.madvise(self._address, region.size, mmap.MADV_DONTDUMP)
        self.disk_map = DiskMap(disk, fd, start, self._address, region.size)

    def read(self, page: int, count: int) -> bytes:
        """Return a copy of pages."""
        low, high = self._bytes(page, count)
        if not self.disk_map.overflow_bytes:
            return os.pread(self._fd, high - low, self.start + low)
        self.disk_map.prepare(low, high)
        return bytes(self.disk_map.view(low, high))

    def write(self, page: int, data: bytes) -> None:
        """Store whole pages."""
        self.disk_map.write(page * self._page_size, memoryview(data))

    def free(self, page: int, count: int) -> None:
        """Delete pages."""
        self.disk_map.clear(*self._bytes(page, count))

    def free_part(self) -> bool:
        """Free the next slab of a deleted shelf; return False if none was left."""
        if not self.disk_map.reserved:
            return False
        low = self.start + self.disk_map.reserved.pop()
        try:
            punch(self._fd, low, low + SLAB_BYTES)
        except OSError:  # see `DiskMap.free`
            self.is_reusable = False
        return True

    def unmap(self) -> None:
        """Remove the mapping."""
        self.is_reusable &= not self.disk_map.has_overflowed  # a failed write may have left data
        self.disk_map.close()
        libc.munmap(self._address, self.end - self.start)

    def _bytes(self, page: int, count: int) -> tuple[int, int]:
        return page * self._page_size, (page + count) * self._page_size


class ShelvedContents(MutableMapping[int, bytes]):
    """The contents of a backup store by page, on a shelf.  `clear` calls `delete`, and must come last."""

    def __init__(self, shelf: Shelf, region: RegionInfo, delete: Callable[[], None]) -> None:
        self._shelf = shelf
        self._delete = delete
        self._present = sparse.zeros(region.pages, np.bool_)
        self._count = 0
        self._slab_pages = SLAB_BYTES // region.options.page_size

    def __contains__(self, page: object) -> bool:
        return isinstance(page, int) and bool(self._present[page])

    def __getitem__(self, page: int) -> bytes:
        if not self._present[page]:
            raise KeyError(page)
        return self._shelf.read(page, 1)

    def __setitem__(self, page: int, contents: bytes) -> None:
        self._shelf.write(page, contents)
        self._count += not self._present[page]
        self._present[page] = True

    def __delitem__(self, page: int) -> None:
        if not self._present[page]:
            raise KeyError(page)
        self._present[page] = False
        self._count -= 1
        first = page - page % self._slab_pages
        slab = self._present[first : first + self._slab_pages]
        if not slab.any():
            self._shelf.free(first, len(slab))

    def __iter__(self) -> Iterator[int]:
        pages: list[int] = sparse.nonzero(self._present).tolist()
        return iter(pages)

    def __len__(self) -> int:
        return self._count

    def clear(self) -> None:
        """Delete all pages, and the shelf."""
        self._present = sparse.zeros(len(self._present), np.bool_)
        self._count = 0
        self._delete()


class BackupPages:
    """All shelves of this node.

    Parameters
    ----------
    frames
        Frames of all regions by number.
    disk
        The disk for the file.
    """

    def __init__(self, frames: dict[int, Frames], disk: SpillDisk) -> None:
        self._disk = disk
        self._frames = frames
        #: The file and its length.
        self._fd = create_file("dsm-backups", disk.directory)
        self._end = 0
        #: The ranges (start, length) of the file that deleted shelves have left empty.
        self._vacant = NONE
        #: Region -> company -> shelf.
        self._shelves: dict[int, dict[int, Shelf]] = {}
        #: Deleted shelves that still use disk space.
        self.deleted: deque[Shelf] = deque()

    @property
    def resident_bytes(self) -> int:
        """The memory in use, without the kernel's cache of a spill file."""
        if not self._disk.overflow_bytes:
            return 0
        return self._disk.overflow_bytes - sum(frames.overflow_bytes for frames in self._frames.values())

    @property
    def nbytes(self) -> int:
        """The space that the file occupies."""
        return os.fstat(self._fd).st_blocks * 512

    def shelf(self, company: int, region: int) -> Shelf:
        """Return a company's shelf for an existing region, creating it if necessary."""
        shelves = self._shelves.setdefault(region, {})
        if company not in shelves:
            info = self._frames[region].region
            start = self._take_range(info.size + -info.size % SLAB_BYTES)
            shelves[company] = Shelf(self._fd, start, info, self._disk)
        return shelves[company]

    def _take_range(self, size: int) -> int:
        """Return the start of an empty range.  Reusing ranges keeps the file below the maximum length."""
        fitting = np.flatnonzero(self._vacant[:, 1] >= size)
        if not len(fitting):
            os.ftruncate(self._fd, self._end + size)
            self._end += size
            return self._end - size
        start = int(self._vacant[fitting[0], 0])
        self._vacant[fitting[0]] += size, -size
        self._vacant = self._vacant[self._vacant[:, 1] > 0]
        return start

    def backup_store_contents(self, region: int, company: int) -> ShelvedContents:
        """Return the storage for a new backup store."""
        delete = partial(self.forget, company, region)
        return ShelvedContents(self.shelf(company, region), self._frames[region].region, delete)

    def forget(self, company: int, region: int) -> None:
        """Delete a shelf, if it exists."""
        if company in self._shelves.get(region, ()):
            self.deleted.append(self._shelves[region].pop(company))

    def drop_region(self, region: int) -> None:
        """Delete the shelves of a destroyed region."""
        self.deleted += self._shelves.pop(region, {}).values()

    def free_part(self) -> bool:
        """Free a small part of the deleted shelves, so as not to delay faults; return True if more remain."""
        while self.deleted and not self.deleted[0].free_part():
            shelf = self.deleted.popleft()
            shelf.unmap()
            if shelf.is_reusable:
                size = shelf.end + -shelf.end % SLAB_BYTES - shelf.start
                self._vacant = union([self._vacant, np.array([[shelf.start, size]], np.int64)])
        return bool(self.deleted)
