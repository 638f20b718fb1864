"""The page table of a region under the update protocol, which C maintains."""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from dsm._native import ffi
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.counts import PageCounts
from dsm.protocol.coherence.page_table.table import PageTable

_FAULTS = ffi.offsetof("struct dsm_copy", "faults")
#: The fields of `struct dsm_copy` that Python uses.
_COPY: Final = np.dtype(
    {
        "names": ["twin", "version", "faults_read", "faults_write", "flags"],
        "formats": [np.uintp, np.uint32, np.uint32, np.uint32, np.uint16],
        "offsets": [
            ffi.offsetof("struct dsm_copy", "twin"),
            ffi.offsetof("struct dsm_copy", "version"),
            _FAULTS,
            _FAULTS + 4,
            ffi.offsetof("struct dsm_copy", "flags"),
        ],
        "itemsize": ffi.sizeof("struct dsm_copy"),
    }
)


class _WideCounts(PageCounts):
    """Counters of 32 bits, which need no overflows."""

    __slots__ = ("_counts",)

    def __init__(self, counts: npt.NDArray[np.uint32]) -> None:
        super().__init__(0)
        self._counts = counts

    def of(self, page: int) -> int:
        """Return the count of one page."""
        return int(self._counts[page])

    def read(self, page: int, count: int) -> npt.NDArray[np.uint32]:
        """Return the counts of a range."""
        return self._counts[page : page + count].copy()


class UpdateTable(PageTable):
    """States and owners as with a single writer, and a `struct dsm_copy` for each page."""

    __slots__ = ("copies", "flags")

    def __init__(self, pages: int) -> None:
        super().__init__(pages)
        self.copies: npt.NDArray[Any] = sparse.zeros(pages * _COPY.itemsize // 8, np.uint64).view(_COPY)
        #: `enum dsm_copy_flag`.
        self.flags: npt.NDArray[np.uint16] = self.copies["flags"]
        self.versions = _WideCounts(self.copies["version"])
        self.faults_read = _WideCounts(self.copies["faults_read"])
        self.faults_write = _WideCounts(self.copies["faults_write"])
